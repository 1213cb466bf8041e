"""Find the batches on disk that retention removes, and decide when a window can be deleted.

A readable batch is never removed. An obsolete batch never becomes live again, so each scan resumes
where the last one stopped. Runs on pool threads.
"""

import struct
from collections.abc import Callable
from typing import Final, Protocol

from msgspec import Struct

from sprawl._native import Lifespans
from sprawl.errors import LogDamaged
from sprawl.limits import (
    CLEAN_CHECKS_MAX,
    RETIRE_BATCHES_MAX,
    RETIRE_LOOKUP_BYTES,
    RETIRE_RECORDS_MAX,
)
from sprawl.log.index.windows import IndexCorrupted, Located, Window, Windows
from sprawl.log.store.log_store import Corruption, LogStore, Pruned

_SECTION: Final = struct.Struct(">QB")
_PARTITION_ORDER: Final = 1

Overdue = tuple[tuple[int, int], int, int, int, int, int, int]
"""A partition that exceeds its retention limits.

The fields are (topic id, partition), log start offset, first offset in memory, cutoff append time,
excess bytes, excess records, and the offset below which data is only in the cloud (0 for none).
"""

ColdSpan = tuple[int, int, int, int, int, int, int, int, int, int]
"""Cloud records that expire together, as returned by ``SegmentManifest.spans``."""

Stored = tuple[int, int, int, int]
"""Base offset, records, length and append time of a batch on disk."""

Needed = tuple[int, tuple[int, int, int], int, int]
"""A live batch: index in its value, (topic id, partition, end), window position, length."""


class Expiring(Protocol):
    """The engine operation that evaluates TTLs."""

    def stored_expiry(
        self, place: tuple[int, int], batch: Stored, lifespans: Lifespans
    ) -> int | None:
        """Return when a batch's last record expires according to the index, or None for never.

        ``place`` is its (topic id, partition), and ``lifespans`` holds the indexed TTLs.
        """


class Engine(Expiring, Protocol):
    """The engine operations that decide which batches are still live."""

    def first_needed(self, value: bytes, start: int) -> Needed | None:
        """Find the first batch that ends above its partition's log start offset, or return None.

        Searches ``value``, a part of a log window's index, from batch number ``start``.
        """

    def is_needed(self, topic_id: int, partition: int, end: int) -> bool:
        """Return True if the partition exists and ``end`` is above its log start offset."""

    def last_expiry(self, data: bytes) -> int | None:
        """Return when an entry's last record expires, or None for never. Raises LogDamaged."""

    def may_discard(self, value: bytes) -> bool:
        """Return True if all batches in an index value may be dropped to free space."""

    def is_cold(self, topic_id: int, partition: int) -> bool:
        """Return True if a partition's oldest data exists only in the cloud."""


def retention_candidates(
    windows: Windows, due: Overdue, low: int
) -> tuple[list[Stored], Lifespans] | None:
    """Return the next batches from offset ``low`` that retention may remove, with their TTLs.

    ``due`` describes a partition that exceeds its limits, and must have no cloud-only data. Return
    None if no batch is left. The engine decides how many to remove, since it knows which records
    have expired, so the caller may need several calls.
    """
    place, _, end, before_ns, bytes_over, records_over, cold_end = due
    assert cold_end == 0, f"the oldest data of {place} is in the cloud"
    found: list[Located] = []
    records = size = 0
    for batch in windows.batches(*place, low, RETIRE_LOOKUP_BYTES):
        if batch.base >= end:
            break
        found.append(batch)
        records += batch.end - max(batch.base, low)
        size += batch.length
        is_over = batch.append_ns < before_ns or records <= records_over or size <= bytes_over
        is_enough = records >= RETIRE_RECORDS_MAX or len(found) >= RETIRE_BATCHES_MAX
        if is_enough or not is_over:
            break
    if not found:
        return None
    stored = [(batch.base, batch.records, batch.length, batch.append_ns) for batch in found]
    return stored, windows.lifespans_of(*place, found)


def indexed_expiry(
    windows: Windows, engine: Expiring, place: tuple[int, int], batch: Located
) -> int | None:
    """Return when a batch's last record expires, using only the index, or None for never.

    Raises IndexCorrupted.
    """
    stored = batch.base, batch.records, batch.length, batch.append_ns
    return engine.stored_expiry(place, stored, windows.lifespans_of(*place, [batch]))


class _ScanPosition(Struct):
    """A scan position in a window, with the batch that blocks deletion and its expiry time.

    ``until_ns`` is None for never. ``index`` is valid only for this ``Window`` object, which
    cleaning replaces.
    """

    window: Window
    key: bytes
    index: int = 0
    blocked: tuple[int, int, int] | None = None
    until_ns: int | None = None


