"""What retention takes of what memory has let go of, and when a window is needed no more.

In: windows, and an engine that knows the low offsets. Out: how far a partition's low offset rises,
and whether the oldest window can go. Invariants: a batch that can still be read is never given up;
what is found dead stays dead, so a look goes on where the last one ended. Runs on pool threads.
"""

import struct
from collections.abc import Callable
from typing import Final, Protocol

from msgspec import Struct

from sprawl._native import Lifespans
from sprawl.errors import LogDamaged
from sprawl.limits import (
    CLEAN_LOOKS_MAX,
    DISK_PAGE_BYTES,
    RETIRE_BATCHES_MAX,
    RETIRE_RECORDS_MAX,
)
from sprawl.log.store import Damage, LogStore, Shed
from sprawl.log.windows import IndexDamaged, Located, Window, Windows

_SECTION: Final = struct.Struct(">QB")
_PARTITION_ORDER: Final = 1

Overdue = tuple[tuple[int, int], int, int, int, int, int, int]
"""(topic id, partition), low offset, offset from which memory holds the partition, append time before
which batches go, bytes and records that go, and ``cold_end``: offsets below it are in the cloud alone
(0: none are)."""

ColdSpan = tuple[int, int, int, int, int, int, int, int, int, int]
"""Records in the cloud that are over together, as ``SegmentManifest.spans`` has them."""

Stored = tuple[int, int, int, int]
"""Base offset, records, length and append time of a batch on disk."""

Needed = tuple[int, tuple[int, int, int], int, int]
"""Index in its value, (topic id, partition, end), position in the window, length."""


class Expiring(Protocol):
    """Who knows lifetimes."""

    def stored_expiry(
        self, place: tuple[int, int], batch: Stored, lifespans: Lifespans
    ) -> int | None:
        """When the last record of a batch is over, by its index; None for never."""


class Engine(Expiring, Protocol):
    """Who knows what is still needed."""

    def first_needed(self, value: bytes, start: int) -> Needed | None:
        """The first batch of an index value, from an index on, that offsets do not give up."""

    def is_needed(self, topic_id: int, partition: int, end: int) -> bool:
        """Whether a batch that ends there lies above the low offset of a known partition."""

    def last_expiry(self, data: bytes) -> int | None:
        """When the last record of an envelope is over; None for never. Raises LogDamaged."""

    def may_discard(self, value: bytes) -> bool:
        """Whether all batches of an index value may be dropped for want of room."""

    def is_cold(self, topic_id: int, partition: int) -> bool:
        """Whether the cloud alone has the oldest of a partition."""


def look(windows: Windows, due: Overdue, low: int) -> tuple[list[Stored], Lifespans] | None:
    """The next batches on disk from ``low`` on that may have to go; None when there are none.

    Nothing of the partition is in the cloud alone. How many go is the engine's to say: it knows
    which records are over. What is over may be more than it seems here, so one look may not do.
    """
    place, _, end, before_ns, bytes_over, records_over, cold_end = due
    assert cold_end == 0, f"the oldest of {place} is in the cloud"
    found: list[Located] = []
    records = size = 0
    for batch in windows.batches(*place, low):
        if batch.base >= end:
            break
        found.append(batch)
        records += batch.end - max(batch.base, low)
        size += batch.length
        is_over = batch.append_ns < before_ns or records <= records_over or size <= bytes_over
        is_enough = (
            size >= DISK_PAGE_BYTES
            or records >= RETIRE_RECORDS_MAX
            or len(found) >= RETIRE_BATCHES_MAX
        )
        if is_enough or not is_over:
            break
    if not found:
        return None
    stored = [(batch.base, batch.records, batch.length, batch.append_ns) for batch in found]
    return stored, windows.lifespans_of(*place, found)


def indexed_expiry(
    windows: Windows, engine: Expiring, place: tuple[int, int], batch: Located
) -> int | None:
    """When the last record of a batch is over, whose bytes need not be here; None for never. Raises IndexDamaged."""
    stored = batch.base, batch.records, batch.length, batch.append_ns
    return engine.stored_expiry(place, stored, windows.lifespans_of(*place, [batch]))


class _Place(Struct):
    """Where a look at a window stopped: what blocks it, and when that is over (None: never).

    ``index`` counts in the block that the window had then: one that was cleaned is another.
    """

    window: Window
    key: bytes
    index: int = 0
    blocked: tuple[int, int, int] | None = None
    until_ns: int | None = None


