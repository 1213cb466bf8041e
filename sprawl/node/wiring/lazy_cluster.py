"""Create the cluster service on demand, and answer cluster queries until it exists."""

import logging
import socket
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec import structs

from sprawl import jobs, limits
from sprawl.broker.topics.lookup import listed_topics
from sprawl.cluster.alone import is_alone
from sprawl.cluster.balance import Meter, MoveRecord, Plan
from sprawl.cluster.expected_member import may_have_lost_disk
from sprawl.cluster.load import Load, Reports
from sprawl.cluster.rates import Rates
from sprawl.cluster.view import ClusterView
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL
from sprawl.errors import Conflict, NotFound, StartError, Unavailable
from sprawl.log.recovery.discarded_transactions import describe_discarded
from sprawl.metrics.limit_usage import LimitWarning
from sprawl.metrics.registry import counter
from sprawl.node.components import ClusterService
from sprawl.node.network import address_watch
from sprawl.node.network.cert_reload import watch_certificates
from sprawl.node.network.peer_settings import (
    accepted_secrets,
    cluster_certificates,
    cluster_secrets,
    fallback_secrets,
    short_secret_error,
)
from sprawl.node.node_clock import NodeClock
from sprawl.node.wiring.context import NodeContext
from sprawl.node.wiring.delivery import Delivery
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.settings.shared import shared_settings
from sprawl.system.clock import SECOND_NS

if TYPE_CHECKING:
    from sprawl._hot.listener import Listener as Listening
    from sprawl._native import Engine
    from sprawl.broker.operations.router import OperationRouter
    from sprawl.cloud.tier import CloudTier
    from sprawl.cluster.membership import Cluster
    from sprawl.cluster.membership.admin.removal import Removal
    from sprawl.cluster.reads.partitions import Partitions
    from sprawl.cluster.tiering_rpc import TieringRpc
    from sprawl.edge.transport.tls_certificate import ServerCertificate
    from sprawl.node.wiring.replica_storage import ReplicaStorage
    from sprawl.predictor.capacity.monitor import CapacityMonitor
    from sprawl.predictor.slots import SlotForecasts
    from sprawl.security.connection_limits import ConnectionCaps

_log: Final = logging.getLogger("sprawl.node")
_SECRETS_POLL_S: Final = 2.0
_DISCARDED_COMMIT_WARNING_S: Final = 86_400


