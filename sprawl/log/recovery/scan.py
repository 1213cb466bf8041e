"""Scan the stored log at startup and restore the engine's topics, offsets and sequences.

Every index value is verified before use, and a corrupt index is rebuilt from the log. Every entry
of the unsealed tail is verified. Corrupt ranges are always recorded and reported. Nothing on disk
is changed until all of it has been read. See docs/design/storage.md.
"""

import logging
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, pairwise
from typing import Final, Protocol

from msgspec import Struct

from sprawl._native import Lifespans, LogScan, SegmentManifest
from sprawl.errors import LogDamaged
from sprawl.limits import JOURNAL_BYTES
from sprawl.log.catalogue.segments import (
    HISTORY_STATE,
    Catalogue,
    Place,
    Record,
    manifest_records,
    new_history,
    revision_states,
    unapplied_states,
    window_ends,
)
from sprawl.log.index.checkpoint import Engine as CheckpointEngine
from sprawl.log.index.checkpoint import (
    cleaned_state,
    cleaned_windows,
    cut_sequence,
    load_dedup_states,
    load_subscriptions,
    restore_ends,
    restore_metadata,
    restore_topics,
    subscription_changes,
    subscription_records,
    subscriptions_end,
)
from sprawl.log.index.corruption import Claim
from sprawl.log.index.floor_filter import finish_drop
from sprawl.log.index.floors import dead_bytes_key, dead_slots, load_floors
from sprawl.log.index.lost_entries import forced_seal_lsn, load_losses
from sprawl.log.index.verification import build_block, verify_index
from sprawl.log.index.windows import Window, newest_in, window_of
from sprawl.log.store.boot_records import Starts, start_state, was_clean_shutdown
from sprawl.log.store.log_store import (
    FORMAT_IN_SLOTS,
    FORMAT_SHARDED,
    REPLICA_STATE,
    Item,
    LogStore,
    counter_of,
)
from sprawl.model import SHARDED_MARKER_KEY, SLOTTED_MARKER_KEY

_log: Final = logging.getLogger("sprawl.log")
_PARTITIONS, _SLOTS, _BLOOM, _SNAPSHOT, _EXPIRIES = range(1, 6)
_KEYS, _PRODUCERS = 6, 7
_SECTION: Final = struct.Struct(">QB")
UNCLEAN_STATE: Final = b"unclean"
"""State key: the log positions of unclean shutdowns, each with a count."""

FLAWED_STATE: Final = b"flawed"
"""State key: a corrupt but live batch was deleted with its window. Other nodes may have it."""

FORGOTTEN_STATE: Final = b"forgotten"
"""State key: a memory-only replica lost entries that counted towards a quorum."""

UNVERIFIED_STATE: Final = b"doubted"
"""State key: a replica crashed and may lack unsynced entries until it has caught up."""

LOST_REPLICA: Final = b"2"
"""``REPLICA_STATE`` value: the log was corrupt, and its slots are being fetched again."""

SHARED_REPLICA: Final = b"3"
"""``REPLICA_STATE`` value: peers have all acknowledged writes, so a corrupt log is replaceable."""

INSTALL_STATE: Final = b"installs"
"""State key: the slots that snapshots are replacing, and the progress of their transfers."""

LOG_ID_STATE: Final = b"log id"
"""State key: a random id that ties snapshot cursors to the positions of this log."""

CORRUPTION_STATE: Final = b"damaged"
"""State key: the end positions of known corrupt ranges, each with a count of 1."""

REPAIRING_STATE: Final = b"repairing"
"""State key: this empty log stands in for a quarantined one, which may yet be reinstated."""

REPAIRABLE: Final = b"entries"
"""``REPAIRING_STATE`` value: only entries are corrupt, which peers can supply."""

RESTORED_STATE: Final = b"restored"
"""State: creation time of the newest topic that was restored from a bucket."""

_COUNTED: Final = struct.Struct("<QQ")
_LSN_BYTES: Final = 8


