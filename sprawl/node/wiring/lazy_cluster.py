"""Create the cluster service on demand, and answer cluster queries until it exists."""

import logging
import socket
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec import structs

from sprawl import limits
from sprawl.broker.topics.lookup import listed_topics
from sprawl.cluster.alone import is_alone
from sprawl.cluster.balance import MoveRecord
from sprawl.cluster.expected_member import may_have_lost_disk
from sprawl.cluster.load import Load, Reports
from sprawl.cluster.rates import Rates
from sprawl.cluster.view import ClusterView
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL
from sprawl.errors import StartError, Unavailable
from sprawl.node.network import address_watch
from sprawl.node.network.peer_credentials import PeerCredentials
from sprawl.node.network.peer_settings import (
    short_secret_error,
)
from sprawl.node.node_clock import NodeClock
from sprawl.node.wiring.context import NodeContext
from sprawl.node.wiring.delivery import Delivery
from sprawl.node.wiring.load_reporter import LoadReporter

if TYPE_CHECKING:
    from sprawl._hot.listener import Listener as Listening
    from sprawl._native import Engine
    from sprawl.broker.operations.router import OperationRouter
    from sprawl.cloud.tier import CloudTier
    from sprawl.cluster.membership import Cluster
    from sprawl.cluster.membership.components import Components
    from sprawl.cluster.reads.partitions import Partitions
    from sprawl.cluster.replication import Replication
    from sprawl.cluster.tiering_rpc import TieringRpc
    from sprawl.node.wiring.replica_storage import ReplicaStorage
    from sprawl.predictor.slots import SlotForecasts

_log: Final = logging.getLogger("sprawl.node")


