"""The rooms a node is built of, as the root sees them.

In: settings, the view of the node, its tasks. Out: ``Rooms``, constructed and not started.
Invariant: this is the only place that constructs a service, so a test can hand the node others.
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
from sprawl.cluster.load import Load
from sprawl.cluster.rates import Rates
from sprawl.errors import Conflict, NotFound, StartError, Unavailable
from sprawl.metrics.registry import SystemSample, counter
from sprawl.node.directory import Directory
from sprawl.node.node_clock import NodeClock
from sprawl.node.object_store import object_store
from sprawl.node.peers import accepted_secrets, cluster_certificates, cluster_secrets
from sprawl.node.tasks import Tasks
from sprawl.node.view import LiveView
from sprawl.settings import Settings
from sprawl.settings.table import TABLE

if TYPE_CHECKING:
    from sprawl._native import Engine
    from sprawl.cluster.membership import Cluster
    from sprawl.cluster.tiering_rpc import TieringRpc
    from sprawl.delivery.subscriptions import Subscriptions
    from sprawl.edge.caps import ConnectionCaps
    from sprawl.edge.interfaces import Listener as Listening
    from sprawl.log.cloud.tier import CloudTier
    from sprawl.log.tier import DiskTier
    from sprawl.node.first_contact import FirstContact
    from sprawl.node.held_log import HeldLog
    from sprawl.predictor.predictor import Predictor
    from sprawl.predictor.slots import SlotForecasts
    from sprawl.security import KeyRing
    from sprawl.worker.host import Worker

_log: Final = logging.getLogger("sprawl.node")
_SECRETS_LOOK_S: Final = 2.0


class Counting(Protocol):
    """The log and its topics, as far as the root needs them."""

    def stats(self) -> Stats:
        """Counters, gauges and histograms."""


class Serving(Protocol):
    """What answers on the ports."""

    async def start(
        self, http_sockets: Sequence[socket.socket], health_sockets: Sequence[socket.socket] = ()
    ) -> None:
        """Serves on bound sockets; after return a client is answered."""

    async def stop(self, timeout_s: float) -> None:
        """Takes nothing new, waits for what is open at most ``timeout_s``, closes the rest."""


class Clustering(Protocol):
    """This node's part in its cluster, as far as the root and its answers need it."""

    @property
    def traffic_bytes(self) -> int:
        """Bytes from and to the other nodes since the start."""

    async def start(self) -> None:
        """Finds the cluster; raises StartError when the node cannot be in the one there is."""

    async def leave(self) -> None:
        """Has others lead what this node leads, where somebody can; it goes on forwarding."""

    async def stop(self, *, leaves: bool) -> None:
        """Ends it; with ``leaves`` the others are told before."""

    def use_ring(self, ring: "KeyRing") -> None:
        """Seals and opens with these secrets from now on."""


class Moving(Protocol):
    """The cloud tier, as far as the root needs it."""

    async def open(self) -> None:
        """First contact; raises for what nobody but a person can change."""

    async def run(self) -> None:
        """Moves windows until it is cancelled."""

    async def stop(self) -> None:
        """Ends the reads that are under way and the worker process."""


class Learning(Protocol):
    """The predictor, as far as the root needs it."""

    def observe(self, sample: SystemSample) -> None:
        """Takes the load of this second."""

    async def run(self) -> None:
        """Learns on its own until it is cancelled."""

    async def follow_thresholds(self) -> None:
        """Takes up changes of the thresholds file until it is cancelled."""

    async def stop(self) -> None:
        """Keeps what it has seen, and ends its worker process."""


NewCluster = Callable[[Sequence[socket.socket]], Clustering]


class Rooms(Struct, frozen=True):
    """In the order in which they depend on each other; a tier that is off is None.

    ``clock`` is looked at once a second where there is one. ``new_cluster`` makes the cluster out of
    the sockets of its port, once the edge runs and ``load_cluster`` was called; with ``is_alone`` the
    node can serve before that, and needs it only when another one asks for it.
    """

    engine: Counting
    edge: Serving
    disk: "DiskTier | None" = None
    cloud: Moving | None = None
    predictor: Learning | None = None
    clock: NodeClock | None = None
    new_cluster: NewCluster | None = None
    is_alone: bool = True


