"""Open the log of a data directory and return its disk tier. ``recovery`` has the steps."""

from collections.abc import Callable
from functools import partial

from sprawl._native import Engine
from sprawl.errors import LogDamaged, SprawlError
from sprawl.log.index.windows import IndexCorrupted
from sprawl.log.pruning import Pruning
from sprawl.log.recovery.quarantine import quarantine_corrupt_log
from sprawl.log.recovery.restore import RecoveryHooks, recover_log
from sprawl.log.recovery.staged_log import install_copy
from sprawl.log.store.boot_records import LogLocation
from sprawl.log.store.log_store import LogStore
from sprawl.log.tier import DiskTier, TierLimits
from sprawl.system.clock import Clock


def open_tier(
    location: LogLocation,
    limits: TierLimits,
    hooks: RecoveryHooks,
    *,
    clock: Clock,
    now_ns: Callable[[], int],
    on_failed: Callable[[SprawlError], None],
    new_pruning: Callable[[DiskTier, Engine], Pruning],
) -> DiskTier:
    """Recover the log at ``location`` into a new engine, and return the tier that holds both.

    If the log is corrupt and other nodes have all its data, an empty log stands in for it until it
    is repaired. ``on_failed`` must stop the node.

    Raises StartError if the log cannot be opened or is stale, and LogDamaged if it is unrecoverably
    corrupt. The stored log is unchanged in both cases.
    """
    install_copy(location.path)
    has_cloud = limits.cloud_age_s is not None
    open_store = partial(
        LogStore,
        location.path,
        disk_bytes_max=limits.disk_bytes_max,
        is_new=location.boots.last_log_boot == 0,
        clock=clock,
        is_volatile=location.is_volatile,
    )
    uses_summaries = not has_cloud
    while True:
        store = open_store()
        try:
            recovered = recover_log(
                store, location, hooks, has_cloud=has_cloud, uses_summaries=uses_summaries
            )
        except LogDamaged as error:
            store.close()
            if uses_summaries and isinstance(error, IndexCorrupted):
                # The next attempt verifies all indexes, and rebuilds this one.
                uses_summaries = False
                continue
            quarantine_corrupt_log(open_store(), location.boots, clock, error)
        except BaseException:
            store.close()
            raise
        else:
            return DiskTier(
                recovered,
                limits,
                clock=clock,
                now_ns=now_ns,
                on_failed=on_failed,
                new_pruning=new_pruning,
            )
