"""What a start finds on disk, and how the engine takes it up.

In: an open store, how the last process ended. Out: the windows, the end of the log, an engine that
knows every topic, offset and slot sequence again. Invariants: every index value is checked before
it is believed, and what does not hold is built again from the log; every envelope of the tail is
verified; bytes that do not hold are fenced and reported, never passed over in silence; nothing on
disk is changed before all of it was read. Source: docs/design/disk.md.
"""

import logging
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import Final, Protocol

from msgspec import Struct

from sprawl._native import Lifespans, LogScan, SegmentManifest
from sprawl.errors import LogDamaged
from sprawl.limits import JOURNAL_BYTES
from sprawl.log.block import build_block, look_over
from sprawl.log.catalogue import (
    HISTORY_STATE,
    Catalogue,
    Place,
    Record,
    lost_states,
    manifest_records,
    new_history,
    window_ends,
)
from sprawl.log.checkpoint import Engine as Lasting
from sprawl.log.checkpoint import (
    cleaned_state,
    cleaned_windows,
    cut_sequence,
    known_before,
    restore_ends,
    restore_topics,
    subscription_changes,
    subscription_records,
    subscriptions_end,
    subscriptions_known,
)
from sprawl.log.corruption import Claim
from sprawl.log.starts import Starts, ended_in_order, start_state
from sprawl.log.store import FORMAT, FORMAT_IN_SLOTS, REPLICA_STATE, Item, LogStore, counter_of
from sprawl.log.windows import Window, newest_in, window_of
from sprawl.model import IN_PARTS_KEY, IN_SLOTS_KEY

_log: Final = logging.getLogger("sprawl.log")
_PARTITIONS, _SLOTS, _BLOOM, _SNAPSHOT = range(1, 5)
_KEYS, _PRODUCERS = 6, 7
_SECTION: Final = struct.Struct(">QB")
UNCLEAN_STATE: Final = b"unclean"
"""State: the ends of the log at which a process did not stop in order, and how often there."""

FLAWED_STATE: Final = b"flawed"
"""State: a batch that was needed went with its window, since it could not be read; other nodes may have it."""

FORGOTTEN_STATE: Final = b"forgotten"
"""State: what other nodes counted on went with the machine's memory, and is not here again yet."""

DOUBTED_STATE: Final = b"doubted"
"""State: a replica was killed, and may lack what it had not synced, until it has again what others counted on."""

LOST_REPLICA: Final = b"2"
"""Value of that state: it was damaged, and is empty until it is a copy of another node's."""

SHARED_REPLICA: Final = b"3"
"""Value of that state: other nodes have all that was answered, so a damaged log may give its place to theirs."""

DAMAGED_STATE: Final = b"damaged"
"""State: where bytes ended that a start found to hold no whole batch, and 1."""

RESTORED_STATE: Final = b"restored"
"""State: creation time of the newest topic that was restored from a bucket."""

_COUNTED: Final = struct.Struct("<QQ")
_LSN_BYTES: Final = 8


class Engine(Lasting, Protocol):
    """What takes the log up; the compiled engine is bound directly."""

    def restore_topics(self, value: bytes) -> None:
        """Topics of one snapshot value."""

    def restore_batches(self, first_lsn: int, value: bytes, lifespans: Lifespans) -> None:
        """Batches of one index value in partition order, and how long their records live."""

    def restore_sequences(self, value: bytes) -> None:
        """Slot sequences of one index value in slot order."""

    def restore_keys(self, value: bytes, now_ns: int) -> None:
        """Idempotency keys of one index value, as far as they are still known."""

    def restore_producers(self, first_lsn: int, value: bytes) -> None:
        """Numbered batches of one index value."""

    def remembered_since(self, now_ns: int) -> int:
        """What was appended before this time need not be known when it comes again."""

    def set_cold(self, is_on: bool) -> None:
        """Whether there is a cloud tier, which topics then show also while it is empty."""

    def restore_cold(self, piece: bytes, end_lsn: int) -> None:
        """What a manifest names lies in the cloud; its window ended at ``end_lsn``."""

    def exempt_from_restore_jump(self, created_ns: int) -> None:
        """Keep a bucket restore's offset jump from applying to topics created after this time."""

    def finish_restore(
        self, unclean: Sequence[tuple[int, int]], damaged_lsns: Sequence[int]
    ) -> int | None:
        """Nothing more comes; the id of a topic that has batches and no record, if there is one."""