class Engine(CheckpointEngine, Protocol):
    """The engine operations that recovery uses."""

    def restore_topics(self, value: bytes) -> None:
        """Restore the ``$sys.topics`` records in one value of a sealed log window's index."""

    def restore_batches(self, first_lsn: int, value: bytes, lifespans: Lifespans) -> None:
        """Restore the batches listed in one index value of the log window at ``first_lsn``.

        ``lifespans`` holds their TTLs.
        """

    def restore_sequences(self, value: bytes) -> None:
        """Restore the slots' sequence numbers from one value of a sealed log window's index."""

    def restore_keys(self, value: bytes, now_ns: int) -> None:
        """Restore the idempotency keys in an index value that are still needed at ``now_ns``."""

    def restore_producers(self, first_lsn: int, value: bytes) -> None:
        """Restore the producer sequence numbers in an index value."""

    def remembered_since(self, now_ns: int) -> int:
        """Return the earliest append time that deduplication still covers."""

    def set_cold(self, is_on: bool) -> None:
        """Set whether the cloud tier is on. Topics then report it even while it is empty."""

    def restore_cold(self, piece: bytes, end_lsn: int) -> None:
        """Restore the cloud ranges in ``piece``, an encoded single-slot part of a manifest.

        ``end_lsn`` is the end of the log window that held the uploaded data.
        """

    def exempt_from_restore_jump(self, created_ns: int) -> None:
        """Exempt topics created after ``created_ns`` from skipping offsets for a bucket restore.

        Restored topics skip ahead so that they do not reuse the offsets of lost messages.
        """

    def restore_floors(self, floors: Sequence[tuple[int, int]]) -> None:
        """Skip no offsets for the crashes and corruption below each (slot, floor)."""

    def finish_restore(
        self, unclean: Sequence[tuple[int, int]], corrupt_lsns: Sequence[int]
    ) -> int | None:
        """Complete recovery. Return the id of a topic with batches but no config record, if any.

        ``unclean`` lists (log end position, count) of unclean shutdowns, and ``corrupt_lsns`` the
        ends of corrupt ranges. Affected partitions skip offsets to avoid reusing them.
        """


class UnindexedCorruption(LogDamaged):
    """A replica's log has corrupt entries that no index describes, so its position is uncertain."""


class CorruptBytes(Struct, frozen=True):
    """A corrupt log range ``[lsn, end_lsn)``.

    ``claim`` is the unverified (topic id, partition, base offset, record count) from its first
    entry header, if there is one.
    """

    lsn: int
    end_lsn: int
    why: str
    claim: Claim | None


class Found(Struct, frozen=True):
    """The result of scanning a stored log.

    ``built`` holds new indexes, by window start, for the unsealed tail and for windows with a
    corrupt index. They replace the ``stale`` keys.

    ``unclean`` lists the position and count of all unclean shutdowns, and ``corrupt_lsns`` the ends
    of all known corrupt ranges. ``lost`` holds the corrupt ranges found by this scan.

    On a replica, ``[end_lsn, open_lsn)`` is the tail that other nodes have yet to confirm.
    ``was_clean`` is True if the last shutdown was clean.
    """

    windows: tuple[Window, ...]
    end_lsn: int
    built: Mapping[int, Sequence[Item]]
    stale: tuple[bytes, ...]
    unclean: tuple[tuple[int, int], ...]
    corrupt_lsns: tuple[int, ...]
    lost: tuple[CorruptBytes, ...]
    open_lsn: int = 0
    was_clean: bool = False

    @property
    def is_corrupt(self) -> bool:
        """Whether this scan found corruption."""
        return bool(self.lost)

    @property
    def sealed_lsn(self) -> int:
        """The end of the last window, including one built from the tail."""
        return self.windows[-1].end_lsn if self.windows else self.end_lsn