Build = Callable[[Settings, LiveView, Tasks, Directory], Rooms]


_LOADED: Final = (
    "sprawl.edge.server",
    "sprawl.log.startup",
    "sprawl.log.cloud.tier",
    "sprawl.delivery.push.manager",
)


def load_rooms() -> None:
    """Imports the most of what ``build_rooms`` will; on any thread, while a start waits for others."""
    for name in _LOADED:
        import_module(name)


def load_cluster() -> None:
    """Imports what a cluster needs; on any thread."""
    import_module("sprawl.cluster.membership")


def build_rooms(
    settings: Settings,
    view: LiveView,
    tasks: Tasks,
    directory: Directory,
    *,
    contact: "FirstContact | None" = None,
) -> Rooms:
    """The real rooms; the compiled modules are loaded here and nowhere before.

    ``contact`` has the worker process of a cloud tier that is on.

    With a disk tier the log is read and taken up here. Raises StartError and LogDamaged.
    """
    from sprawl._hot.listener import Listener
    from sprawl._hot.timing import NodeTime
    from sprawl._native import Engine
    from sprawl.broker.user_records import user_records
    from sprawl.delivery.groups import Groups
    from sprawl.delivery.push.connector import Connector
    from sprawl.delivery.push.manager import PushManager
    from sprawl.delivery.records import Records
    from sprawl.delivery.subscriptions import Subscriptions
    from sprawl.edge.caps import ConnectionCaps
    from sprawl.edge.server import EdgeServer
    from sprawl.log.volatile import VolatileLog, find_volatile, has_volatile, record_volatile_start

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
    new_edge = partial(
        EdgeServer,
        view=view,
        spawn=tasks.start,
        new_listener=partial(Listener, time=time),
        caps=caps,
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
        # It never had company, so it needs no log: one begins with the first other node.
        engine = new_engine()

        async def add_lapse(start_ns: int, end_ns: int) -> None:
            engine.add_lapse(start_ns, end_ns)

        clock.use_log(add_lapse, engine.lapses, engine.newest_ns)
        records = Records(engine, has_disk=False, now_ns=view.now_ns)
        delivery = Subscriptions(engine, {}, records, now_ns=view.now_ns)
        groups = Groups({}, records, engine, now_ns=view.now_ns)
        records_held = partial(user_records, engine, delivery, groups)
        predictor = _predictor(settings, view, tasks, directory, engine)
        slots = None if predictor is None else predictor.slots
        joining = _Joining(
            settings, view, tasks, directory, engine, records_held, delivery, caps, slots
        )
        edge = new_edge(
            engine,
            delivery=delivery,
            pushing=new_pushing(delivery),
            groups=groups,
            connected=joining.use,
            peers=joining,
            predictor=predictor,
        )
        return Rooms(
            engine,
            edge,
            predictor=predictor,
            clock=clock,
            new_cluster=joining.new,
            is_alone=joining.is_alone,
        )

    from sprawl.delivery.legacy_records import load_standalone
    from sprawl.delivery.ownership import Ownership
    from sprawl.log.starts import Starts
    from sprawl.log.startup import open_tier
    from sprawl.node.held_log import HeldLog, replay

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
    engine, disk = open_tier(
        place.path,
        lambda end_lsn: new_engine(disk_lsn=end_lsn, is_volatile=is_volatile),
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
    clock.use_log(disk.add_lapse, engine.lapses, engine.newest_ns)
    cloud = None
    if contact is not None:
        worker = contact.hand_over(tasks)
        cloud = _cloud_tier(
            settings,
            view,
            worker,
            identity.cluster_id,
            engine,
            disk,
            lambda: joining.moves,
            may_join=bool(seeds) or has_joined(directory.path),
        )
    records = Records(engine, has_disk=True, now_ns=view.now_ns)
    # Those of a replica are loaded by who leads their slot.
    found = {} if disk.replica.is_replica else load_standalone(disk.subscriptions, records)
    served = range(0 if disk.replica.is_replica else limits.SLOTS_COUNT)
    delivery = Subscriptions(engine, found, records, now_ns=view.now_ns, slots=served)
    groups = Groups(found, records, engine, now_ns=view.now_ns)
    records_held = partial(user_records, engine, delivery, groups)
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
    held = HeldLog(
        engine,
        disk,
        succession,
        cloud=cloud,
        start_again=tasks.start_again,
        is_volatile=is_volatile,
    )
    predictor = _predictor(settings, view, tasks, directory, engine)
    if predictor is not None:
        growth = predictor.growth
        disk.use_forecast(lambda: growth.ahead_bytes)
    joining = _Joining(
        settings,
        view,
        tasks,
        directory,
        engine,
        records_held,
        delivery,
        caps,
        None if predictor is None else predictor.slots,
        held,
        cloud,
    )

    def connected(listener: "Listening") -> None:
        disk.start(listener)
        held.use(listener)
        joining.use(listener)

    edge = new_edge(
        engine,
        delivery=delivery,
        pushing=pushing,
        groups=groups,
        connected=connected,
        tier=None if is_volatile else disk,
        find_key=disk.lookups.find_key,
        cloud=cloud,
        peers=joining,
        upgrade=succession,
        predictor=predictor,
    )
    return Rooms(
        engine,
        edge,
        disk,
        cloud,
        predictor,
        clock,
        joining.new,
        joining.is_alone,
    )


class _Joining:
    """What the cluster needs of the other rooms, until it is made."""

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
        forecasts: "SlotForecasts | None",
        held: "HeldLog | None" = None,
        cloud: "CloudTier | None" = None,
    ) -> None:
        self._held = held
        self._cloud = cloud
        self._settings = settings
        self._view = view
        self._tasks = tasks
        self._directory = directory
        self._engine = engine
        self._records = records
        self._caps = caps
        self._secrets = cluster_secrets(settings)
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
        is_replica = held is not None and held.is_replica
        self._seeds: Final = directory.seeds(settings.seeds)
        self.is_alone: Final = not self._seeds and not is_replica and is_alone(directory.path)
        if not self.is_alone:
            # Nothing is served before it is known who leads.
            from sprawl._native import SlotTable

            nobody = SlotTable([view.node_id], [(None, 1, [0], 0)] * limits.SLOTS_COUNT, 1)
            engine.set_slots(nobody)
            view.show_cluster(view.alone(leads=False))

    def use(self, listener: "Listening") -> None:
        """The port whose requests others answer, and that answers for others."""
        self._listener = listener
        self._tasks.start("cluster.meter", self._meter.run(self._report))
        if self._settings.cluster_secret_file:
            self._tasks.start("cluster.secrets", self._renew_secrets())

    def new(self, sockets: Sequence[socket.socket]) -> Clustering:
        """The cluster, not started."""
        from sprawl.cluster.membership import Cluster, LocalNode
        from sprawl.security import KeyRing

        assert self._listener is not None, "the edge is there before the cluster"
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
            log=self._held,
            restart_with_log=self._begin_log,
            restart=self._tasks.start_again,
            cloud=self._cloud,
            now_ns=view.now_ns,
            certificates=self._certificates,
            is_insecure=settings.insecure,
        )
        return self._cluster

    def _report(self, rates: Rates) -> None:
        if self._cluster is not None:
            self._cluster.report(rates)

    def _begin_log(self, why: str) -> None:
        from sprawl.log.volatile import begin_volatile

        begin_volatile(self._directory.path)
        self._tasks.start_again(why)

    async def _renew_secrets(self) -> None:
        """Takes up other ones by itself: whoever replaces them may only reach the file."""
        told = ""
        while True:
            await asyncio.sleep(_SECRETS_LOOK_S)
            try:
                secrets = cluster_secrets(self._settings)
                told = ""
            except StartError as error:
                if error.detail != told:
                    _log.error("%s; the secrets from before stay", error.detail)
                told = error.detail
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
        """What the cloud tier needs of other nodes; None where there are none."""
        if self._cluster is None:
            if not self.is_alone:
                raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
            return None
        return self._cluster.tiering

    @property
    def missing_quorum(self) -> str | None:
        """Why this node refuses publishes for want of others; None while it does not."""
        return None if self._cluster is None else self._cluster.missing_quorum

    @property
    def obstacle(self) -> str:
        """Why this node has no cluster yet."""
        return "" if self._cluster is None else self._cluster.not_ready_reason

    async def topics(self) -> tuple[int, Sequence[str]]:
        """Those of the cluster; of this node while it has none."""
        if self._cluster is None:
            return listed_topics(self._engine)
        return await self._cluster.admin.topics()

    async def loads(self) -> Mapping[str, Load]:
        """What each member has to do."""
        if self._cluster is None:
            return {
                self._view.node_id: structs.replace(self._load(), slots=self._meter.rates.slots)
            }
        return await self._cluster.admin.loads()

    def _load(self) -> Load:
        stats, sample, rates = self._engine.stats(), self._view.system(), self._meter.rates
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
        )

    async def let_go(self) -> None:
        """Has memory of all other nodes let go of what it has now."""
        if self._cluster is not None:
            await self._cluster.admin.evict_peers()

    async def finish_upgrade(self) -> bool:
        """Has more than three holders keep three copies from now on."""
        return self._cluster is not None and await self._cluster.admin.finish_upgrade()

    def rebalance(self, *, is_dry: bool) -> Plan:
        """As the home: which slots would get another leader, or do."""
        if self._cluster is None:
            if not self.is_alone:
                raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
            return Plan("this node is alone")
        return self._cluster.admin.rebalance(is_dry=is_dry)

    async def remove(self, node_id: str, *, is_forced: bool = False) -> None:
        """Takes a member out for good."""
        await self._joined(node_id).admin.remove(node_id, is_forced=is_forced)

    async def drain(self, node_id: str) -> None:
        """Has others lead what a member leads."""
        await self._joined(node_id).admin.drain(node_id)

    def _joined(self, node_id: str) -> "Cluster":
        """The cluster, where a member may be another node."""
        if self._cluster is None:
            if not self.is_alone:
                raise Unavailable("this node has not joined a cluster yet", retry_after_s=1)
            if node_id == self._view.node_id:
                raise Conflict(f"{node_id} is the only member", code="last_replica")
            raise NotFound(f"{node_id} is not a member", code="member_not_found")
        return self._cluster


