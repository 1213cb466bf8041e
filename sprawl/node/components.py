"""Construct and connect a node's components, without starting them.

``Node`` depends on the protocols defined here, so tests can substitute fakes.
"""

import asyncio
import logging
import os
import random
import socket
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from msgspec import Struct, structs

from sprawl import limits
from sprawl.broker.engine import Stats
from sprawl.broker.find_topic import listed_topics
from sprawl.clock import Clock
from sprawl.cluster.alone import has_joined, is_alone
from sprawl.cluster.balance import Meter, Plan
from sprawl.cluster.load import Load, Reports
from sprawl.cluster.rates import Rates
from sprawl.errors import Conflict, NotFound, StartError, Unavailable
from sprawl.metrics.registry import SystemSample, counter
from sprawl.node.authentication import Authentication
from sprawl.node.directory import Directory
from sprawl.node.node_clock import NodeClock
from sprawl.node.object_store import object_store
from sprawl.node.peers import (
    accepted_secrets,
    cluster_certificates,
    cluster_secrets,
    fallback_secrets,
)
from sprawl.node.tasks import Tasks
from sprawl.node.tls import load_certificate
from sprawl.node.view import LiveView
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.settings import Settings
from sprawl.settings.table import TABLE

if TYPE_CHECKING:
    from sprawl._native import Engine
    from sprawl.cloud.tier import CloudTier
    from sprawl.cluster.membership import Cluster
    from sprawl.cluster.membership.removal import Removal
    from sprawl.cluster.reads.partitions import Partitions
    from sprawl.cluster.tiering_rpc import TieringRpc
    from sprawl.delivery.subscriptions.manager import Subscriptions
    from sprawl.edge.services import Services
    from sprawl.edge.transport.connection_limits import ConnectionCaps
    from sprawl.edge.transport.interfaces import Listener as Listening
    from sprawl.log.tier import DiskTier
    from sprawl.node.replica_storage import ReplicaStorage
    from sprawl.node.store_check import StoreCheck
    from sprawl.predictor.predictor import Predictor
    from sprawl.predictor.slots import SlotForecasts
    from sprawl.security import KeyRing
    from sprawl.worker.host import Worker

_log: Final = logging.getLogger("sprawl.node")
_SECRETS_POLL_S: Final = 2.0


class StatsSource(Protocol):
    """The part of the engine that ``Node`` uses."""

    def stats(self) -> Stats:
        """Return counters, gauges and histograms."""


class EdgeService(Protocol):
    """The server for the HTTP and health ports."""

    def services(self) -> "Services":
        """Return the parts that the Kafka listener shares. Call this after ``start``."""

    async def start(
        self, http_sockets: Sequence[socket.socket], health_sockets: Sequence[socket.socket] = ()
    ) -> None:
        """Start serving on the bound sockets."""

    async def stop(self, timeout_s: float) -> None:
        """Stop accepting, wait up to ``timeout_s`` for open requests, then close."""


class ClusterService(Protocol):
    """The lifecycle of this node's cluster membership."""

    @property
    def traffic_bytes(self) -> int:
        """Bytes exchanged with peers since startup."""

    async def start(self) -> None:
        """Join or bootstrap the cluster. Raise StartError if the node cannot join."""

    async def leave(self) -> None:
        """Transfer leadership away where possible, and keep forwarding requests."""

    async def stop(self, *, leaves: bool) -> None:
        """Stop the service, notifying peers first if ``leaves`` is set."""

    def use_ring(self, ring: "KeyRing") -> None:
        """Switch to a new set of cluster secrets."""


class CloudService(Protocol):
    """The lifecycle of the cloud tier."""

    async def open(self) -> None:
        """Connect to the store. Raise only for errors that need an operator."""

    async def run(self) -> None:
        """Upload sealed log windows to the object store until cancelled."""

    async def stop(self) -> None:
        """Stop in-flight reads and the worker process."""