def log_end(store: LogStore, windows: Sequence[Window]) -> int:
    """Return the end position of the stored log."""
    sealed_lsn = windows[-1].end_lsn if windows else store.cut_lsn()
    return max(store.ends()[1], sealed_lsn)


class Layout(Struct, frozen=True):
    """The ``windows`` with a valid index, and the ``unindexed`` ranges, which include the tail."""

    windows: Sequence[Window]
    unindexed: Sequence[tuple[int, int]]
    sealed_lsn: int
    end_lsn: int


def read_layout(store: LogStore) -> Layout:
    """Verify the indexes of a log, without reading its entries. Raises LogDamaged."""
    index = _read_index(store)
    end_lsn = max(store.ends()[1], index.end_lsn)
    ranges = [(start, end) for start, end, _ in (*index.lost, (index.end_lsn, end_lsn, ""))]
    unindexed = [(start, end) for start, end in ranges if start < end]
    return Layout(index.windows, unindexed, index.end_lsn, end_lsn)


def find_log(store: LogStore, starts: Starts) -> Found:
    """Scan the log at startup, verifying its index and unsealed tail.

    ``starts`` is the boot history from ``node.json``. Raises StartError if it does not match the
    log, and LogDamaged for unrecoverable corruption. Writes only to finish an interrupted drop.
    """
    index = _read_index(store)
    sealed_lsn = index.end_lsn
    end_lsn = max(store.ends()[1], sealed_lsn)
    was_clean = was_clean_shutdown(store, starts, end_lsn)
    open_lsn, is_replica = end_lsn, store.state_get(REPLICA_STATE) is not None
    if is_replica:
        # Leave the possibly uncommitted tail unsealed, so that it can be truncated.
        end_lsn = max(
            sealed_lsn, min(end_lsn, max(subscriptions_end(store), forced_seal_lsn(store)))
        )
    if end_lsn - sealed_lsn > store.file_bytes() + JOURNAL_BYTES:
        # The last key must be corrupt: apart from lost journal data, the log fits in its file.
        raise LogDamaged(
            f"the log ends at {end_lsn} according to its last key, which is more data after {sealed_lsn} "
            f"than its file of {store.file_bytes()} bytes can hold"
        )
    windows = list(index.windows)
    built: dict[int, Sequence[Item]] = {}
    lost: list[CorruptBytes] = []
    accepted = [(one.lsn, one.end_lsn) for one in load_losses(store) if not one.is_indexed]
    tail = [(sealed_lsn, end_lsn, index.fault)] if end_lsn > sealed_lsn else []
    if sealed_lsn < (settled_lsn := subscriptions_end(store)) < end_lsn:
        # The newest windows lost their headers. Rebuild them separately from the tail, because
        # their subscription records may be older than the checkpoint.
        tail = [(sealed_lsn, settled_lsn, index.fault), (settled_lsn, end_lsn, index.fault)]
    for first_lsn, stop_lsn, fault in _split_at_floors(store, [*index.lost, *tail]):
        skip = [bounds for bounds in accepted if first_lsn <= bounds[0] < stop_lsn]
        bad = [
            one
            for one in corrupt_bytes(store, first_lsn, stop_lsn)
            if not any(start <= one.lsn < end for start, end in skip)
        ]
        if bad and is_replica:
            raise _unindexed_corruption(store)
        lost += bad
        skip = sorted([*skip, *((one.lsn, one.end_lsn) for one in bad)])
        block = build_block(store, first_lsn, stop_lsn, skip)
        built[first_lsn] = block.items
        windows.append(window_of(block.header, block.cleaned_bytes))
        if fault:
            _log.warning("index of window %d is being rebuilt from the log: %s", first_lsn, fault)
    windows.sort(key=lambda window: window.first_lsn)
    unclean = dict(_numbers(store, UNCLEAN_STATE))
    if is_replica:
        if corrupt_bytes(store, end_lsn, open_lsn):
            raise _unindexed_corruption(store)
        # A replica skips no offsets after a crash, because its peers know which were assigned.
        # Skips from before it became a replica apply on all nodes.
    elif not was_clean and end_lsn > 0:
        # Count every crash, even at the same position: readers may have seen unsynced messages.
        unclean[end_lsn] = unclean.get(end_lsn, 0) + 1
    return Found(
        windows=finish_drop(store, windows, built),
        end_lsn=end_lsn,
        built=built,
        stale=tuple(index.stale),
        unclean=tuple(unclean.items()),
        corrupt_lsns=known_corruption(store, [one.end_lsn for one in lost]),
        lost=tuple(lost),
        open_lsn=open_lsn,
        was_clean=was_clean,
    )


