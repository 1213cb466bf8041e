"""Load a stored log into a new engine: topics, offsets, sequences, deduplication and time."""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Final

from msgspec import Struct

from sprawl._native import Engine, TtlIndex
from sprawl.errors import LogDamaged, StartError
from sprawl.log.catalogue.bucket_identity import (
    BINDING_STATE,
    CLUSTER_STATE,
    HISTORY_STATE,
    SEGMENT_STATES,
    cloud_is_off,
    new_history,
)
from sprawl.log.catalogue.conversion import convert_manifest_states
from sprawl.log.catalogue.engine_totals import load_cloud_totals
from sprawl.log.catalogue.manifest_records import (
    Record,
    SlotSequence,
    manifest_records,
    window_ends,
)
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.job_ids import restore_job_ids
from sprawl.log.checkpoint.key_sources import KeySources
from sprawl.log.checkpoint.kinds import DISK_ONLY_KINDS
from sprawl.log.checkpoint.node_time import load_lag, load_time, time_state
from sprawl.log.checkpoint.offset_skips import apply_pending_skip
from sprawl.log.checkpoint.records import (
    cleaned_state,
    dedup_state_names,
    dedup_state_of,
    last_deleted_sequence,
    load_subscriptions,
    restore_metadata,
    restore_offsets_and_sequences,
    restore_topics,
    stale_progress,
    subscription_changes,
    subscription_records,
    subscriptions_end,
)
from sprawl.log.checkpoint.slot_ends import (
    reserve_sequences,
    restore_skipped_offsets,
    restore_slot_ends,
)
from sprawl.log.checkpoint.transactions import (
    TRANSACTION_STATE,
    restore_transactions,
    states_over_losses,
)
from sprawl.log.index.floors import dead_bytes_key, dead_slots, load_floors
from sprawl.log.index.window_list import WindowGroup
from sprawl.log.index.windows import Window, newest_sequences_in, verify_sections
from sprawl.log.recovery.discarded_transactions import log_discarded
from sprawl.log.recovery.loss_offsets import offsets_after_losses
from sprawl.log.recovery.lost_entries import (
    corruption_state,
    encode_position_counts,
    skipping_lost_offsets,
)
from sprawl.log.recovery.quarantine import dispose_of_quarantined_log
from sprawl.log.recovery.replica_status import LOST_LOG_STATE, LOST_REPLICA, UNVERIFIED_STATE
from sprawl.log.recovery.scan import UNCLEAN_STATE, ScannedLog, scan_log
from sprawl.log.recovery.summarized import SummarizedRange, load_summaries
from sprawl.log.recovery.tail import recovering
from sprawl.log.store.boot_records import LogLocation, boot_state
from sprawl.log.store.index_store import DEDUP_SECTIONS, IndexStore, Section, section_values
from sprawl.log.store.journal import Journal
from sprawl.log.store.log_store import REPLICA_STATE, LogStore, format_state
from sprawl.log.store.payloads import Corruption, LogBytes, PayloadStore
from sprawl.log.store.state_store import StateStore, decode_counter

RESTORED_STATE: Final = b"restored"
"""State: creation time of the newest topic that was restored from a bucket."""


class RecoveryHooks(Struct, frozen=True, kw_only=True):
    """The steps of recovery that the node supplies.

    Attributes:
        new_engine: Creates an engine that appends at the given position.
        restore_clock_lag: Receives how far node time was behind the wall clock.
        begin_time: Maps the latest node time in the log (0 if none) to the starting node time.
        replay: Loads a replica's unsealed tail. It receives the engine, the tail, the starting
            time, and whether the log is known to be complete.
    """

    new_engine: Callable[[int], Engine]
    restore_clock_lag: Callable[[int], None] = lambda _: None
    begin_time: Callable[[int], int]
    replay: Callable[[Engine, bytes, int, bool], None]


class RecoveredLog(Struct, frozen=True, kw_only=True):
    """An open log and the engine that was restored from it.

    ``subscriptions`` holds the records of ``$sys.subscriptions`` by key, and ``corrupt`` the ranges
    that this recovery found. ``catalogue`` is None without a cloud tier.
    """

    store: LogStore
    journal: Journal
    engine: Engine
    boot_number: int
    windows: Sequence[Window]
    groups: Sequence[WindowGroup]
    key_sources: KeySources
    catalogue: Catalogue | None
    subscriptions: dict[bytes, bytes]
    corrupt: Sequence[Corruption]