class PredictorService(Protocol):
    """The lifecycle of the predictor."""

    def observe(self, sample: SystemSample) -> None:
        """Record a one-second load sample."""

    async def run(self) -> None:
        """Train periodically until cancelled."""

    async def follow_thresholds(self) -> None:
        """Watch the scaling thresholds file until cancelled."""

    async def stop(self) -> None:
        """Save the collected samples and stop the worker process."""


NewCluster = Callable[[Sequence[socket.socket]], ClusterService]


class Components(Struct, frozen=True):
    """A node's components in dependency order. Disabled components are None.

    ``new_cluster`` creates the cluster service from the cluster port's sockets; call it after the
    edge has started and ``load_cluster`` has run. If ``is_alone``, the node can serve without that
    service until a peer connects.
    """

    engine: StatsSource
    edge: EdgeService
    disk: "DiskTier | None" = None
    cloud: CloudService | None = None
    predictor: PredictorService | None = None
    clock: NodeClock | None = None
    new_cluster: NewCluster | None = None
    is_alone: bool = True
    authentication: Authentication | None = None


Build = Callable[[Settings, LiveView, Tasks, Directory], Components]


_LOADED: Final = (
    "sprawl.edge.server",
    "sprawl.log.startup",
    "sprawl.cloud.tier",
    "sprawl.delivery.push.manager",
)


def preload_components() -> None:
    """Preload most modules that ``build_components`` needs. Safe on any thread."""
    for name in _LOADED:
        import_module(name)


def load_cluster() -> None:
    """Import the cluster modules. Safe on any thread."""
    import_module("sprawl.cluster.membership")