def _unindexed_corruption(store: LogStore) -> UnindexedCorruption:
    return UnindexedCorruption(f"the log under {store.path} is damaged")


def _split_at_floors(
    store: LogStore, ranges: Sequence[tuple[int, int, str]]
) -> Iterator[tuple[int, int, str]]:
    """Split (start, end, fault) ranges whose window boundaries were lost. No window spans a floor."""
    floors = sorted(set(load_floors(store).values()))
    for start, end, fault in ranges:
        for bounds in pairwise([start, *(lsn for lsn in floors if start < lsn < end), end]):
            yield *bounds, fault


def restore(
    engine: Engine, store: LogStore, found: Found, start: int, catalogue: Catalogue | None = None
) -> dict[bytes, bytes]:
    """Load the stored log into the engine, then persist the results of the scan ``found``.

    ``start`` is the current boot number. Return the ``$sys.subscriptions`` records by key. Raises
    LogDamaged if a topic has messages but its config record is corrupt.
    """
    restore_topics(engine, store)
    subscriptions, settled_lsn = load_subscriptions(store), subscriptions_end(store)
    later: dict[bytes, bytes | None] = {}
    for window in found.windows:
        values = list(_values(store, found, window, _SNAPSHOT))
        for value in values:
            engine.restore_topics(value)
        if window.first_lsn >= settled_lsn:
            later |= subscription_records(values)
    restore_ends(engine, store)
    lost: dict[bytes, bytes] = {}
    if catalogue is not None:
        engine.set_cold(True)
        lost = unapplied_manifest_states(store, found, catalogue)
        if revised := revision_states(lost):
            store.state_put(revised)
        catalogue.count(lost)
        _restore_cold(engine, store, found, catalogue)
    for window in found.windows:
        lifespans = Lifespans(list(_values(store, found, window, _EXPIRIES)))
        for value in _values(store, found, window, _PARTITIONS):
            engine.restore_batches(window.first_lsn, value, lifespans)
        for value in _values(store, found, window, _SLOTS):
            engine.restore_sequences(value)
    if (restored := store.state_get(RESTORED_STATE)) is not None:
        engine.exempt_from_restore_jump(counter_of(RESTORED_STATE, restored))
    floors = load_floors(store)
    engine.restore_floors(list(floors.items()))
    nameless = engine.finish_restore(found.unclean, found.corrupt_lsns)
    if nameless is not None and found.is_corrupt:
        raise LogDamaged(
            f"the log holds messages of topic id {nameless:x}, but not the topic's config record"
        )
    state = start_state(start) | lost
    if SLOTTED_MARKER_KEY in subscriptions:
        # A log restored from a bucket has not raised its format yet.
        state |= store.raised_format(
            FORMAT_SHARDED if SHARDED_MARKER_KEY in subscriptions else FORMAT_IN_SLOTS
        )
    forgotten: list[bytes] = []
    for states, names in subscription_changes(later, found.sealed_lsn):
        state |= states
        forgotten += names
    if catalogue is not None and not catalogue.history():
        state[HISTORY_STATE] = new_history()
    if found.unclean:
        state[UNCLEAN_STATE] = _packed(found.unclean)
    if found.corrupt_lsns:
        state |= corruption_state(found.corrupt_lsns)
    for window in found.windows:
        if window.first_lsn in found.built and window.cleaned_bytes:
            state |= cleaned_state(window.first_lsn, window.cleaned_bytes)
    state |= {dead_bytes_key(lsn): b"1" for lsn in found.built if dead_slots(floors, lsn)}
    items = [item for block in found.built.values() for item in block]
    store.put_commit((), items, deletes=found.stale, state=state, state_deletes=forgotten)
    restore_metadata(engine, store)
    return {key: record for key, record in (subscriptions | later).items() if record is not None}