def recover_log(
    store: LogStore,
    location: LogLocation,
    hooks: RecoveryHooks,
    *,
    has_cloud: bool,
    uses_summaries: bool = False,
) -> RecoveredLog:
    """Replay the journal, verify the log and load it into a new engine.

    Raises StartError if the log is stale or needs a cloud tier, and LogDamaged if it is corrupt.
    The stored log is unchanged in both cases, and ``store`` must be closed. With ``uses_summaries``,
    it also raises IndexCorrupted for an index that it needs but has not verified.
    """
    boot_number = location.boots.number
    prepare = partial(_prepare_catalogue, store, has_cloud=has_cloud)
    with recovering(store, location.boots, prepare) as journal:
        recovered = _load_log(
            store, journal, location, hooks, has_cloud=has_cloud, uses_summaries=uses_summaries
        )
    # The journal records this boot before the store does, so a journal that lags is stale.
    journal.begin(boot_number)
    store.state.put(boot_state(boot_number))
    dispose_of_quarantined_log(store, boot_number)
    return recovered


def _prepare_catalogue(store: LogStore, *, has_cloud: bool) -> None:
    """Finish the changes to the catalogue that can be too large for one transaction."""
    catalogue = Catalogue(store)
    while catalogue.has_dropped_slots():
        catalogue.remove_dropped_slots()
    if has_cloud:
        convert_manifest_states(store, catalogue)


def _load_log(
    store: LogStore,
    journal: Journal,
    location: LogLocation,
    hooks: RecoveryHooks,
    *,
    has_cloud: bool,
    uses_summaries: bool,
) -> RecoveredLog:
    summaries = load_summaries(store.state, discard=not uses_summaries)
    found = scan_log(store, location.boots, summaries)
    if location.is_lost:
        store.state.put({REPLICA_STATE: b"1", LOST_LOG_STATE: b"1"})
    newest_ns, downtime = load_time(store.state, found.windows)
    if not has_cloud:
        _require_no_cloud_data(store)
    catalogue = Catalogue(store) if has_cloud else None
    engine = hooks.new_engine(found.end_lsn)
    subscriptions = _restore_windows(engine, store, found, catalogue)

    hooks.restore_clock_lag(load_lag(store.state))
    began_ns = hooks.begin_time(newest_ns)
    if newest_ns:
        downtime.append((newest_ns, began_ns))
    for interval in downtime:
        engine.clock.add_downtime(*interval)
    key_sources = _restore_dedup(engine, store, found, began_ns)
    # Save before any append, or a crash would make this downtime count towards retention.
    store.state.put(time_state(began_ns, engine.clock.downtime()))

    snapshots, is_replica = engine.snapshots, store.state.get(REPLICA_STATE) is not None
    restore_slot_ends(snapshots, store.state)
    if is_replica:
        tail = _read_tail(store.payloads, found)
        # A volatile log acknowledges after writing, and writes survive a process crash.
        if not (found.was_clean or location.is_volatile):
            store.state.put({UNVERIFIED_STATE: b"1"})
        is_complete = not any(map(store.state.get, (LOST_LOG_STATE, UNVERIFIED_STATE)))
        with skipping_lost_offsets(snapshots, store.state, tail):
            hooks.replay(engine, tail, began_ns, is_complete)
    else:
        reserve_sequences(snapshots, store.state, subscriptions)
    restore_skipped_offsets(snapshots, store.state)
    apply_pending_skip(engine, store)

    # Purge deleted topics after everything that refers to them is loaded, and before serving.
    while engine.sweep(began_ns):
        pass
    # On a replica, an unknown topic may simply not have been replicated yet.
    stale = {} if is_replica else stale_progress(subscriptions, engine.topics.is_known)
    # Withdraw a bucket offer that no replica accepted, because the cloud tier may now be off.
    offered = [] if is_replica else [CLUSTER_STATE]
    store.state.put({}, [*stale.values(), *offered])
    return RecoveredLog(
        store=store,
        journal=journal,
        engine=engine,
        boot_number=location.boots.number,
        windows=found.windows,
        groups=list(summaries.groups(found.windows, found.built)),
        key_sources=key_sources,
        catalogue=catalogue,
        subscriptions={key: subscriptions[key] for key in subscriptions.keys() - stale},
        corrupt=found.corrupt,
    )