def build_components(
    settings: Settings,
    view: LiveView,
    tasks: Tasks,
    directory: Directory,
    *,
    store_check: "StoreCheck | None" = None,
) -> Components:
    """Build the production components, loading the extensions and recovering the log.

    ``store_check`` supplies the worker process if the cloud tier is enabled. Raises StartError or
    LogDamaged if the stored data is unusable.
    """
    from sprawl._hot.listener import Listener
    from sprawl._hot.timing import NodeTime
    from sprawl._native import Engine
    from sprawl.broker.user_records import user_records
    from sprawl.cluster.reads.partitions import Partitions
    from sprawl.delivery.groups.offsets import Groups
    from sprawl.delivery.push.connector import Connector
    from sprawl.delivery.push.manager import PushManager
    from sprawl.delivery.state.records import Records
    from sprawl.delivery.subscriptions.manager import Subscriptions
    from sprawl.edge.server import EdgeServer
    from sprawl.edge.transport.connection_limits import ConnectionCaps
    from sprawl.log.store.volatile import (
        VolatileLog,
        find_volatile,
        has_volatile,
        record_volatile_start,
    )

    new_engine = partial(
        Engine,
        memory_bytes_max=settings.memory_max_size,
        chunk_bytes=limits.CHUNK_BYTES,
        dedup_keys_max=limits.DEDUP_KEYS_MAX,
        topics_max=limits.TOPICS_MAX,
        seed=int.from_bytes(os.urandom(8)),
        node_id=view.node_id,
        auto_create=settings.auto_create_topics,
        publish_rate_per_address=settings.publish_rate_per_address,
        publish_rate_per_topic=settings.publish_rate_per_topic,
    )
    caps = ConnectionCaps(settings.connections_max, settings.connections_per_address_max)
    time = NodeTime()
    clock = NodeClock(time, view.clock, tasks)
    view.follow(clock)
    authentication = authenticator = None
    if settings.auth_file:
        authentication = Authentication(
            settings, directory.path, view.clock, lambda: lazy_cluster.ticket_keys
        )
        authenticator = authentication.authenticator
    new_edge = partial(
        EdgeServer,
        view=view,
        spawn=tasks.start,
        new_listener=partial(Listener, time=time),
        caps=caps,
        certificate=load_certificate(settings, view.clock),
        cors_origins=settings.cors_origins,
        authenticator=authenticator,
    )
    new_pushing = partial(
        PushManager,
        connector=Connector(settings.push_allow, settings.push_secrets_dir),
        spawn=tasks.start,
        now_ns=view.now_ns,
        rng=random.Random(os.urandom(8)),  # noqa: S311 # jitter
    )
    is_volatile = not settings.has_disk
    _require_same_tier(directory, view.clock, has_disk=settings.has_disk)
    is_new = not has_volatile(directory.path) and is_alone(directory.path)
    seeds = directory.seeds(settings.seeds)
    if is_volatile and is_new and not seeds:
        # A memory-only node needs no replication log until its first peer joins.
        engine = new_engine()

        async def add_downtime(start_ns: int, end_ns: int) -> None:
            engine.add_downtime(start_ns, end_ns)

        clock.use_log(add_downtime, engine.downtime, engine.newest_ns)
        clock.report_lead_to(engine.set_clock_lead)
        records = Records(engine, has_disk=False, now_ns=view.now_ns)
        delivery = Subscriptions(engine, {}, records, now_ns=view.now_ns)
        groups = Groups({}, records, engine, now_ns=view.now_ns)
        describe_records = partial(user_records, engine, delivery, groups)
        predictor = _predictor(settings, view, tasks, directory, engine)
        slots = None if predictor is None else predictor.slots
        lazy_cluster = _LazyCluster(
            settings,
            view,
            tasks,
            directory,
            engine,
            describe_records,
            delivery,
            caps,
            authenticator,
            slots,
        )
        edge = new_edge(
            engine,
            delivery=delivery,
            pushing=new_pushing(delivery),
            groups=groups,
            connected=lazy_cluster.use,
            peers=lazy_cluster,
            partitions=Partitions(engine, view.node_id),
            predictor=predictor,
        )
        return Components(
            engine,
            edge,
            predictor=predictor,
            clock=clock,
            new_cluster=lazy_cluster.new,
            is_alone=lazy_cluster.is_alone,
            authentication=authentication,
        )

    from sprawl._native import SlotTable
    from sprawl.delivery.legacy_records import load_standalone
    from sprawl.delivery.ownership import Ownership
    from sprawl.log.startup import open_tier
    from sprawl.log.store.boot_records import Starts
    from sprawl.node.replica_storage import ReplicaStorage, replay

    identity = directory.identity
    number = identity.boot_counter
    if is_volatile:
        place = find_volatile(
            directory.path,
            number,
            was_clean=directory.was_clean,
            had_company=not is_alone(directory.path),
        )
    else:
        was_clean = directory.was_clean and identity.log_start == number - 1
        starts = Starts(number, identity.log_start, was_clean)
        place = VolatileLog(directory.path, starts, is_lost=False)

    def new_disk_engine(end_lsn: int) -> Engine:
        engine = new_engine(disk_lsn=end_lsn, is_volatile=is_volatile)
        if view.first_epoch > 1:
            engine.set_slots(SlotTable.single(view.node_id, view.first_epoch))
        return engine

    engine, disk = open_tier(
        place.path,
        new_disk_engine,
        place.starts,
        disk_bytes_max=settings.memory_max_size if is_volatile else settings.disk_bytes_bound,
        memory_bytes_max=settings.memory_max_size,
        memory_age_s=settings.memory_to_disk_age,
        cloud_age_s=settings.disk_to_cloud_age if settings.has_cloud else None,
        clock=view.clock,
        begin_time=clock.begin,
        now_ns=time.now_ns,
        failed=tasks.fail,
        replay=replay,
        is_volatile=is_volatile,
        is_lost=place.is_lost,
    )
    if is_volatile:
        record_volatile_start(place.path, number)
    clock.use_log(
        disk.add_downtime, engine.downtime, engine.newest_ns, lambda: disk.copied_downtime_end_ns
    )
    clock.report_lead_to(engine.set_clock_lead)
    cloud = None
    if store_check is not None:
        worker = store_check.take_worker(tasks)
        cloud = _cloud_tier(
            settings,
            view,
            worker,
            identity.cluster_id,
            engine,
            disk,
            lambda: lazy_cluster.moves,
            may_join=bool(seeds) or has_joined(directory.path),
        )
    partitions = Partitions(engine, view.node_id, disk.reader.page)
    records = Records(engine, has_disk=True, now_ns=view.now_ns)
    # In a replicated log, each slot's leader loads that slot's subscriptions.
    found = {} if disk.replica.is_replica else load_standalone(disk.subscriptions, records)
    served = range(0 if disk.replica.is_replica else limits.SLOTS_COUNT)
    delivery = Subscriptions(
        engine,
        found,
        records,
        now_ns=view.now_ns,
        slots=served,
        is_graceful_restart=place.starts.was_clean,
    )
    groups = Groups(found, records, engine, now_ns=view.now_ns)
    describe_records = partial(user_records, engine, delivery, groups)
    pushing = new_pushing(delivery)
    succession = Ownership(
        engine,
        records,
        delivery,
        groups,
        sealed=disk.lookups.subscriptions_sealed,
        note_slots=disk.note_slots,
        changed=pushing.follow,
    )
    storage = ReplicaStorage(
        engine,
        disk,
        succession,
        cloud=cloud,
        snapshot_bytes_per_second=settings.snapshot_rate,
        is_volatile=is_volatile,
    )
    predictor = _predictor(settings, view, tasks, directory, engine)
    if predictor is not None:
        growth = predictor.growth
        disk.use_forecast(lambda: growth.ahead_bytes)
    lazy_cluster = _LazyCluster(
        settings,
        view,
        tasks,
        directory,
        engine,
        describe_records,
        delivery,
        caps,
        authenticator,
        None if predictor is None else predictor.slots,
        storage,
        cloud,
        partitions,
    )

    def connected(listener: "Listening") -> None:
        disk.start(listener)
        storage.use(listener)
        lazy_cluster.use(listener)

    edge = new_edge(
        engine,
        delivery=delivery,
        pushing=pushing,
        groups=groups,
        connected=connected,
        tier=None if is_volatile else disk,
        find_key=disk.lookups.find_key,
        cloud=cloud,
        peers=lazy_cluster,
        partitions=partitions,
        upgrade=succession,
        predictor=predictor,
    )
    return Components(
        engine,
        edge,
        disk,
        cloud,
        predictor,
        clock,
        lazy_cluster.new,
        lazy_cluster.is_alone,
        authentication,
    )