def restore_dedup(engine: Engine, store: LogStore, windows: Iterable[Window], now_ns: int) -> None:
    """Restore the idempotency keys and producer sequences used for deduplication.

    Call this after adding all downtime intervals, which do not count towards the deduplication
    period, and before the first publish.
    """
    since_ns = engine.remembered_since(now_ns)
    known = load_dedup_states(store, since_ns)
    young = {window.first_lsn for window in windows if window.newest_ns >= since_ns}
    # A cleaned window has both a checkpoint and an index. Each batch counts once, in log order.
    for first_lsn in sorted(known.keys() | young):
        values = known.get(first_lsn, [])
        if first_lsn in young:
            for section in (_KEYS, _PRODUCERS):
                prefix = _SECTION.pack(first_lsn, section)
                values += [(section, value) for _, value in store.index_iter(prefix)]
        for section, value in values:
            if section == _KEYS:
                engine.restore_keys(value, now_ns)
            else:
                engine.restore_producers(first_lsn, value)


def known_corruption(store: LogStore, lsns: Iterable[int]) -> tuple[int, ...]:
    """Return the stored end positions of corrupt ranges, merged with ``lsns``.

    Once a corrupt batch is no longer indexed, only this list prevents the reuse of its offsets.
    """
    known = (lsn for lsn, _ in _numbers(store, CORRUPTION_STATE))
    return tuple(dict.fromkeys([*known, *lsns]))


def corruption_state(lsns: Iterable[int]) -> dict[bytes, bytes]:
    """Encode the end positions of corrupt ranges as a state record."""
    return {CORRUPTION_STATE: _packed((lsn, 1) for lsn in lsns)}


def _restore_cold(engine: Engine, store: LogStore, found: Found, catalogue: Catalogue) -> None:
    """Restore the ranges that exist only in the cloud. Local windows are restored separately.

    A replica's window boundaries differ from the uploader's. If the start of a manifest piece has
    been deleted locally, the whole piece is counted in the cloud and none of it on disk.
    """
    local_lsn = found.windows[0].first_lsn if found.windows else found.end_lsn
    is_replica = store.state_get(REPLICA_STATE) is not None
    for end_lsn, piece in catalogue.load():
        if end_lsn <= local_lsn:
            engine.restore_cold(piece, end_lsn)
        elif is_replica:
            ((slot, _, first, _),) = SegmentManifest(piece).covers
            if cut_sequence(store, slot) >= first:
                # Local windows describe their own part of the piece. The rest precedes them.
                engine.restore_cold(piece, local_lsn)


def unapplied_manifest_states(
    store: LogStore, found: Found, catalogue: Catalogue
) -> dict[bytes, bytes]:
    """Return state records for manifests that were logged but not applied before a crash."""
    records: list[Record] = []
    for window in found.windows:
        for value in _values(store, found, window, _SNAPSHOT):
            records += manifest_records(value)

    def ends(places: Collection[Place]) -> dict[Place, int]:
        windows = (
            (window.end_lsn, newest_in(_values(store, found, window, _SLOTS)))
            for window in found.windows
        )
        return window_ends(places, partial(cut_sequence, store), windows)

    return unapplied_states(records, catalogue, ends)


