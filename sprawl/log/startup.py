"""Open the log of a data directory, recover the engine from it and build the disk tier."""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol, TypeVar

from sprawl._native import SlotSnapshots
from sprawl.clock import Clock
from sprawl.errors import LogDamaged, SprawlError, StartError
from sprawl.log.catalogue.segments import (
    BINDING_STATE,
    CLUSTER_STATE,
    COLD_STATE,
    HISTORY_STATE,
    Catalogue,
    cloud_is_off,
)
from sprawl.log.index.checkpoint import (
    stale_progress,
)
from sprawl.log.index.lost_entries import skipping_lost_offsets
from sprawl.log.index.node_time import load_time, time_state
from sprawl.log.index.snapshot_base import (
    reserve_sequences,
    restore_skipped_offsets,
    restore_slot_ends,
)
from sprawl.log.index.verification import PRUNED_STATE
from sprawl.log.index.windows import Windows
from sprawl.log.pruning import Pruning
from sprawl.log.recovery.scan import (
    FORGOTTEN_STATE,
    LOST_REPLICA,
    REPAIRABLE,
    REPAIRING_STATE,
    SHARED_REPLICA,
    UNVERIFIED_STATE,
    UnindexedCorruption,
    find_log,
    restore,
    restore_dedup,
)
from sprawl.log.recovery.scan import Engine as RecoveryEngine
from sprawl.log.recovery.scan import Found as FoundLog
from sprawl.log.recovery.staged_log import (
    delete_quarantined_log,
    has_quarantined_log,
    install_copy,
    keep_quarantined_log,
    quarantine_log,
)
from sprawl.log.store.boot_records import Starts
from sprawl.log.store.journal import Journal
from sprawl.log.store.log_store import REPLICA_STATE, LogBytes, LogStore
from sprawl.log.store.write_ahead import WriteAhead, open_journal
from sprawl.log.tier import DiskTier, Engine
from sprawl.model import start_of

_log: Final = logging.getLogger("sprawl.log")


class RecoverableEngine(Engine, RecoveryEngine, Protocol):
    """An engine that can be recovered from a stored log and then drive a disk tier."""

    @property
    def snapshots(self) -> SlotSnapshots:
        """The engine's slot snapshot operations."""


EngineT = TypeVar("EngineT", bound=RecoverableEngine)


def open_tier(
    directory: Path,
    new_engine: Callable[[int], EngineT],
    starts: Starts,
    *,
    disk_bytes_max: int,
    memory_bytes_max: int,
    memory_age_s: float,
    cloud_age_s: float | None,
    clock: Clock,
    begin_time: Callable[[int], int],
    now_ns: Callable[[], int],
    failed: Callable[[SprawlError], None],
    new_pruning: Callable[[DiskTier, EngineT], Pruning],
    replay: Callable[[EngineT, bytes, int, bool], None] | None = None,
    is_volatile: bool = False,
    is_lost: bool = False,
) -> tuple[EngineT, DiskTier]:
    """Open the log in ``directory`` and return the recovered engine and its disk tier.

    ``new_engine`` creates an engine that appends at the given position. ``begin_time`` receives the
    latest node time in the log (0 if none) and returns the starting node time. ``cloud_age_s`` is
    None without a cloud tier. On a replica, ``replay`` receives the engine, the unsealed tail, the
    starting time, and whether the log is known to be complete.

    With ``is_volatile`` the log is never synced. ``is_lost`` means that it is empty but may have
    counted towards a quorum.

    Raises StartError if the log cannot be opened or is stale, and LogDamaged if it is unrecoverably
    corrupt. Nothing has been deleted in either case.
    """
    install_copy(directory)
    store, journal, found = _open_log(
        directory, starts, disk_bytes_max, clock, is_volatile=is_volatile
    )
    try:
        if is_lost:
            store.state_put({REPLICA_STATE: b"1", FORGOTTEN_STATE: b"1"})
        newest_ns, downtime = load_time(store, found.windows)
        catalogue = None if cloud_age_s is None else Catalogue(store)
        if catalogue is None and next(store.state_iter(COLD_STATE), None) is not None:
            raise cloud_is_off(store.path)
        _require_cluster_cloud_tier(store, has_cloud=catalogue is not None)
        engine = new_engine(found.end_lsn)
        # The journal records this boot before the store does, so a journal that lags is stale.
        journal.begin(starts.number)
        subscriptions = restore(engine, store, found, starts.number, catalogue)
        began_ns = begin_time(newest_ns)
        if newest_ns:
            downtime.append((newest_ns, began_ns))
        for interval in downtime:
            engine.add_downtime(*interval)
        restore_dedup(engine, store, found.windows, began_ns)
        # Save before any append, or a crash would make this downtime count towards retention.
        store.state_put(time_state(began_ns, engine.downtime()))
        snapshots = engine.snapshots
        restore_slot_ends(snapshots, store)
        if store.state_get(REPLICA_STATE) is not None:
            assert replay is not None, "a replica log requires a replay function"
            data = _log_bytes(store, found.end_lsn, found.open_lsn)
            # A volatile log acknowledges after writing, and writes survive a process crash.
            if not (found.was_clean or is_volatile):
                store.state_put({UNVERIFIED_STATE: b"1"})
            doubts = (store.state_get(state) for state in (FORGOTTEN_STATE, UNVERIFIED_STATE))
            with skipping_lost_offsets(snapshots, store, data):
                replay(engine, data, began_ns, not any(doubts))
        else:
            reserve_sequences(snapshots, store, subscriptions)
        restore_skipped_offsets(snapshots, store)
        # Purge deleted topics after everything that refers to them is loaded, and before serving.
        while engine.sweep(began_ns):
            pass
        # Withdraw a bucket offer that no replica accepted, because the cloud tier may now be off.
        is_alone = store.state_get(REPLICA_STATE) is None
        # On a replica, an unknown topic may simply not have been replicated yet.
        stale = stale_progress(subscriptions, engine.is_known) if is_alone else {}
        offered = [CLUSTER_STATE] if is_alone else []
        store.put_commit((), state_deletes=[*stale.values(), *offered])
    except LogDamaged as error:
        _quarantine(directory, store, starts, clock, error)
        return open_tier(
            directory,
            new_engine,
            starts,
            disk_bytes_max=disk_bytes_max,
            memory_bytes_max=memory_bytes_max,
            memory_age_s=memory_age_s,
            cloud_age_s=cloud_age_s,
            clock=clock,
            begin_time=begin_time,
            now_ns=now_ns,
            failed=failed,
            new_pruning=new_pruning,
            replay=replay,
            is_volatile=is_volatile,
        )
    except BaseException:
        store.close()
        raise
    windows = Windows(store)
    for window in found.windows:
        windows.append(window)
    tier = DiskTier(
        store,
        WriteAhead(store, journal),
        windows,
        engine,
        start=starts.number,
        clock=clock,
        now_ns=now_ns,
        disk_bytes_max=disk_bytes_max,
        memory_bytes_max=memory_bytes_max,
        memory_age_s=memory_age_s,
        seal_age_s=seal_age_s(memory_age_s, cloud_age_s),
        failed=failed,
        new_pruning=lambda tier: new_pruning(tier, engine),
        subscriptions={key: subscriptions[key] for key in subscriptions.keys() - stale},
        lost=found.lost,
        catalogue=catalogue,
    )
    return engine, tier


