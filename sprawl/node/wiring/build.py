"""Build all components in dependency order, ending with the HTTP server that uses them."""

from contextlib import ExitStack
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Final

from sprawl.node.authentication import Authentication, track_authentication
from sprawl.node.components import Components
from sprawl.node.data.directory import Directory
from sprawl.node.network.peer_credentials import PeerCredentials
from sprawl.node.network.tls import load_certificate
from sprawl.node.node_clock import NodeClock
from sprawl.node.platform import HOST, Platform
from sprawl.node.tasks import Tasks
from sprawl.node.view import LiveView
from sprawl.node.wiring.cloud import build_cloud_tier
from sprawl.node.wiring.context import NodeContext
from sprawl.node.wiring.delivery import build_delivery
from sprawl.node.wiring.lazy_cluster import LazyCluster
from sprawl.node.wiring.load_reporter import LoadReporter
from sprawl.node.wiring.predictor import build_predictor
from sprawl.node.wiring.storage import open_storage
from sprawl.settings import Settings
from sprawl.settings.exposure import allowed_hosts, host_only_reason
from sprawl.system.descriptors import connection_budget

if TYPE_CHECKING:
    from sprawl._hot.listener import Listener as Listening
    from sprawl.cloud.tier import CloudTier
    from sprawl.log.full_compaction import FullCompaction
    from sprawl.log.tier import DiskTier
    from sprawl.node.store_check import StoreCheck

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
    store_check: StoreCheck | None = None,
    platform: Platform = HOST,
) -> Components:
    """Build the production components, loading the extensions and recovering the log.

    ``store_check`` supplies the worker process if the cloud tier is enabled. Raises StartError or
    LogDamaged if the stored data is unusable. After a failure, the log is closed.
    """
    context = NodeContext(settings, view, tasks, directory, platform)
    with ExitStack() as on_failure:
        components = _wire_components(context, store_check, on_failure)
        on_failure.pop_all()
    return components