class Cleaner:
    """Looks at the oldest window, a bounded step at a time.

    ``keeps_damaged`` says whether a batch that cannot be read here keeps its window: where others hold the log and it
    moves to the cloud, now or later, they let go of theirs by what was moved.
    """

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        engine: Engine,
        now_ns: Callable[[], int],
        keeps_damaged: Callable[[], bool] = lambda: False,
    ) -> None:
        self.has_passed_damage = False
        """Whether a batch that was needed has not kept its window, since it cannot be read."""
        self._store = store
        self._windows = windows
        self._engine = engine
        self._now_ns = now_ns
        self._keeps_damaged = keeps_damaged
        self._place: _Place | None = None

    def can_drop(self) -> Window | None:
        """The oldest window when nothing in it is needed any more. Raises IndexDamaged."""
        if not self._windows.all:
            return None
        window = self._windows.all[0]
        if self._place is None or self._place.window != window:
            self._place = _Place(window, _SECTION.pack(window.first_lsn, _PARTITION_ORDER))
        try:
            if not self._is_dead(window, self._place):
                return None
            # What is missing of an index needs nothing.
            self._windows.require_whole(window)
        except LogDamaged as error:
            # Once it is built again it is another, and looked at from its begin.
            self._place = None
            raise IndexDamaged(window, error.detail) from error
        return window

    def may_discard(self, window: Window) -> bool:
        """Whether every topic in a window lets its oldest go for want of room. Raises IndexDamaged."""
        section = _SECTION.pack(window.first_lsn, _PARTITION_ORDER)
        try:
            self._windows.require_whole(window)
            return all(self._engine.may_discard(v) for _, v in self._store.index_iter(section))
        except LogDamaged as error:
            raise IndexDamaged(window, error.detail) from error

    def values(self, window: Window) -> list[bytes]:
        """The index values of a window in partition order."""
        section = _SECTION.pack(window.first_lsn, _PARTITION_ORDER)
        return [value for _, value in self._store.index_iter(section)]

    def _is_dead(self, window: Window, place: _Place) -> bool:
        now_ns = self._now_ns()
        is_blocked = place.blocked is not None and self._engine.is_needed(*place.blocked)
        if is_blocked and self._is_held(place, now_ns):
            return False
        section = _SECTION.pack(window.first_lsn, _PARTITION_ORDER)
        looks = 0
        while (found := self._store.index_seek_ge(place.key, section)) is not None:
            place.key, value = found
            while (needed := self._engine.first_needed(value, place.index)) is not None:
                place.index, place.blocked, lsn, length = needed
                place.until_ns = self._over_ns(
                    window, place.blocked, window.first_lsn + lsn, length
                )
                looks += 1
                if self._is_held(place, now_ns) or looks > CLEAN_LOOKS_MAX:
                    return False
                place.index += 1
            place.key, place.index = place.key + b"\0", 0
        return True

    def _is_held(self, place: _Place, now_ns: int) -> bool:
        """Whether the batch at a place keeps its window: it can be read, or it must move instead.

        Over what is in the cloud the low offset cannot rise, and offsets that are nowhere are damage.
        """
        if place.until_ns is None or now_ns <= place.until_ns:
            return True
        return place.blocked is not None and self._engine.is_cold(*place.blocked[:2])

    def _over_ns(
        self, window: Window, ending: tuple[int, int, int], lsn: int, length: int
    ) -> int | None:
        """When the batch is over that ends at an offset of a partition, and lies at a position."""
        (data,) = self._store.read_ranges([(lsn, length)])
        if isinstance(data, Shed):
            topic_id, partition, end = ending
            batch = next(self._windows.batches_in(window, topic_id, partition, end - 1), None)
            if batch is None:
                raise LogDamaged(f"it names no batch that ends at offset {end}")
            return indexed_expiry(self._windows, self._engine, (topic_id, partition), batch)
        try:
            if isinstance(data, bytes):
                return self._engine.last_expiry(data)
        except LogDamaged as error:
            data = Damage(lsn, lsn + length, error.detail)
        # Nobody can read it here: it keeps nothing, unless others may have it.
        if isinstance(data, Damage):
            if self._keeps_damaged():
                return None
            self.has_passed_damage = True
        return 0