class Cleaner:
    """Checks, in bounded steps, whether the oldest window can be deleted.

    ``keeps_corrupt`` returns whether a corrupt batch blocks deletion. It must on a replica: other
    nodes may have the batch, and would delete their copy once later data is uploaded.
    """

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        engine: Engine,
        now_ns: Callable[[], int],
        keeps_corrupt: Callable[[], bool] = lambda: False,
    ) -> None:
        self.has_passed_corruption = False
        """Whether a live batch was treated as obsolete because it is corrupt."""
        self._store = store
        self._windows = windows
        self._engine = engine
        self._now_ns = now_ns
        self._keeps_corrupt = keeps_corrupt
        self._position: _ScanPosition | None = None

    def can_drop(self) -> Window | None:
        """Return the oldest window if it has no live batches, else None. Raises IndexCorrupted."""
        if not self._windows.all:
            return None
        window = self._windows.all[0]
        if self._position is None or self._position.window != window:
            self._position = _ScanPosition(
                window, _SECTION.pack(window.first_lsn, _PARTITION_ORDER)
            )
        try:
            if not self._is_dead(window, self._position):
                return None
            # Batches that are missing from a corrupt index would look obsolete.
            self._windows.verify_window_index(window)
        except LogDamaged as error:
            # Rescan from the beginning once the index is rebuilt.
            self._position = None
            raise IndexCorrupted(window, error.detail) from error
        return window

    def may_discard(self, window: Window) -> bool:
        """Return True if all topics in a window allow dropping old data. Raises IndexCorrupted."""
        section = _SECTION.pack(window.first_lsn, _PARTITION_ORDER)
        try:
            self._windows.verify_window_index(window)
            return all(self._engine.may_discard(v) for _, v in self._store.index_iter(section))
        except LogDamaged as error:
            raise IndexCorrupted(window, error.detail) from error

    def values(self, window: Window) -> list[bytes]:
        """Return the encoded index values that list a log window's batches by partition."""
        section = _SECTION.pack(window.first_lsn, _PARTITION_ORDER)
        return [value for _, value in self._store.index_iter(section)]

    def _is_dead(self, window: Window, place: _ScanPosition) -> bool:
        now_ns = self._now_ns()
        is_blocked = place.blocked is not None and self._engine.is_needed(*place.blocked)
        if is_blocked and self._blocks_deletion(place, now_ns):
            return False
        section = _SECTION.pack(window.first_lsn, _PARTITION_ORDER)
        checked = 0
        while (found := self._store.index_seek_ge(place.key, section)) is not None:
            place.key, value = found
            while (needed := self._engine.first_needed(value, place.index)) is not None:
                place.index, place.blocked, lsn, length = needed
                place.until_ns = self._expiry_ns(
                    window, place.blocked, window.first_lsn + lsn, length
                )
                checked += 1
                if self._blocks_deletion(place, now_ns) or checked > CLEAN_CHECKS_MAX:
                    return False
                place.index += 1
            place.key, place.index = place.key + b"\0", 0
        return True

    def _blocks_deletion(self, place: _ScanPosition, now_ns: int) -> bool:
        """Return True if the batch at ``place`` is unexpired or must be uploaded, not deleted.

        The log start offset cannot pass data in the cloud, so deleting a later batch would leave a
        hole that looks like corruption.
        """
        if place.until_ns is None or now_ns <= place.until_ns:
            return True
        return place.blocked is not None and self._engine.is_cold(*place.blocked[:2])

    def _expiry_ns(
        self, window: Window, ending: tuple[int, int, int], lsn: int, length: int
    ) -> int | None:
        """Return the expiry time of the batch at ``lsn``, or None if it never expires.

        ``ending`` is its (topic id, partition, end offset). An unreadable batch returns 0, unless
        it is corrupt and must be kept because other nodes may have it.
        """
        (data,) = self._store.read_entries([(lsn, length)])
        if isinstance(data, Pruned):
            topic_id, partition, end = ending
            batch = next(self._windows.batches_in(window, topic_id, partition, end - 1), None)
            if batch is None:
                raise LogDamaged(f"the index has no batch that ends at offset {end}")
            return indexed_expiry(self._windows, self._engine, (topic_id, partition), batch)
        try:
            if isinstance(data, bytes):
                return self._engine.last_expiry(data)
        except LogDamaged as error:
            data = Corruption(lsn, lsn + length, error.detail)
        # An unreadable batch does not block deletion, unless other nodes may have it.
        if isinstance(data, Corruption):
            if self._keeps_corrupt():
                return None
            self.has_passed_corruption = True
        return 0