def _require_no_cloud_data(store: LogStore) -> None:
    """Raise StartError if this log or its other replicas use a cloud tier."""
    if any(next(store.state.items(prefix), None) for prefix in SEGMENT_STATES):
        raise cloud_is_off(store.path)
    if store.state.get(REPLICA_STATE) in {None, LOST_REPLICA}:
        return
    if any(map(store.state.get, (CLUSTER_STATE, BINDING_STATE))):
        raise StartError(
            f"the other replicas of the log in {store.path} use a cloud tier, which is off here: "
            "set SPRAWL_STORAGE_CLOUD_ENABLED=true with its endpoint and keys",
            location="SPRAWL_STORAGE_CLOUD_ENABLED",
        )


def _read_tail(store: PayloadStore, found: ScannedLog) -> bytes:
    """Read a replica's unsealed tail, which fits in memory. Raises LogDamaged."""
    parts = []
    for part in store.iter_range(found.end_lsn, found.tail_end_lsn):
        if not isinstance(part, LogBytes):
            raise LogDamaged(f"log positions {part.lsn} to {part.end_lsn} cannot be read")
        parts.append(part.data)
    return b"".join(parts)


def _restore_windows(
    engine: Engine,
    store: LogStore,
    found: ScannedLog,
    catalogue: Catalogue | None,
) -> dict[bytes, bytes]:
    """Load the stored log into the engine, then persist the results of the scan ``found``.

    Return the ``$sys.subscriptions`` records by key. Raises
    LogDamaged if a topic has messages but its config record is corrupt.
    """
    restore_topics(engine, store.state)
    subscriptions = load_subscriptions(store.state, skipped_kinds=DISK_ONLY_KINDS)
    settled_lsn = subscriptions_end(store.state)
    later: dict[bytes, bytes | None] = {}
    transactions: list[bytes] = []
    sources = list(found.summaries.sources(found.windows))
    for window in sources:
        if isinstance(window, SummarizedRange):
            window.restore_topics(engine)
            continue
        values = list(_index_section_values(store.index, found, window, Section.STATE))
        for value in values:
            engine.recovery.restore_topics(value)
        if window.first_lsn >= settled_lsn:
            later |= subscription_records(values)
            transactions += _index_section_values(store.index, found, window, Section.TRANSACTIONS)
    restore_offsets_and_sequences(engine, store.state)
    if catalogue is not None:
        engine.recovery.set_cloud(True)
        apply_logged_manifests(store, found, catalogue)
        _restore_cloud_ranges(engine, store.state, found, catalogue)
    # Transactions come before batches, whose gaps show which aborted ranges are no longer stored.
    advanced, discarded = states_over_losses(
        store.state, transactions, offsets_after_losses(store, found, settled_lsn)
    )
    engine.transactions.note_discarded(discarded)
    log_discarded(engine, discarded)
    checkpoint = dict(store.state.items(TRANSACTION_STATE)) | advanced
    restore_transactions(engine.transactions, sorted(checkpoint.items()))
    for window in sources:
        if isinstance(window, SummarizedRange):
            window.restore_batches(engine, store.state)
            continue
        ttl_index = TtlIndex(
            list(_index_section_values(store.index, found, window, Section.EXPIRIES))
        )
        for value in _index_section_values(store.index, found, window, Section.PARTITIONS):
            engine.recovery.restore_batches(window.first_lsn, value, ttl_index)
        for value in _index_section_values(store.index, found, window, Section.SLOTS):
            engine.recovery.restore_sequences(value)
    if (restored := store.state.get(RESTORED_STATE)) is not None:
        engine.recovery.exempt_from_restore_jump(decode_counter(RESTORED_STATE, restored))
    floors = load_floors(store.state)
    engine.recovery.restore_floors(list(floors.items()))
    unconfigured_id = engine.recovery.finish_restore(found.unclean, found.corrupt_lsns)
    if unconfigured_id is not None and found.is_corrupt:
        raise LogDamaged(
            f"the log holds messages of topic id {unconfigured_id:x}, but not the topic's config record"
        )
    state = advanced | format_state()
    deletes: list[bytes] = []
    for states, names in subscription_changes(later, found.sealed_lsn):
        state |= states
        deletes += names
    if catalogue is not None and not catalogue.history():
        state[HISTORY_STATE] = new_history()
    if found.unclean:
        state[UNCLEAN_STATE] = encode_position_counts(found.unclean)
    if found.corrupt_lsns:
        state |= corruption_state(found.corrupt_lsns)
    for window in found.windows:
        if window.first_lsn in found.built and window.cleaned_bytes:
            state |= cleaned_state(window.first_lsn, window.cleaned_bytes)
    state |= {dead_bytes_key(lsn): b"1" for lsn in found.built if dead_slots(floors, lsn)}
    items = [item for index in found.built.values() for item in index]
    store.put_index(items, deletes=found.stale, state=state, state_deletes=deletes)
    restore_metadata(engine, store.state)
    return {key: record for key, record in (subscriptions | later).items() if record is not None}