def _open_log(
    directory: Path, starts: Starts, disk_bytes_max: int, clock: Clock, *, is_volatile: bool
) -> tuple[LogStore, Journal, FoundLog]:
    """Open the store and journal, and scan the log.

    If the log is corrupt and other nodes have all its data, an empty log stands in for it until it
    is repaired. Otherwise corruption raises LogDamaged.
    """
    store = LogStore(
        directory,
        disk_bytes_max=disk_bytes_max,
        is_new=starts.with_log == 0,
        clock=clock,
        is_volatile=is_volatile,
    )
    try:
        journal = open_journal(store, starts)
        found = find_log(store, starts)
    except LogDamaged as error:
        _quarantine(directory, store, starts, clock, error)
    except BaseException:
        store.close()
        raise
    else:
        if store.state_get(REPLICA_STATE) != LOST_REPLICA:
            _dispose_of_quarantined_log(directory, store, starts)
        return store, journal, found
    return _open_log(directory, starts, disk_bytes_max, clock, is_volatile=is_volatile)


def _quarantine(
    directory: Path, store: LogStore, starts: Starts, clock: Clock, error: LogDamaged
) -> None:
    """Close a corrupt log and replace it with an empty one. Raise ``error`` if it has no peers."""
    with store:
        replica = store.state_get(REPLICA_STATE)
        if replica not in {LOST_REPLICA, SHARED_REPLICA}:
            raise error
        # The replacement keeps the bucket identity.
        names = (CLUSTER_STATE, HISTORY_STATE, BINDING_STATE)
        kept = {name: value for name in names if (value := store.state_get(name)) is not None}
    _log.error("%s: this node will repair its log from other replicas", error.detail)
    # An earlier quarantined log stays, and lacks what this one has acknowledged since.
    if not has_quarantined_log(directory):
        kept[REPAIRING_STATE] = REPAIRABLE if isinstance(error, UnindexedCorruption) else b"other"
    quarantine_log(directory, starts.with_log, clock, kept)


def _dispose_of_quarantined_log(directory: Path, store: LogStore, starts: Starts) -> None:
    """Delete the quarantined corrupt log once a snapshot has replaced it.

    If the snapshot lacks batches that its sender had pruned, keep the old log: it may hold the last
    copy of some messages.
    """
    if not has_quarantined_log(directory):
        return
    if next(store.state_iter(PRUNED_STATE), None) is None:
        delete_quarantined_log(directory)
        return
    _log.warning(
        "The damaged log is in %s: remove it once /v1/tiers shows lacking_slots 0 and no damage",
        keep_quarantined_log(directory, start_of(starts.number)),
    )


def _require_cluster_cloud_tier(store: LogStore, *, has_cloud: bool) -> None:
    """Raise StartError if the cluster uses a cloud tier and this replica has it turned off."""
    if has_cloud or store.state_get(REPLICA_STATE) in {None, LOST_REPLICA}:
        return
    if not any(map(store.state_get, (CLUSTER_STATE, BINDING_STATE))):
        return
    raise StartError(
        f"the other replicas of the log in {store.path} use a cloud tier, which is off here: "
        "set SPRAWL_STORAGE_CLOUD_ENABLED=true with its endpoint and keys",
        location="SPRAWL_STORAGE_CLOUD_ENABLED",
    )


def _log_bytes(store: LogStore, lsn: int, end_lsn: int) -> bytes:
    """Read a log range that is known to fit in memory. Raises LogDamaged."""
    parts = []
    for part in store.iter_log(lsn, end_lsn):
        if not isinstance(part, LogBytes):
            raise LogDamaged(f"log positions {part.lsn} to {part.end_lsn} cannot be read")
        parts.append(part.data)
    return b"".join(parts)


def seal_age_s(memory_age_s: float, cloud_age_s: float | None) -> float:
    """Return the sealing interval: half of the shortest tier age limit, and at least a second."""
    ages = [memory_age_s] if cloud_age_s is None else [memory_age_s, cloud_age_s]
    return max(min(ages) / 2, 1.0)