@dataclass(slots=True)
class _Index:
    """The result of verifying the index of the sealed log, which ends at ``end_lsn``.

    ``windows`` have a valid index. ``lost`` holds the start, end and fault of the other windows,
    and ``stale`` their leftover keys. ``fault`` describes corruption after ``end_lsn``.
    """

    end_lsn: int
    windows: list[Window] = field(default_factory=list)
    lost: list[tuple[int, int, str]] = field(default_factory=list)
    stale: list[bytes] = field(default_factory=list)
    fault: str = ""


def _read_index(store: LogStore) -> _Index:
    """Verify every index value. Raise LogDamaged if two windows overlap.

    A window without a header is assumed to end at the next window that has one.
    """
    cut, cleaned = store.cut_lsn(), cleaned_windows(store)
    index = _Index(cut)
    for prefix, values in groupby(store.index_iter(), key=lambda item: item[0][:_LSN_BYTES]):
        first_lsn = int.from_bytes(prefix.ljust(_LSN_BYTES, b"\0"), "big")
        header, fault = verify_index(values)
        end_lsn = first_lsn if header is None else header["end_lsn"]
        if max(first_lsn + 1, end_lsn) <= cut:
            # Left over from a window deletion that a crash interrupted.
            continue
        if fault:
            keys = (key for key, _ in store.index_iter(prefix))
            index.stale += [key for key in keys if key[:_LSN_BYTES] == prefix]
        if header is None:
            index.fault = index.fault or fault
            continue
        if first_lsn < index.end_lsn:
            raise LogDamaged(
                f"log windows overlap: one ends at {index.end_lsn}, the next begins at {first_lsn}"
            )
        if first_lsn > index.end_lsn:
            index.lost.append((index.end_lsn, first_lsn, index.fault or "it is missing"))
        if fault:
            index.lost.append((first_lsn, end_lsn, fault))
        else:
            index.windows.append(window_of(header, cleaned.get(first_lsn, 0)))
        index.end_lsn, index.fault = end_lsn, ""
    return index


def corrupt_ranges(store: LogStore, first_lsn: int, end_lsn: int) -> list[tuple[int, int]]:
    """Log and return the (start, end) of each corrupt range in ``[first_lsn, end_lsn)``."""
    return [(found.lsn, found.end_lsn) for found in corrupt_bytes(store, first_lsn, end_lsn)]


def corrupt_bytes(store: LogStore, first_lsn: int, end_lsn: int) -> list[CorruptBytes]:
    """Scan ``[first_lsn, end_lsn)``, and log and return the details of each corrupt range."""
    scan = LogScan(first_lsn)
    events = []
    for key, value in store.iter_fragments(first_lsn):
        if int.from_bytes(key, "big") >= end_lsn:
            break
        events += scan.feed(key, value)
    events += scan.finish()
    found = []
    for kind, start, end, reason, claim in events:
        if kind in ("damaged", "torn") and start < end_lsn:
            _log.error(
                "damaged log: positions %d to %d hold no valid batch: %s",
                start,
                min(end, end_lsn),
                reason,
                extra={"claim": claim} if claim else {},
            )
            found.append(CorruptBytes(start, min(end, end_lsn), reason, claim))
    return found


def _numbers(store: LogStore, name: bytes) -> Iterator[tuple[int, int]]:
    value = store.state_get(name) or b""
    if len(value) % _COUNTED.size:
        raise LogDamaged(f"state {name.decode()} of the log is not a list of positions")
    yield from _COUNTED.iter_unpack(value)


def _packed(counted: Iterable[tuple[int, int]]) -> bytes:
    return b"".join(_COUNTED.pack(*one) for one in counted)


def _values(store: LogStore, found: Found, window: Window, section: int) -> Iterator[bytes]:
    prefix = window.first_lsn.to_bytes(8, "big") + bytes([section])
    block = found.built.get(window.first_lsn)
    if block is None:
        yield from (value for _, value in store.index_iter(prefix))
    else:
        yield from (bytes(value) for key, value in block if key.startswith(prefix))