class _LazyCluster:
    """Creates the cluster service on demand, and serves cluster queries until it exists."""

    def __init__(
        self,
        settings: Settings,
        view: LiveView,
        tasks: Tasks,
        directory: Directory,
        engine: "Engine",
        records: Callable[[], str],
        delivery: "Subscriptions",
        caps: "ConnectionCaps",
        authenticator: RuleAuthenticator | None,
        forecasts: "SlotForecasts | None",
        storage: "ReplicaStorage | None" = None,
        cloud: "CloudTier | None" = None,
        partitions: "Partitions | None" = None,
    ) -> None:
        self._partitions = partitions
        self._storage = storage
        self._cloud = cloud
        self._settings = settings
        self._view = view
        self._tasks = tasks
        self._directory = directory
        self._engine = engine
        self._records = records
        self._caps = caps
        self._authenticator = authenticator
        self._secrets = cluster_secrets(settings) or fallback_secrets(settings)
        self._certificates = cluster_certificates(settings)
        self._listener: Listening | None = None
        self._cluster: Cluster | None = None
        self._forecasts = forecasts
        self._meter = Meter(
            engine,
            view.clock,
            lambda: counter(engine.stats(), "messages_delivered"),
            lambda: view.system().cpu_percent,
            forecasts,
            delivery.metrics.take_delivered,
        )
        is_replica = storage is not None and storage.is_replica
        self._seeds: Final = directory.seeds(settings.seeds)
        self.is_alone: Final = not self._seeds and not is_replica and is_alone(directory.path)
        if not self.is_alone:
            # Serve no slot until the leaders are known.
            from sprawl._native import SlotTable

            leaderless = SlotTable([view.node_id], [(None, 1, [0], 0)] * limits.SLOTS_COUNT, 1)
            engine.set_slots(leaderless)
            view.show_cluster(view.alone(leads=False))

    def use(self, listener: "Listening") -> None:
        """Attach the listener used for request forwarding, and start the background tasks."""
        self._listener = listener
        self._tasks.start("cluster.meter", self._meter.run(self._report))
        if self._settings.cluster_secret_file:
            self._tasks.start("cluster.secrets", self._renew_secrets())

    def new(self, sockets: Sequence[socket.socket]) -> ClusterService:
        """Create the cluster service without starting it."""
        from sprawl.cluster.membership import Cluster, LocalNode
        from sprawl.cluster.reads.service import ReadService
        from sprawl.security import KeyRing

        assert self._listener is not None, "the edge must start before the cluster"
        if self._forecasts is not None:
            self._tasks.start("predictor.slots", self._forecasts.run())
        settings, view = self._settings, self._view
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
                process_group=settings.process_group,
                zone=settings.zone,
                host_label=settings.host_label or socket.gethostname(),
                spreads_leaders=settings.spread_leaders,
            ),
            sockets,
            KeyRing(accepted_secrets(self._secrets)),
            engine=self._engine,
            listener=self._listener,
            clock=view.clock,
            spawn=self._tasks.start,
            describe_data=self._records,
            list_topics=partial(listed_topics, self._engine),
            load=self._load,
            on_view=view.show_cluster,
            on_fatal=self._tasks.fail,
            log=self._storage,
            restart_with_log=self._begin_log,
            restart=self._tasks.request_restart,
            cloud=self._cloud,
            now_ns=view.now_ns,
            certificates=self._certificates,
            is_insecure=settings.insecure,
        )
        if self._partitions is not None:
            reads = ReadService(
                self._partitions, self._cluster.links, self._listener, view.now_ns()
            )
            self._tasks.start("cluster.reads", reads.run(lambda: self._engine.slots_changes))
        if self._storage is not None:
            self._storage.serve_backups(self._cluster.backup_rpc, view.now_ns)
        return self._cluster

    def _report(self, rates: Rates) -> None:
        if self._cluster is not None:
            self._cluster.report(rates)

    def _begin_log(self, why: str) -> None:
        from sprawl.log.store.volatile import begin_volatile

        begin_volatile(self._directory.path)
        self._tasks.request_restart(why)

    async def _renew_secrets(self) -> None:
        """Poll the secret file, since the tool that rotates it may be unable to send a signal."""
        last_error = ""
        while True:
            await asyncio.sleep(_SECRETS_POLL_S)
            try:
                secrets = cluster_secrets(self._settings)
                last_error = ""
            except StartError as error:
                if error.detail != last_error:
                    _log.error("%s; keeping the previous secrets", error.detail)
                last_error = error.detail
                continue
            if secrets != self._secrets:
                self._use_secrets(secrets)

    def _use_secrets(self, secrets: tuple[bytes, ...]) -> None:
        from sprawl.security import KeyRing

        before, self._secrets = self._secrets, secrets
        if self._cluster is not None:
            self._cluster.use_ring(KeyRing(accepted_secrets(secrets)))
        _log.warning("cluster secrets read again: %d instead of %d", len(secrets), len(before))

    @property
    def moves(self) -> "TieringRpc | None":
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
                self._view.node_id: structs.replace(self._load(), slots=self._meter.rates.slots)
            }
        return await self._cluster.admin.loads()

    def reports(self) -> Reports:
        """Return the members' most recent load reports without contacting them."""
        if self._cluster is None:
            return Reports({self._view.node_id: self._load()}, frozenset({self._view.node_id}))
        return self._cluster.reports()

    def follower_lags(self) -> Mapping[str, int]:
        """Return the number of this node's log entries that each connected follower lacks."""
        return {} if self._cluster is None else self._cluster.follower_lags()

    def _load(self) -> Load:
        bucket_state, bucket_error = ("", "") if self._cloud is None else self._cloud.fault()
        stats, sample, rates = self._engine.stats(), self._view.system(), self._meter.rates
        copied, total = (0, 0) if self._cluster is None else self._cluster.snapshot_bytes()
        return Load(
            uptime_s=round(self._view.uptime_s(), 3),
            cpu_percent=sample.cpu_percent,
            memory_bytes=sample.resident_bytes,
            disk_percent=sample.disk_percent,
            connections=self._caps.count,
            messages_received=counter(stats, "messages_received"),
            messages_delivered=counter(stats, "messages_delivered"),
            requests_forwarded=counter(stats, "forwarded_requests"),
            node_time_ns=self._view.now_ns(),
            appended_per_s=rates.appended_per_s,
            appended_bytes_per_s=rates.appended_bytes_per_s,
            delivered_per_s=rates.delivered_per_s,
            is_in_sync=self._engine.is_in_sync and self._view.state == "ready",
            kafka_address=self._view.kafka_address,
            rules_digest="" if self._authenticator is None else self._authenticator.digest,
            disk_state="" if self._storage is None else self._storage.disk_state,
            bucket_state=bucket_state,
            bucket_error=bucket_error,
            lagging_followers=() if self._cluster is None else self._cluster.lagging_followers(),
            snapshot_bytes=copied,
            snapshot_total_bytes=total,
            blocked_slots=0 if self._cluster is None else self._cluster.blocked_slots_count(),
            lost_ranges=() if self._storage is None else self._storage.lost_ranges(),
        )

    async def propagate_metadata(self) -> None:
        """Wait briefly until the other nodes have this node's committed topic changes."""
        if self._cluster is not None:
            await self._cluster.propagate_metadata()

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

    def rebalance(self, *, is_dry: bool) -> Plan:
        """Plan leadership transfers on the coordinator, and start them unless ``is_dry``."""
        if self._cluster is None:
            if not self.is_alone:
                raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
            return Plan("this node is alone")
        return self._cluster.admin.rebalance(is_dry=is_dry)

    async def remove(self, node_id: str, *, is_forced: bool = False) -> "Removal":
        """Permanently remove a member."""
        return await self._require_cluster(node_id).admin.remover.remove(
            node_id, is_forced=is_forced
        )

    async def drain(self, node_id: str) -> None:
        """Transfer leadership away from a member."""
        await self._require_cluster(node_id).admin.drain(node_id)

    def _require_cluster(self, node_id: str) -> "Cluster":
        """Return the cluster for an operation on ``node_id``, or raise if there is none."""
        if self._cluster is None:
            if not self.is_alone:
                raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
            if node_id == self._view.node_id:
                raise Conflict(f"{node_id} is the only member", code="last_replica")
            raise NotFound(f"{node_id} is not a member", code="member_not_found")
        return self._cluster