class DamagedBytes(Struct, frozen=True):
    """Log positions ``[lsn, end_lsn)`` without a whole batch; ``claim`` is what the first envelope says it was."""

    lsn: int
    end_lsn: int
    why: str
    claim: Claim | None


class Found(Struct, frozen=True):
    """A log as it lies on disk.

    ``built`` are the index values of windows that were made of log bytes, by where they begin, to be
    put in place of ``stale``: of what was not sealed, and of those whose index did not hold.
    ``unclean`` are the places where the log ended without order and how often there, ``damaged_lsns``
    where bytes that hold no whole batch ended, this time included; ``lost`` are those of this time.
    ``open_lsn`` is where bytes end that follow ``end_lsn``, which other nodes have to confirm;
    ``was_clean`` tells that the last start ended in order.
    """

    windows: tuple[Window, ...]
    end_lsn: int
    built: Mapping[int, Sequence[Item]]
    stale: tuple[bytes, ...]
    unclean: tuple[tuple[int, int], ...]
    damaged_lsns: tuple[int, ...]
    lost: tuple[DamagedBytes, ...]
    open_lsn: int = 0
    was_clean: bool = False

    @property
    def is_damaged(self) -> bool:
        """Whether this start found damage."""
        return bool(self.lost)

    @property
    def sealed_lsn(self) -> int:
        """Where the windows end, the tail's included."""
        return self.windows[-1].end_lsn if self.windows else self.end_lsn


def log_end(store: LogStore, windows: Sequence[Window]) -> int:
    """Where the log goes on."""
    sealed_lsn = windows[-1].end_lsn if windows else store.cut_lsn()
    return max(store.ends()[1], sealed_lsn)


def find_log(store: LogStore, starts: Starts) -> Found:
    """Reads and checks index and tail.

    Raises LogDamaged when something cannot be believed, StartError when the log is not of the time
    of ``starts``.
    """
    index = _read_index(store)
    sealed_lsn = index.end_lsn
    end_lsn = max(store.ends()[1], sealed_lsn)
    was_clean = ended_in_order(store, starts, end_lsn)
    open_lsn, is_replica = end_lsn, store.state_get(REPLICA_STATE) is not None
    if is_replica:
        # What other nodes may not have stays as it came: no window has it.
        end_lsn = max(sealed_lsn, min(end_lsn, subscriptions_end(store)))
    if end_lsn - sealed_lsn > store.file_bytes() + JOURNAL_BYTES:
        # A damaged page gave a key that is none: the file holds the log, but for what the journal lost.
        raise LogDamaged(
            f"the log ends at {end_lsn} by its last key, which is more after {sealed_lsn} "
            f"than its file of {store.file_bytes()} bytes can hold"
        )
    windows = list(index.windows)
    built: dict[int, Sequence[Item]] = {}
    lost: list[DamagedBytes] = []
    tail = [(sealed_lsn, end_lsn, index.fault)] if end_lsn > sealed_lsn else []
    if sealed_lsn < (settled_lsn := subscriptions_end(store)) < end_lsn:
        # The newest windows have lost their headers: what they say of subscriptions may be what is left of older records.
        tail = [(sealed_lsn, settled_lsn, index.fault), (settled_lsn, end_lsn, index.fault)]
    for first_lsn, stop_lsn, fault in (*index.lost, *tail):
        bad = damaged_bytes(store, first_lsn, stop_lsn)
        lost += bad
        skip = [(one.lsn, one.end_lsn) for one in bad]
        block = build_block(store, first_lsn, stop_lsn, skip)
        built[first_lsn] = block.items
        windows.append(window_of(block.header, block.cleaned_bytes))
        if fault:
            _log.warning("index of window %d is built again from the log: %s", first_lsn, fault)
    windows.sort(key=lambda window: window.first_lsn)
    unclean = dict(_numbers(store, UNCLEAN_STATE))
    if is_replica:
        if lost or damaged_bytes(store, end_lsn, open_lsn):
            raise LogDamaged(f"the log under {store.path} is damaged")
        # The others know up to where offsets were given since it is one. What was skipped before, all skip.
    elif not was_clean and end_lsn > 0:
        # Each time counts, also where nothing was written in between: something may have been shown.
        unclean[end_lsn] = unclean.get(end_lsn, 0) + 1
    return Found(
        windows=tuple(windows),
        end_lsn=end_lsn,
        built=built,
        stale=tuple(index.stale),
        unclean=tuple(unclean.items()),
        damaged_lsns=known_damage(store, [one.end_lsn for one in lost]),
        lost=tuple(lost),
        open_lsn=open_lsn,
        was_clean=was_clean,
    )