def _require_same_tier(directory: Directory, clock: Clock, *, has_disk: bool) -> None:
    """Refuses to start a member of a cluster with a disk tier that had none, or the other way: others count on its log."""
    if is_alone(directory.path):
        return
    from sprawl.log.volatile import has_volatile, was_replica

    if has_disk:
        is_other, had = was_replica(directory.path, clock), "without a disk tier"
    else:
        is_other = directory.identity.log_start > 0 and not has_volatile(directory.path)
        had = "with a disk tier"
    if is_other:
        node_id = directory.identity.node_id
        raise StartError(
            f"other nodes count on what this one has, and it had that {had}: start it so or, to change that, say "
            f"sprawlctl cluster remove {node_id}, and start it with an empty -diskStoragePath",
            code="cannot_join",
        )


def _predictor(
    settings: Settings,
    view: LiveView,
    tasks: Tasks,
    directory: Directory,
    engine: "Engine",
) -> "Predictor | None":
    """With a worker process of its own, which starts when it is needed."""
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
    from sprawl.log.cloud.remote import RemoteStore
    from sprawl.log.cloud.tier import CloudTier
    from sprawl.log.tiering_source import TieringSource

    assert disk.catalogue is not None, "the disk tier knows of the cloud"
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
        positions=Replicas(engine).stands,
        peers=others,
        # One that may join a cluster gives up the bucket of its own for that of the cluster.
        may_claim=lambda: not may_join or engine.head_lsn() > 0,
    )
    disk.use_cloud(cloud.reads.read, cloud.make_room)
    return cloud