def _require_same_tier(directory: Directory, clock: Clock, *, has_disk: bool) -> None:
    """Reject toggling the disk tier of a cluster member, because peers depend on its log."""
    if is_alone(directory.path):
        return
    from sprawl.log.store.volatile import has_volatile, was_replica

    if has_disk:
        is_other, had = was_replica(directory.path, clock), "without a disk tier"
    else:
        is_other = directory.identity.log_start > 0 and not has_volatile(directory.path)
        had = "with a disk tier"
    if is_other:
        node_id = directory.identity.node_id
        raise StartError(
            f"this cluster member last ran {had}, and its peers depend on its data: "
            f"restore that setting, or run sprawlctl cluster remove {node_id}, and start "
            "it with an empty -diskStoragePath",
            code="cannot_join",
        )


def _predictor(
    settings: Settings,
    view: LiveView,
    tasks: Tasks,
    directory: Directory,
    engine: "Engine",
) -> "Predictor | None":
    """Build the predictor if it is enabled. Its worker process starts on demand."""
    if not settings.enable_ai:
        return None
    from sprawl.predictor.growth import Growth, appended_bytes
    from sprawl.predictor.predictor import WORK_MODULE, Predictor
    from sprawl.predictor.scaling import Scaling
    from sprawl.predictor.thresholds import ROWS
    from sprawl.predictor.topics import TopicRates
    from sprawl.worker.host import Worker
    from sprawl.worker.work import SPARE

    if settings.ai_debug:
        logging.getLogger("sprawl.predictor").setLevel(logging.DEBUG)
    worker = Worker(
        [WORK_MODULE],
        spawn=tasks.start,
        clock=view.clock,
        rng=random.Random(os.urandom(8)),  # noqa: S311 # jitter
        share=SPARE,
    )
    given = {name: getattr(settings, name) for name in ROWS if name in TABLE}
    sources = {settings.origin(name).source for name in given}
    scaling = Scaling(
        given,
        next((source for source in ("environment", "file") if source in sources), "default"),
        file=Path(settings.ai_config_file) if settings.ai_config_file else None,
        reload_s=settings.config_reload_interval,
        now_ns=view.now_ns,
    )
    return Predictor(
        worker,
        directory.path / "predict",
        scaling,
        TopicRates(engine),
        Growth(lambda: appended_bytes(engine.stats()["counters"])),
        now_ns=view.now_ns,
    )