class LazyCluster:
    """Creates the cluster service on demand, and serves cluster queries until it exists."""

    def __init__(
        self,
        context: NodeContext,
        engine: Engine,
        delivery: Delivery,
        *,
        clock: NodeClock,
        caps: ConnectionCaps,
        authenticator: RuleAuthenticator | None,
        server_certificate: ServerCertificate | None,
        forecasts: SlotForecasts | None,
        storage: ReplicaStorage | None,
        cloud: CloudTier | None,
        partitions: Partitions,
    ) -> None:
        from sprawl.broker.storage.usage import describe_user_data

        settings, view, directory = context.settings, context.view, context.directory
        self.limit_warnings: Callable[[], tuple[LimitWarning, ...]] = tuple
        """Returns the limits that this node has nearly reached. Set once the broker exists."""
        self.invalid_subscription: Callable[[], str] = str
        self.describe_kept_jobs: Callable[[], str] = str
        self.capacity: CapacityMonitor | None = None
        self.has_discarded_commit = False
        self._clock = clock
        self._partitions = partitions
        self._storage = storage
        self._cloud = cloud
        self._settings = settings
        self._shared_settings: Final = shared_settings(settings)
        self._view = view
        self._tasks = context.tasks
        self._directory = directory
        self._engine = engine
        self._describe_data = partial(
            describe_user_data, engine, delivery.state.subscriptions, delivery.state.groups
        )
        self._caps = caps
        self._authenticator = authenticator
        self._secrets = cluster_secrets(settings) or fallback_secrets(settings)
        self._certificates = cluster_certificates(settings)
        self._server_certificate = server_certificate
        self._listener: Listening | None = None
        self._operations: OperationRouter | None = None
        self._cluster: Cluster | None = None
        self._forecasts = forecasts
        self._meter = Meter(
            engine,
            view.clock,
            lambda: counter(engine.stats(), "messages_delivered"),
            view.system,
            forecasts,
            delivery.state.subscriptions.metrics.take_delivered,
        )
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
        self._tasks.start("cluster.meter", self._meter.run(self._report_rates))
        if self._settings.cluster_secret_file:
            self._tasks.every("cluster.secrets", _SECRETS_POLL_S, self._renew_secrets)
        if self._certificates is not None:
            watch = watch_certificates(self._certificates, self._view.clock)
            self._tasks.start("cluster.certificates", watch)

    def create_service(self, sockets: Sequence[socket.socket]) -> ClusterService:
        """Create the cluster service without starting it."""
        from sprawl.cluster.links import PeerTrust
        from sprawl.cluster.membership import Cluster, LocalData, LocalNode, NodeRuntime
        from sprawl.cluster.reads.service import ReadService
        from sprawl.security import KeyRing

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
                bootstrap_error=short_secret_error(self._secrets) if self._seeds else "",
                process_group=settings.process_group,
                zone=settings.zone,
                host_label=settings.host_label or socket.gethostname(),
                spreads_leaders=settings.spread_leaders,
                broker_ids=view.initial_broker_ids,
                has_authentication=self._authenticator is not None,
            ),
            sockets,
            PeerTrust(
                KeyRing(accepted_secrets(self._secrets), settings.cluster_secret_mode),
                self._certificates,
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
                load=self._current_load,
                publish_view=self._publish_view,
                fail=self._tasks.fail,
                restart=self._tasks.request_restart,
            ),
            self._listener,
        )
        self._operations.connect(self._cluster.links)
        if self._storage is not None:
            reads = ReadService(
                self._partitions,
                self._cluster.links,
                self._listener,
                self.confirm_leadership,
                self._clock.reported_ns(),
            )
            self._cluster.on_routes_changed(reads.routes_changed)
            self._tasks.start("cluster.reads", reads.run(lambda: self._engine.slots_changes))
            backups = self._storage.backups
            backups.relay = self._cluster.backup_rpc(backups.leader.handle)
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
            self._cluster.report(rates)

    def _restart_with_log(self, why: str) -> None:
        from sprawl.log.store.volatile import begin_volatile

        begin_volatile(self._directory.path)
        self._tasks.request_restart(why)

    def _renew_secrets(self) -> None:
        """Poll the secret file, since the tool that rotates it may be unable to send a signal."""
        if (secrets := cluster_secrets(self._settings)) != self._secrets:
            self._use_secrets(secrets)

    def _use_secrets(self, secrets: tuple[bytes, ...]) -> None:
        from sprawl.security import KeyRing

        before, self._secrets = self._secrets, secrets
        if self._cluster is not None:
            mode = self._settings.cluster_secret_mode
            self._cluster.use_ring(KeyRing(accepted_secrets(secrets), mode))
        _log.warning(
            "cluster secrets reloaded: %d added, %d removed; the secret that encrypts %s",
            len(set(secrets) - set(before)),
            len(set(before) - set(secrets)),
            "is unchanged" if secrets[:1] == before[:1] else "has changed",
        )

    @property
    def tiering_rpc(self) -> TieringRpc | None:
        """The cloud tier's RPC interface to peers, or None on a standalone node."""
        if self._cluster is None:
            if not self.is_alone:
                raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
            return None
        return self._cluster.tiering

    @property
    def ticket_keys(self) -> Sequence[bytes]:
        """The keys for browser tickets that all members share."""
        return () if self._cluster is None else self._cluster.shared_keys(b"tickets")

    async def confirm_leadership(self, since_s: float) -> bool:
        """Apply all failovers before monotonic time ``since_s``. Return False without a quorum."""
        return self._cluster is None or await self._cluster.read_barrier.confirm(since_s)

    @property
    def missing_quorum(self) -> str | None:
        """Why publishes are rejected for lack of a quorum, or None."""
        return None if self._cluster is None else self._cluster.missing_quorum

    @property
    def join_error(self) -> str:
        """Why this node has not joined a cluster yet."""
        return "" if self._cluster is None else self._cluster.not_ready_reason

    async def topics(self) -> tuple[int, Sequence[str]]:
        """List the cluster's topics, or the local ones if there is no cluster."""
        if self._cluster is None:
            return listed_topics(self._engine)
        return await self._cluster.admin.topics()

    async def loads(self) -> Mapping[str, Load]:
        """Return the load of each member."""
        if self._cluster is None:
            return {
                self._view.node_id: structs.replace(
                    self._current_load(), slots=self._meter.rates.slots
                )
            }
        return await self._cluster.admin.loads()

    def reports(self) -> Reports:
        """Return the members' most recent load reports without contacting them."""
        if self._cluster is None:
            return Reports(
                {self._view.node_id: self._current_load()}, frozenset({self._view.node_id})
            )
        return self._cluster.reports()

    def has_clock_fault(self) -> bool:
        """Return whether the last report of any member has a clock fault."""
        return self._cluster is not None and self._cluster.has_clock_fault()

    def caught_up_followers(self) -> Mapping[str, int]:
        """Return the native peer number of each follower that keeps up with this node."""
        return {} if self._cluster is None else self._cluster.caught_up_followers()

    def follower_lags(self) -> Mapping[str, int]:
        """Return the number of this node's log entries that each connected follower lacks."""
        return {} if self._cluster is None else self._cluster.follower_lags()

    def certificate_expiries_s(self) -> Mapping[str, int]:
        """Return the Unix time at which this node's certificates, and their first CAs, expire."""
        ends_ns = {}
        for use, one in ("server", self._server_certificate), ("peer", self._certificates):
            if one is not None:
                ends_ns[use] = one.end_ns
                ends_ns[f"{use}_ca"] = one.first_authority.end_ns if one.first_authority else 0
        return {use: end_ns // SECOND_NS for use, end_ns in ends_ns.items() if end_ns}

    def _first_certificate_expiry_s(self) -> int | None:
        """Skip an expired CA, which is often left in a bundle and then causes no failure."""
        now_s, expiries = self._view.clock.now_ns() // SECOND_NS, self.certificate_expiries_s()
        ends_s = (end_s for use, end_s in expiries.items() if end_s > now_s or "_ca" not in use)
        return min(ends_s, default=None)

    def _current_load(self) -> Load:
        bucket_state, bucket_error = ("", "") if self._cloud is None else self._cloud.fault()
        stats, sample, rates = self._engine.stats(), self._view.system(), self._meter.rates
        copied, total = (0, 0) if self._cluster is None else self._cluster.snapshot_bytes()
        return Load(
            uptime_s=round(self._view.uptime_s(), 3),
            cpu_percent=sample.cpu_percent,
            process_cpu_percent=sample.process_cpu_percent,
            utilization_percent=sample.utilization_percent,
            memory_bytes=sample.resident_bytes,
            disk_percent=sample.disk_percent,
            connections=self._caps.count,
            messages_received=counter(stats, "messages_received"),
            messages_delivered=counter(stats, "messages_delivered"),
            requests_forwarded=counter(stats, "forwarded_requests"),
            clock=self._clock.report(),
            node_time_ns=self._clock.reported_ns(),
            appended_per_s=rates.appended_per_s,
            appended_bytes_per_s=rates.appended_bytes_per_s,
            delivered_per_s=rates.delivered_per_s,
            is_in_sync=self._engine.replicas.is_in_sync and self._view.state == "ready",
            kafka_address=self._view.kafka_address,
            kafka_listeners={
                one.name: one.advertised for one in self._view.kafka_listeners if one.name
            },
            rules_digest="" if self._authenticator is None else self._authenticator.digest,
            disk_state="" if self._storage is None else self._storage.disk_state,
            bucket_state=bucket_state,
            bucket_error=bucket_error,
            problems=self._problems(),
            lagging_followers=() if self._cluster is None else self._cluster.lagging_followers(),
            snapshot_bytes=copied,
            snapshot_total_bytes=total,
            blocked_slots=0 if self._cluster is None else self._cluster.blocked_slots_count(),
            lost_ranges=() if self._storage is None else self._storage.lost_ranges(),
            oldest_transaction_s=self._oldest_transaction_s(),
            limit_warnings=self.limit_warnings(),
            invalid_subscription=self.invalid_subscription(),
            failing_jobs=jobs.current_supervisor().failing_jobs(),
            shared_settings=self._shared_settings,
            disk_full_in_s=None if self.capacity is None else self.capacity.disk_warning_s,
            certificate_expires_at_s=self._first_certificate_expiry_s(),
            version=self._view.version,
            supported_feature_level=SUPPORTED_FEATURE_LEVEL,
        )

    def _problems(self) -> dict[str, str]:
        problems = {} if self._cloud is None else dict(self._cloud.problems())
        if self._storage is not None and (detail := self._storage.describe_large_catalogue()):
            problems["bucket_index_large"] = detail
        if detail := self.describe_kept_jobs():
            problems["finished_jobs_kept"] = detail
        if self.has_discarded_commit and self._view.uptime_s() < _DISCARDED_COMMIT_WARNING_S:
            problems["commit_discarded"] = (
                "the last commit before the node's restart was incomplete or corrupt, "
                "and was discarded as a torn write"
            )
        if discarded := self._engine.transactions.discarded_transactions():
            more = f"; its log lists {len(discarded) - 1} more" if len(discarded) > 1 else ""
            problems["transaction_discarded"] = (
                describe_discarded(self._engine, discarded[0]) + more
            )
        if self._server_certificate and (detail := self._server_certificate.clients.describe()):
            problems["client_certificate_expiring"] = detail
        return problems

    def _oldest_transaction_s(self) -> float:
        now_ns = self._view.now_ns()
        found = self._engine.transactions.open_transactions()
        return (now_ns - min((one.started_ns for one in found), default=now_ns)) / 1e9

    async def spread_leaders(self, slots: Sequence[int], unused: Collection[int]) -> None:
        """Even out the leaders of a topic's ``slots`` by moving ``unused`` ones. Best effort."""
        if self._cluster is not None:
            await self._cluster.spread_leaders(slots, unused)

    async def propagate_metadata(self, *, includes_followers: bool = False) -> None:
        """Wait briefly until the other nodes have this node's committed topic changes."""
        if self._cluster is not None:
            await self._cluster.propagate_metadata(includes_followers=includes_followers)

    async def evict_memory(self) -> None:
        """Ask all peers to evict their memory tiers."""
        if self._cluster is not None:
            await self._cluster.admin.evict_peers()

    async def decommission(self, node_id: str, *, is_cancelled: bool) -> None:
        """Start moving all replicas off a member, or cancel that."""
        await self._require_cluster(node_id).admin.decommission(node_id, is_cancelled=is_cancelled)

    async def accept_data_loss(self) -> set[int]:
        """Let the slots that wait for corrupt logs elect a leader, and return them."""
        if self._cluster is None:
            if not self.is_alone:
                raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
            return set()
        return await self._cluster.accept_data_loss()

    async def finalize_upgrade(self, *, is_dry: bool) -> bool:
        """Raise every member to this version's feature level. Return whether one was below it."""
        if self._cluster is not None:
            return await self._cluster.admin.finalizer.finalize(is_dry=is_dry)
        if not self.is_alone:
            raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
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
        return () if self._cluster is None else await self._cluster.admin.leader_moves()

    def rebalance(self, *, is_dry: bool) -> Plan:
        """Plan leadership transfers on the coordinator, and start them unless ``is_dry``."""
        if self._cluster is None:
            if not self.is_alone:
                raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
            return Plan("this node is alone")
        return self._cluster.admin.rebalance(is_dry=is_dry)

    async def remove(self, node_id: str, *, is_forced: bool = False) -> Removal:
        """Permanently remove a member."""
        return await self._require_cluster(node_id).admin.remover.remove(
            node_id, is_forced=is_forced
        )

    async def drain(self, node_id: str) -> None:
        """Transfer leadership away from a member."""
        await self._require_cluster(node_id).admin.drain(node_id)

    def _require_cluster(self, node_id: str) -> Cluster:
        """Return the cluster for an operation on ``node_id``, or raise if there is none."""
        if self._cluster is None:
            if not self.is_alone:
                raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
            if node_id == self._view.node_id:
                raise Conflict(f"{node_id} is the only member", code="last_replica")
            raise NotFound(f"{node_id} is not a member", code="member_not_found")
        return self._cluster
