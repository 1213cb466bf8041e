"""Build the engine and recover the local log."""

import math
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING

from msgspec import Struct

from sprawl import limits
from sprawl.cluster.alone import is_alone
from sprawl.node.data.file_system import is_in_memory
from sprawl.node.node_clock import NodeClock
from sprawl.node.wiring.context import NodeContext

if TYPE_CHECKING:
    from sprawl._hot.timing import NodeTime
    from sprawl._native import Engine
    from sprawl.log.tier import DiskTier


class Storage(Struct, frozen=True):
    """The engine and its log. ``disk`` is None on a standalone node without a disk tier."""

    engine: Engine
    disk: DiskTier | None = None
    was_clean_shutdown: bool = False


def open_storage(
    context: NodeContext, time: NodeTime, clock: NodeClock, on_failure: ExitStack
) -> Storage:
    """Create the engine, recover the log into it, and connect the node clock to both.

    Unwinding ``on_failure`` closes the log.
    """
    from sprawl._native import Engine
    from sprawl.log.store.volatile import has_volatile

    settings, view, directory = context.settings, context.view, context.directory

    def new_engine(*, disk_lsn: int | None = None, is_volatile: bool = False) -> Engine:
        engine = Engine(
            memory_bytes_max=settings.memory_max_size,
            chunk_bytes=limits.CHUNK_BYTES,
            dedup_keys_max=_dedup_keys_max(context.platform.memory_bytes(), settings.processes),
            topics_max=settings.topics_max,
            seed=int.from_bytes(os.urandom(8)),
            node_id=view.node_id,
            auto_create=settings.auto_create_topics,
            publish_rate_per_address=settings.publish_rate_per_address,
            publish_rate_per_topic=settings.publish_rate_per_topic,
            disk_lsn=disk_lsn,
            is_volatile=is_volatile,
            is_in_memory=is_in_memory(settings),
        )
        # Recovery must already follow the level. A cluster later replaces it with its own.
        engine.replicas.common_feature_level = directory.feature_level
        engine.holds.set_since(directory.backfill_before_ns)
        return engine

    is_new = not has_volatile(directory.path) and is_alone(directory.path)
    if not settings.has_disk and is_new and not (context.seeds or settings.process_group):
        # A memory-only node needs no replication log until its first peer joins.
        storage = _memory_only(new_engine(), clock)
    else:
        storage = _open_log(context, new_engine, time, clock, on_failure)
    storage.engine.topics.set_defaults(
        math.ceil(settings.default_retention_age_s), settings.default_retention_bytes
    )
    clock.has_ttls = storage.engine.retention.has_ttls
    clock.take_expired_in_downtime = storage.engine.retention.take_expired_in_downtime
    clock.report_lead_to(storage.engine.clock.set_lead)
    return storage


def _dedup_keys_max(memory_bytes: int, processes: int) -> int:
    """Return how many idempotency keys that are not indexed on disk fit in their memory budget."""
    return memory_bytes * limits.DEDUP_MEMORY_PERCENT // (100 * processes * limits.DEDUP_KEY_BYTES)


def _memory_only(engine: Engine, clock: NodeClock) -> Storage:
    async def add_downtime(start_ns: int, end_ns: int) -> None:
        engine.clock.add_downtime(start_ns, end_ns)

    clock.use_log(add_downtime, engine.clock.downtime, engine.clock.newest_ns)
    return Storage(engine)


def _open_log(
    context: NodeContext,
    new_engine: Callable[..., Engine],
    time: NodeTime,
    clock: NodeClock,
    on_failure: ExitStack,
) -> Storage:
    from sprawl._native import SlotTable
    from sprawl.log.recovery.restore import RecoveryHooks
    from sprawl.log.startup import open_tier
    from sprawl.log.store.boot_records import BootHistory, LogLocation
    from sprawl.log.store.volatile import find_volatile, record_volatile_start
    from sprawl.log.tier import TierLimits
    from sprawl.node.wiring.replica_storage import replay
    from sprawl.upgrade.lmdb_log.importer import import_logs
    from sprawl.upgrade.pruning.pruned_log import PrunedLog

    settings, view, directory = context.settings, context.view, context.directory
    is_volatile = not settings.has_disk
    identity = directory.identity
    number = identity.boot_counter
    if is_volatile:
        location = find_volatile(
            directory.path,
            number,
            was_clean=directory.was_clean,
            had_peers=not is_alone(directory.path),
        )
    else:
        was_clean = directory.was_clean and identity.log_start == number - 1
        starts = BootHistory(number, identity.log_start, was_clean)
        location = LogLocation(directory.path, starts)

    def new_disk_engine(end_lsn: int) -> Engine:
        engine = new_engine(disk_lsn=end_lsn, is_volatile=is_volatile)
        if view.first_epoch > 1:
            engine.set_slots(SlotTable.single(view.node_id, view.first_epoch))
        return engine

    has_peers = bool(context.seeds) or not is_alone(directory.path)
    import_logs(location, view.clock)
    disk = open_tier(
        location,
        TierLimits(
            memory_bytes_max=settings.memory_max_size,
            memory_age_s=settings.memory_to_disk_age,
            disk_bytes_max=settings.memory_max_size if is_volatile else settings.disk_max_size,
            cloud_age_s=settings.disk_to_cloud_age if settings.has_cloud else None,
        ),
        RecoveryHooks(
            new_engine=new_disk_engine,
            restore_clock_lag=clock.restore_lag,
            begin_time=partial(clock.begin, has_peers=has_peers),
            replay=replay,
        ),
        clock=view.clock,
        now_ns=time.now_ns,
        on_failed=context.tasks.fail,
        new_pruning=PrunedLog,
    )
    # The store's thread waits in native code, and can crash an interpreter that is exiting.
    on_failure.callback(disk.store.close)
    engine = disk.engine
    if is_volatile:
        record_volatile_start(location.path, number)
    clock.use_log(
        disk.checkpointer.add_downtime,
        engine.clock.downtime,
        engine.clock.newest_ns,
        lambda: disk.copied_downtime_end_ns,
    )
    clock.save_lag = disk.checkpointer.save_clock_lag
    return Storage(engine, disk, location.boots.was_clean)