def _cloud_tier(
    settings: Settings,
    view: LiveView,
    worker: "Worker",
    cluster_id: str,
    engine: "Engine",
    disk: "DiskTier",
    others: Callable[[], "TieringRpc | None"],
    *,
    may_join: bool,
) -> "CloudTier":
    from sprawl._native import Replicas
    from sprawl.cloud.store.client import RemoteStore
    from sprawl.cloud.tier import CloudTier
    from sprawl.log.final_compaction import run_final_pass
    from sprawl.log.tiering_source import TieringSource

    assert disk.catalogue is not None, "the disk tier must have a cloud catalogue"
    remote = disk.backups.bucket = RemoteStore(
        worker,
        object_store(settings),
        timeout_s=limits.COLD_TIMEOUT_S,
        upload_bytes_per_s=settings.cloud_upload_rate,
    )
    cloud = CloudTier(
        worker=worker,
        remote=remote,
        cluster_id=disk.catalogue.cluster_id() or cluster_id,
        engine=engine,
        disk=TieringSource(disk, engine.last_expiry),
        store=disk.store,
        windows=disk.windows,
        catalogue=disk.catalogue,
        age_s=settings.disk_to_cloud_age,
        local_bytes_max=settings.disk_max_size,
        now_ns=view.now_ns,
        run=disk.pool.run,
        locate=disk.reader.read_unverified,
        positions=Replicas(engine).positions,
        peers=others,
        prepare_log=partial(
            run_final_pass, disk, lambda: engine.has_all and Replicas(engine).has_all_metadata()
        ),
        has_metadata=Replicas(engine).has_all_metadata,
        # An empty node that may join a cluster must not claim a prefix; it adopts the cluster's.
        may_claim=lambda: not may_join or engine.head_lsn() > 0,
    )
    disk.use_cloud(cloud.reads.read, cloud.make_room)
    disk.compactor.rewriter = cloud.rewriter
    return cloud