class LazyCluster:
    """Creates the cluster service on demand, and serves cluster queries until it exists."""

    def __init__(
        self,
        context: NodeContext,
        engine: Engine,
        delivery: Delivery,
        *,
        clock: NodeClock,
        credentials: PeerCredentials,
        reporter: LoadReporter,
        forecasts: SlotForecasts | None,
        storage: ReplicaStorage | None,
        cloud: CloudTier | None,
        partitions: Partitions,
    ) -> None:
        from sprawl.broker.storage.usage import describe_user_data

        settings, view, directory = context.settings, context.view, context.directory
        self._credentials: Final = credentials
        self._reporter: Final = reporter
        self.certificate_expiries_s: Final = reporter.certificate_expiries_s
        self._clock = clock
        self._partitions = partitions
        self._storage = storage
        self._cloud = cloud
        self._settings = settings
        self._view = view
        self._tasks = context.tasks
        self._directory = directory
        self._engine = engine
        self._describe_data = partial(
            describe_user_data, engine, delivery.state.subscriptions, delivery.state.groups
        )
        self._listener: Listening | None = None
        self._operations: OperationRouter | None = None
        self._cluster: Cluster | None = None
        self._replication: Replication | None = None
        self._forecasts = forecasts
        is_replica = storage is not None and storage.is_replica
        self._seeds: Final = context.seeds
        self._is_contacted = False
        self.is_alone = not self._seeds and not is_replica and is_alone(directory.path)
        if not self.is_alone:
            self._suspend()

    async def suspend_if_new(self, is_contacted: Callable[[], Awaitable[bool]]) -> bool:
        """Stop serving alone, and return True, if a peer contacts a node that may have been wiped."""
        is_new = may_have_lost_disk(
            self._directory.path, self._view.boot_counter, has_data=bool(self._describe_data())
        )
        if not (is_new and await is_contacted()):
            return False
        self.is_alone, self._is_contacted = False, True
        self._suspend()
        return True

    def _suspend(self) -> None:
        """Serve no slot until the leaders are known."""
        from sprawl._native import SlotTable

        view = self._view
        leaderless = SlotTable([view.node_id], [(None, 1, [0], 0)] * limits.SLOTS_COUNT, 1)
        self._engine.set_slots(leaderless)
        view.set_cluster(view.alone(leads=False))

    def use(self, listener: Listening, operations: OperationRouter) -> None:
        """Attach what forwards requests to peers, and start the background tasks."""
        self._listener, self._operations = listener, operations
        self._tasks.start("cluster.meter", self._reporter.meter.run(self._report_rates))
        self._credentials.watch(self._tasks, self._view.clock)

    def create_service(self, sockets: Sequence[socket.socket]) -> Cluster:
        """Create the cluster service without starting it."""
        from sprawl.cluster.backup_rpc import BackupRpc
        from sprawl.cluster.links import PeerTrust
        from sprawl.cluster.membership import Cluster, LocalData, LocalNode, NodeRuntime
        from sprawl.cluster.reads.service import ReadService

        assert self._listener is not None, "the edge must start before the cluster"
        assert self._operations is not None
        if self._forecasts is not None:
            self._tasks.start("predictor.slots", self._forecasts.run())
        settings, view = self._settings, self._view
        # A restart would lose the messages of a node without a log.
        if self._storage is not None and address_watch.is_host_name(settings.advertise_addr):
            watch = address_watch.AddressWatch(
                settings.advertise_addr, view.address, self._tasks.request_restart
            )
            self._tasks.every("cluster.address", address_watch.INTERVAL_S, watch.check)
        self._cluster = Cluster(
            LocalNode(
                directory=self._directory.path,
                node_id=view.node_id,
                boot_count=view.boot_counter,
                cluster_id=self._directory.identity.cluster_id,
                host=view.address,
                port=view.bind_port,
                http_port=view.http_port,
                boots=self._directory,
                seeds=self._seeds,
                is_contacted=self._is_contacted,
                bootstrap_expect=settings.bootstrap_expect
                if settings.is_given("bootstrap_expect")
                else None,
                # A node without seeds was checked at its first start.
                bootstrap_error=short_secret_error(self._credentials.secrets)
                if self._seeds
                else "",
                process_group=settings.process_group,
                zone=settings.zone,
                host_label=settings.host_label or socket.gethostname(),
                spreads_leaders=settings.spread_leaders,
                broker_ids=view.initial_broker_ids,
                has_authentication=bool(settings.auth_file),
            ),
            sockets,
            PeerTrust(
                self._credentials.ring(),
                self._credentials.certificates,
                settings.insecure,
                tls_mode=settings.cluster_tls_mode,
            ),
            LocalData(
                engine=self._engine,
                log=self._storage,
                cloud=self._cloud,
                describe=self._describe_data,
                list_topics=partial(listed_topics, self._engine),
                restart_with_log=self._restart_with_log,
            ),
            NodeRuntime(
                clock=view.clock,
                node_clock=self._clock,
                spawn=self._tasks.start,
                load=self._reporter.current_load,
                publish_view=self._publish_view,
                fail=self._tasks.fail,
                restart=self._tasks.request_restart,
            ),
            self._listener,
        )
        parts = self._cluster.parts
        self._replication, self._credentials.on_change = parts.replication, self._cluster.use_ring
        self._operations.connect(parts.links)
        if self._storage is not None:
            reads = ReadService(
                self._partitions,
                parts.links,
                self._listener,
                self.confirm_leadership,
                self._clock.reported_ns(),
            )
            parts.router.on_change = reads.routes_changed
            self._tasks.start("cluster.reads", reads.run(lambda: self._engine.slots_changes))
            backups = self._storage.backups
            backups.relay = BackupRpc(parts.links, lambda: parts.raft.state, backups.leader.handle)
        return self._cluster

    def _publish_view(self, cluster: ClusterView) -> None:
        lowest_level = min((member.feature_level for member in cluster.members), default=0)
        # On a full disk, limits keep reading every message. The next view retries.
        with suppress(StartError):
            self._directory.record_lowest_member_level(lowest_level)
        # A node that has just joined has learned this time, and leads no slot before its first view.
        self._engine.holds.set_since(self._directory.backfill_before_ns)
        self._view.set_cluster(cluster)
        node_id, stored = self._view.node_id, self._directory.identity.broker_ids
        if node_id in cluster.node_ids and stored.get(node_id) != cluster.broker_id(node_id):
            # Raft has the id too, so a full disk need not stop the node. The next view retries.
            with suppress(StartError):
                self._directory.record_broker_ids({node_id: cluster.broker_id(node_id)})

    def _report_rates(self, rates: Rates) -> None:
        if self._cluster is not None:
            self._cluster.parts.monitor.report_rates(rates)

    def _restart_with_log(self, why: str) -> None:
        from sprawl.log.store.volatile import begin_volatile

        begin_volatile(self._directory.path)
        self._tasks.request_restart(why)

    @property
    def tiering_rpc(self) -> TieringRpc | None:
        """The cloud tier's RPC interface to peers, or None on a standalone node."""
        if (parts := self.joined()) is None:
            return None
        if not parts.lifecycle.has_served.is_set():
            from sprawl.cluster.membership.raft_group import no_cluster_error

            raise no_cluster_error()
        return parts.tiering

    @property
    def ticket_keys(self) -> Sequence[bytes]:
        """The keys for browser tickets that all members share."""
        return () if self._cluster is None else self._cluster.shared_keys(b"tickets")

    async def confirm_leadership(self, since_s: float) -> bool:
        """Apply all failovers before monotonic time ``since_s``. Return False without a quorum."""
        return self._cluster is None or await self._cluster.parts.read_barrier.confirm(since_s)

    @property
    def missing_quorum(self) -> str | None:
        """Why publishes are rejected for lack of a quorum, or None."""
        return None if self._cluster is None else self._cluster.parts.quorum.reason

    @property
    def join_error(self) -> str:
        """Why this node has not joined a cluster yet."""
        return "" if self._cluster is None else self._cluster.not_ready_reason

    async def topics(self) -> tuple[int, Sequence[str]]:
        """List the cluster's topics, or the local ones if there is no cluster."""
        if self._cluster is None:
            return listed_topics(self._engine)
        return await self._cluster.parts.admin.topics()

    async def loads(self) -> Mapping[str, Load]:
        """Return the load of each member."""
        if self._cluster is None:
            return {
                self._view.node_id: structs.replace(
                    self._reporter.current_load(), slots=self._reporter.meter.rates.slots
                )
            }
        return await self._cluster.parts.admin.loads()

    def reports(self) -> Reports:
        """Return the members' most recent load reports without contacting them."""
        if self._cluster is None:
            return Reports(
                {self._view.node_id: self._reporter.current_load()}, frozenset({self._view.node_id})
            )
        return self._cluster.parts.monitor.latest()

    def has_clock_fault(self) -> bool:
        """Return whether the last report of any member has a clock fault."""
        return self._cluster is not None and self._cluster.parts.monitor.has_clock_fault()

    def caught_up_followers(self) -> Mapping[str, int]:
        """Return the native peer number of each follower that keeps up with this node."""
        return (
            {} if self._replication is None else self._replication.replicator.lag.caught_up_peers()
        )

    def follower_lags(self) -> Mapping[str, int]:
        """Return the number of this node's log entries that each connected follower lacks."""
        return (
            {} if self._replication is None else self._replication.replicator.lag.entries_behind()
        )

    async def spread_leaders(self, slots: Sequence[int], unused: Collection[int]) -> None:
        """Even out the leaders of a topic's ``slots`` by moving ``unused`` ones. Best effort."""
        if self._replication is not None:
            await self._replication.leader_spread.spread(slots, unused)

    async def override_leaders(self, leaders: Mapping[int, str]) -> None:
        """Commit the preferred leaders of slots. Raises Unavailable or Timeout."""
        from sprawl.cluster.control.commands import OverrideLeaders

        if self._cluster is not None:
            await self._cluster.parts.raft.propose(OverrideLeaders(tuple(leaders.items())))

    async def propagate_metadata(self, *, includes_followers: bool = False) -> None:
        """Wait briefly until the other nodes have this node's committed topic changes."""
        if self._replication is not None:
            await self._replication.propagate_metadata(includes_followers=includes_followers)

    async def evict_memory(self) -> None:
        """Ask all peers to evict their memory tiers."""
        if self._cluster is not None:
            await self._cluster.parts.admin.evict_peers()

    async def finalize_upgrade(self, *, is_dry: bool) -> bool:
        """Raise every member to this version's feature level. Return whether one was below it."""
        if (parts := self.joined()) is not None:
            return await parts.admin.finalizer.finalize(is_dry=is_dry)
        is_pending = self._directory.feature_level < SUPPORTED_FEATURE_LEVEL
        if is_pending and not is_dry:
            try:
                self._directory.record_feature_level(SUPPORTED_FEATURE_LEVEL)
            except StartError as error:
                raise Unavailable(error.detail, retry_after_s=1) from error
            self._engine.replicas.common_feature_level = SUPPORTED_FEATURE_LEVEL
            self._view.set_cluster(self._view.alone(leads=True))
            _log.info("This node now announces feature level %d", SUPPORTED_FEATURE_LEVEL)
        return is_pending

    async def leader_moves(self) -> Sequence[MoveRecord]:
        """Return the recent leader moves of load balancing, newest first."""
        return () if self._cluster is None else await self._cluster.parts.admin.leader_moves()

    def joined(self) -> Components | None:
        """Return the cluster's components, or None on a standalone node. Raises Unavailable."""
        if self._cluster is None and not self.is_alone:
            raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
        return None if self._cluster is None else self._cluster.parts