def restore(
    engine: Engine, store: LogStore, found: Found, start: int, catalogue: Catalogue | None = None
) -> dict[bytes, bytes]:
    """Tells the engine what cloud and windows hold, then writes what the start itself found out.

    Gives the records of ``$sys.subscriptions``, by key.
    Raises LogDamaged when messages of a topic are there whose own record is damaged.
    """
    restore_topics(engine, store)
    subscriptions, settled_lsn = subscriptions_known(store), subscriptions_end(store)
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
        catalogue.count(lost)
        _restore_cold(engine, store, found, catalogue)
    for window in found.windows:
        lifespans = Lifespans(list(_values(store, found, window, window.lifetimes_section)))
        for value in _values(store, found, window, _PARTITIONS):
            engine.restore_batches(window.first_lsn, value, lifespans)
        for value in _values(store, found, window, _SLOTS):
            engine.restore_sequences(value)
    if (restored := store.state_get(RESTORED_STATE)) is not None:
        engine.exempt_from_restore_jump(counter_of(RESTORED_STATE, restored))
    nameless = engine.finish_restore(found.unclean, found.damaged_lsns)
    if nameless is not None and found.is_damaged:
        raise LogDamaged(
            f"the log holds messages of topic id {nameless:x}, and not what it is called"
        )
    state = start_state(start) | lost
    if IN_SLOTS_KEY in subscriptions:
        # A log that was restored from a bucket has not noted that yet.
        state |= store.raised_format(FORMAT if IN_PARTS_KEY in subscriptions else FORMAT_IN_SLOTS)
    forgotten: list[bytes] = []
    for states, names in subscription_changes(later, found.sealed_lsn):
        state |= states
        forgotten += names
    if catalogue is not None and not catalogue.history():
        state[HISTORY_STATE] = new_history()
    if found.unclean:
        state[UNCLEAN_STATE] = _packed(found.unclean)
    if found.damaged_lsns:
        state |= damaged_state(found.damaged_lsns)
    for window in found.windows:
        if window.first_lsn in found.built and window.cleaned_bytes:
            state |= cleaned_state(window.first_lsn, window.cleaned_bytes)
    items = [item for block in found.built.values() for item in block]
    store.put_commit((), items, deletes=found.stale, state=state, state_deletes=forgotten)
    return {key: record for key, record in (subscriptions | later).items() if record is not None}


def restore_known(engine: Engine, store: LogStore, windows: Iterable[Window], now_ns: int) -> None:
    """Tells the engine which publishes it still has to know when they come again.

    After all lapses are known, and before anything is published: what passed while no node ran does
    not count.
    """
    since_ns = engine.remembered_since(now_ns)
    known = known_before(store, since_ns)
    young = {window.first_lsn for window in windows if window.newest_ns >= since_ns}
    # Of a window that was cleaned both tell: each batch counts once, in the order of the log.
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


def known_damage(store: LogStore, lsns: Iterable[int]) -> tuple[int, ...]:
    """Where bytes ended that hold no whole batch: what the log knows already, and ``lsns``.

    Once no index names such a batch, only this keeps its offsets from being given again.
    """
    known = (lsn for lsn, _ in _numbers(store, DAMAGED_STATE))
    return tuple(dict.fromkeys([*known, *lsns]))


def damaged_state(lsns: Iterable[int]) -> dict[bytes, bytes]:
    """The state that names positions at which bytes ended that hold no whole batch."""
    return {DAMAGED_STATE: _packed((lsn, 1) for lsn in lsns)}