def _wire_components(
    context: NodeContext, store_check: StoreCheck | None, on_failure: ExitStack
) -> Components:
    from sprawl._hot.listener import Listener
    from sprawl._hot.timing import NodeTime
    from sprawl.broker.local_broker import LocalBroker
    from sprawl.broker.tiers import Tiers
    from sprawl.cluster.reads.partitions import Partitions
    from sprawl.edge.access.client_addresses import ClientAddresses
    from sprawl.edge.server import EdgeServer
    from sprawl.log.blocking_transactions import blocking_memory_tier
    from sprawl.node.wiring.clock import ClusterClocks
    from sprawl.node.wiring.limit_usage import register_limits, register_read_limits
    from sprawl.security.connection_limits import ConnectionCaps

    settings, view, tasks = context.settings, context.view, context.tasks
    caps = ConnectionCaps(
        connection_budget(settings.connections_max).clients, settings.connections_per_address_max
    )
    time = NodeTime()
    clock = NodeClock(time, view.clock, tasks)
    view.follow(clock)
    authentication = authenticator = None
    if settings.auth_file:
        authentication = Authentication(
            settings, context.directory, view.clock, lambda: cluster.ticket_keys
        )
        authenticator = authentication.authenticator
    certificate = load_certificate(settings, view.clock)

    storage = open_storage(context, time, clock, on_failure)
    engine, disk = storage.engine, storage.disk
    track_authentication(settings, context.directory, {} if disk is None else disk.subscriptions)
    cloud = None
    if store_check is not None and disk is not None:
        worker = store_check.take_worker(tasks)
        cloud = build_cloud_tier(
            context,
            worker,
            engine,
            disk,
            lambda: cluster.tiering_rpc,
            has_quorum=lambda: cluster.missing_quorum is None,
        )
    partitions = Partitions(engine, view.node_id, None if disk is None else disk.reader.page)
    delivery = build_delivery(context, storage)
    replica_storage = None
    if disk is not None and delivery.ownership is not None:
        from sprawl.node.wiring.replica_storage import ReplicaStorage

        replica_storage = ReplicaStorage(
            engine,
            disk,
            delivery.ownership,
            cloud=cloud,
            snapshot_bytes_per_second=settings.snapshot_rate,
            is_volatile=not settings.has_disk,
        )
        directory = context.directory
        replica_storage.backups.leader.levels = lambda: (
            directory.feature_level,
            directory.created_level,
        )
    predictor = build_predictor(context, storage, cloud)
    credentials = PeerCredentials(settings)
    forecasts = None if predictor is None else predictor.slots
    reporter = LoadReporter(
        context,
        engine,
        delivery,
        clock=clock,
        caps=caps,
        authenticator=authenticator,
        server_certificate=certificate,
        peer_certificates=credentials.certificates,
        forecasts=forecasts,
        storage=replica_storage,
        cloud=cloud,
    )
    cluster: LazyCluster = LazyCluster(
        context,
        engine,
        delivery,
        clock=clock,
        credentials=credentials,
        reporter=reporter,
        forecasts=forecasts,
        storage=replica_storage,
        cloud=cloud,
        partitions=partitions,
    )
    if disk is not None and settings.has_disk and not disk.replica.is_replica:
        # A replica gets a discarded commit from its peers again.
        reporter.has_discarded_commit = disk.store.has_discarded_commit

    def connected(listener: Listening) -> None:
        if disk is not None and replica_storage is not None:
            disk.start(listener)
            replica_storage.use(listener)
        if cloud is not None:
            cloud.throttle.use(listener)
        register_read_limits(broker, listener)
        cluster.use(listener, broker.operations)

    find_key = None if disk is None else disk.lookups.find_key
    find_checkpointed_key = None if disk is None else disk.lookups.find_checkpointed_key
    blocking = (
        partial(blocking_memory_tier, engine, view.now_ns)
        if disk is None
        else disk.maintenance.blocking_transactions
    )
    backups = replica_storage.backups if replica_storage and settings.has_disk else None
    broker = LocalBroker(
        engine,
        view,
        delivery,
        spawn=tasks.start,
        tiers=Tiers(
            disk if settings.has_disk else None,
            cloud,
            find_key,
            backups,
            blocking,
            find_checkpointed_key,
            partial(_new_compaction, disk, cloud) if disk and settings.has_disk else None,
            None if cloud is None else cloud.reclaimer.request_full_pass,
            None if disk is None or cloud is None else disk.lookups.key_index_coverage,
            bucket_warnings=None if cloud is None else partial(_bucket_warnings, cloud),
            lookups=None if disk is None else disk.lookups,
        ),
        peers=cluster,
        partitions=partitions,
        predictor=predictor,
        authenticator=authenticator,
    )
    if disk is not None:
        disk.reader.use_time_index(broker.storage.timestamps.resolve_start)
        broker.storage.interests.excess.use_disk(disk.lookups)
    register_limits(broker, engine, disk, caps, settings)
    reporter.limits = broker.monitoring.limits
    reporter.invalid_subscription = broker.delivery.table.invalid.first_name
    reporter.describe_kept_jobs = broker.storage.interests.blocked.describe
    reporter.capacity = None if predictor is None else predictor.capacity
    clock.peers = ClusterClocks(view, cluster)
    clock.on_step += (
        broker.delivery.follow_clock,
        broker.admin.schedule_publisher.follow_clock,
    )
    edge = EdgeServer(
        broker,
        spawn=tasks.start,
        new_listener=partial(Listener, time=time),
        caps=caps,
        connected=connected,
        certificate=certificate,
        cors_origins=settings.cors_origins,
        client_addresses=ClientAddresses(
            settings.trusted_proxies,
            tcp_proxies=settings.tcp_proxies,
            trusts_gateway=settings.trust_gateway,
        ),
        host_only_reason=host_only_reason(settings),
        allowed_hosts=allowed_hosts(settings),
    )
    return Components(
        engine,
        edge,
        disk,
        cloud,
        predictor,
        clock,
        cluster.create_service,
        cluster.is_alone,
        authentication,
        cluster.suspend_if_new,
    )


async def _bucket_warnings(cloud: CloudTier) -> list[str]:
    from sprawl.cloud.cleanup.versioning import versioning_warnings

    return await versioning_warnings(cloud.recorder.prefix)


def _new_compaction(disk: DiskTier, cloud: CloudTier | None) -> FullCompaction:
    from sprawl.log.full_compaction import FullCompaction

    return FullCompaction(disk, None if cloud is None else cloud.release_windows)