def _restore_dedup(engine: Engine, store: LogStore, found: ScannedLog, now_ns: int) -> KeySources:
    """Restore the idempotency keys and producer sequences used for deduplication.

    Call this after adding all downtime intervals, which do not count towards the deduplication
    period, and before the first publish.
    """
    producers_since_ns = engine.dedup.remembered_since(now_ns)
    restore_job_ids(engine, store.state)
    since_ns = engine.dedup.remembered_since(now_ns)
    key_sources = KeySources(engine, store)
    saved: dict[int, list[bytes]] = {}
    for first_lsn, name in dedup_state_names(store.state, since_ns):
        saved.setdefault(first_lsn, []).append(name)
    recent = {window.first_lsn: window for window in found.windows if window.newest_ns >= since_ns}
    # A cleaned window has both a checkpoint and an index. Each batch counts once, in log order.
    for first_lsn in sorted(saved.keys() | recent.keys()):
        for checkpoint, names in groupby(saved.get(first_lsn, ()), dedup_state_of):
            states = ((name, value) for name in names if (value := store.state.get(name)))
            if checkpoint.section == Section.KEYS:
                key_sources.load_checkpoint(states, now_ns)
            elif checkpoint.newest_ns >= producers_since_ns:
                for _, value in states:
                    engine.recovery.restore_producers(first_lsn, value)
        if (window := recent.get(first_lsn)) is None:
            continue
        if found.summaries.covering(first_lsn) is not None:
            verify_sections(store.index, window, DEDUP_SECTIONS)
        if not (window.cleaned_bytes and first_lsn in saved):
            for value in store.index.values(first_lsn, Section.KEYS):
                engine.dedup.index_keys(first_lsn, value, now_ns)
        if window.newest_ns < producers_since_ns:
            continue
        for value in store.index.values(first_lsn, Section.PRODUCERS):
            engine.recovery.restore_producers(first_lsn, value)
    return key_sources


def _restore_cloud_ranges(
    engine: Engine, store: StateStore, found: ScannedLog, catalogue: Catalogue
) -> None:
    """Restore the ranges that exist only in the cloud. Local windows are restored separately.

    A replica's window boundaries differ from the uploader's. If the start of a manifest part has
    been deleted locally, the whole part is counted in the cloud and none of it on disk.
    """
    local_lsn = found.windows[0].first_lsn if found.windows else found.end_lsn
    for slot in catalogue.used_slots():
        if catalogue.watermark(slot) < 0:
            continue  # An unfinished snapshot loads the slot when its watermark arrives.
        deleted = last_deleted_sequence(store, slot)
        load_cloud_totals(engine, catalogue, slot, local_lsn=local_lsn, last_deleted=deleted)


def apply_logged_manifests(store: LogStore, found: ScannedLog, catalogue: Catalogue) -> None:
    """Apply the manifest records that were logged but not applied before a crash."""
    records: list[Record] = []
    for window in found.windows:
        for value in _index_section_values(store.index, found, window, Section.STATE):
            records += manifest_records(value)

    def ends(sequences: Collection[SlotSequence]) -> dict[SlotSequence, int]:
        windows = (
            (
                window.end_lsn,
                newest_sequences_in(
                    _index_section_values(store.index, found, window, Section.SLOTS)
                ),
            )
            for window in found.windows
        )
        return window_ends(sequences, partial(last_deleted_sequence, store.state), windows)

    catalogue.apply(catalogue.plan(records, ends))


def _index_section_values(
    store: IndexStore, found: ScannedLog, window: Window, section: Section
) -> Iterator[bytes]:
    """Yield the values of an index section, from the rebuilt index if the scan made one."""
    if (rebuilt := found.built.get(window.first_lsn)) is not None:
        return section_values(rebuilt, section)
    return store.values(window.first_lsn, section)