def _restore_cold(engine: Engine, store: LogStore, found: Found, catalogue: Catalogue) -> None:
    """What lies in the cloud alone, and up to which log position it was here; windows that are still here tell of themselves.

    Windows of a replica are not those that its leader moved: a piece of which the oldest has gone counts
    there as a whole, and what is still here of it does not count on disk.
    """
    local_lsn = found.windows[0].first_lsn if found.windows else found.end_lsn
    is_replica = store.state_get(REPLICA_STATE) is not None
    for end_lsn, piece in catalogue.load():
        if end_lsn <= local_lsn:
            engine.restore_cold(piece, end_lsn)
        elif is_replica:
            ((slot, _, first, _),) = SegmentManifest(piece).covers
            if cut_sequence(store, slot) >= first:
                # What windows have of it that are here they say themselves; the rest was before them.
                engine.restore_cold(piece, local_lsn)


def unapplied_manifest_states(
    store: LogStore, found: Found, catalogue: Catalogue
) -> dict[bytes, bytes]:
    """States of manifest records that were durable when a crash kept the states from being put."""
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

    return lost_states(records, catalogue, ends)


@dataclass(slots=True)
class _Index:
    """What the index says of the sealed log, which ends at ``end_lsn``.

    ``windows`` are those whose index holds, ``lost`` where others begin and end, and why; ``stale`` are
    the keys that those left. ``fault`` is what does not hold behind the last window whose end is known.
    """

    end_lsn: int
    windows: list[Window] = field(default_factory=list)
    lost: list[tuple[int, int, str]] = field(default_factory=list)
    stale: list[bytes] = field(default_factory=list)
    fault: str = ""


def _read_index(store: LogStore) -> _Index:
    """Checks every index value. Raises LogDamaged when two windows have the same positions.

    A window without a header ends where the next one begins that has one.
    """
    cut, cleaned = store.cut_lsn(), cleaned_windows(store)
    index = _Index(cut)
    for prefix, values in groupby(store.index_iter(), key=lambda item: item[0][:_LSN_BYTES]):
        first_lsn = int.from_bytes(prefix.ljust(_LSN_BYTES, b"\0"), "big")
        header, fault = look_over(values)
        end_lsn = first_lsn if header is None else header["end_lsn"]
        if max(first_lsn + 1, end_lsn) <= cut:
            # A crash left it when the window was dropped.
            continue
        if fault:
            keys = (key for key, _ in store.index_iter(prefix))
            index.stale += [key for key in keys if key[:_LSN_BYTES] == prefix]
        if header is None:
            index.fault = index.fault or fault
            continue
        if first_lsn < index.end_lsn:
            raise LogDamaged(
                f"windows of the log do not join: one ends at {index.end_lsn}, "
                f"the next begins at {first_lsn}"
            )
        if first_lsn > index.end_lsn:
            index.lost.append((index.end_lsn, first_lsn, index.fault or "it is missing"))
        if fault:
            index.lost.append((first_lsn, end_lsn, fault))
        else:
            index.windows.append(window_of(header, cleaned.get(first_lsn, 0)))
        index.end_lsn, index.fault = end_lsn, ""
    return index


def damaged_ranges(store: LogStore, first_lsn: int, end_lsn: int) -> list[tuple[int, int]]:
    """Ranges of ``[first_lsn, end_lsn)`` that hold no whole envelope, each reported."""
    return [(found.lsn, found.end_lsn) for found in damaged_bytes(store, first_lsn, end_lsn)]


def damaged_bytes(store: LogStore, first_lsn: int, end_lsn: int) -> list[DamagedBytes]:
    """The same, with what is known of each."""
    scan = LogScan(first_lsn)
    events = []
    for key, value in store.iter_pieces(first_lsn):
        if int.from_bytes(key, "big") >= end_lsn:
            break
        events += scan.feed(key, value)
    events += scan.finish()
    found = []
    for kind, start, end, reason, claim in events:
        if kind in ("damaged", "torn") and start < end_lsn:
            _log.error(
                "damaged log: positions %d to %d hold no whole batch: %s",
                start,
                min(end, end_lsn),
                reason,
                extra={"claim": claim} if claim else {},
            )
            found.append(DamagedBytes(start, min(end, end_lsn), reason, claim))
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
