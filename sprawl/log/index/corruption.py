"""Collect the corrupt ranges found by reads, the scrubber and recovery. Each counts once."""

import threading
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Final

from sprawl.errors import LogDamaged
from sprawl.limits import CORRUPT_RANGES_KNOWN_MAX, CORRUPT_RANGES_LISTED_MAX
from sprawl.log.index.windows import Windows
from sprawl.log.store.payloads import UnverifiedHeader

Offsets = tuple[int, int, int, int]
"""Topic id, partition, first offset and end offset."""


@dataclass(frozen=True, slots=True)
class CorruptRange:
    """Offsets ``[first, end)`` of a partition that are unreadable, and the reason."""

    topic_id: int
    partition: int
    first: int
    end: int
    why: str


class CorruptionRegistry:
    """A thread-safe registry of the corruption found since startup."""

    def __init__(self, windows: Windows, is_known: Callable[[int], bool]) -> None:
        self._windows = windows
        self._is_known_topic = is_known
        self._corrupt_ranges: Final[set[tuple[int, ...]]] = set()
        self._reported_ranges: Final[list[CorruptRange]] = []
        self._unrecoverable: Final[set[tuple[int, ...]]] = set()
        self._ignored_lsn_ranges: Final[list[range]] = []
        self._lock = threading.Lock()

    @property
    def count(self) -> int:
        """The number of corrupt ranges, capped at ``CORRUPT_RANGES_KNOWN_MAX``."""
        return len(self._corrupt_ranges)

    @property
    def repairable_count(self) -> int:
        """The number of corrupt ranges that may be intact on another node."""
        return len(self._corrupt_ranges) - len(self._unrecoverable)

    @property
    def listed(self) -> Sequence[CorruptRange]:
        """The first ``CORRUPT_RANGES_LISTED_MAX`` corrupt ranges whose offsets are known."""
        with self._lock:
            return tuple(self._reported_ranges)

    def record(self, found: CorruptRange) -> bool:
        """Record a corrupt offset range. Return False if it was already known."""
        with self._lock:
            if any(_covers(known, found) for known in self._reported_ranges):
                return False
            is_new = self._add(_offsets_of(found))
            if is_new and len(self._reported_ranges) < CORRUPT_RANGES_LISTED_MAX:
                self._reported_ranges.append(found)
            return is_new

    def record_unrecoverable(self, found: CorruptRange) -> bool:
        """Record offsets that no node has, which a snapshot cannot repair. Call on the loop.

        Return False if the range was already known.
        """
        key = _offsets_of(found)
        with self._lock:
            if key in self._unrecoverable:
                return False
            self._add(key)
            if key in self._corrupt_ranges:
                self._unrecoverable.add(key)
                others = [one for one in self._reported_ranges if _offsets_of(one) != key]
                self._reported_ranges[:] = [*others[: CORRUPT_RANGES_LISTED_MAX - 1], found]
            return key in self._corrupt_ranges

    def is_lost(self, found: CorruptRange) -> bool:
        """Return whether exactly this range was recorded as unrecoverable."""
        return _offsets_of(found) in self._unrecoverable

    def offset_ranges(self, *, includes_unrecoverable: bool = False) -> list[Offsets]:
        """Return the corrupt ranges whose offsets are known."""
        with self._lock:
            keys = (
                self._corrupt_ranges
                if includes_unrecoverable
                else self._corrupt_ranges - self._unrecoverable
            )
            return sorted((key[0], key[1], key[2], key[3]) for key in keys if len(key) > 1)

    def unrecoverable_ranges(self) -> set[Offsets]:
        """Return the ranges that no node has."""
        with self._lock:
            return {(key[0], key[1], key[2], key[3]) for key in self._unrecoverable}

    def resolve(self, offsets: Offsets) -> None:
        """Remove a range that has been repaired or deleted."""
        with self._lock:
            self._corrupt_ranges.discard(offsets)
            self._unrecoverable.discard(offsets)
            self._reported_ranges[:] = [
                one for one in self._reported_ranges if _offsets_of(one) != offsets
            ]

    def ignore_unindexed(self, lsn: int, end_lsn: int) -> None:
        """Make ``record_unindexed`` ignore a log range whose loss is already accounted for."""
        self._ignored_lsn_ranges.append(range(lsn, end_lsn))

    def record_unindexed(self, lsn: int, header: UnverifiedHeader | None, why: str) -> None:
        """Record corruption at log position ``lsn``, for which the index lists no batch.

        ``header`` is the unverified (topic id, partition, base offset, record count) from the
        entry's header. Checking it against the index blocks.
        """
        if any(lsn in ignored for ignored in self._ignored_lsn_ranges):
            return
        if found := self.range_from_entry_header(header, why):
            self.record(found)
            return
        with self._lock:
            self._add((lsn,))

    def forget(self, partitions: Container[tuple[int, ...]], live_lsn: int) -> None:
        """Remove the ranges of dropped ``partitions``, and unindexed ones below ``live_lsn``."""
        with self._lock:
            self._corrupt_ranges.difference_update(
                [key for key in self._corrupt_ranges if key[:2] in partitions]
                + [key for key in self._corrupt_ranges if len(key) == 1 and key[0] < live_lsn]
            )
            self._unrecoverable.intersection_update(self._corrupt_ranges)
            self._reported_ranges[:] = [
                one
                for one in self._reported_ranges
                if (one.topic_id, one.partition) not in partitions
            ]

    def range_from_entry_header(
        self, header: UnverifiedHeader | None, why: str
    ) -> CorruptRange | None:
        """Return the offsets in a corrupt entry's header if they are plausible, else None.

        The header itself may be corrupt. It is trusted only if its offsets overlap no intact batch,
        and either adjoin one or start the partition.
        """
        if header is None or not self._is_known_topic(header[0]):
            return None
        topic_id, partition, base, records = header
        end = base + records
        try:
            later = next(self._windows.batches(topic_id, partition, base), None)
            before = (
                next(self._windows.batches(topic_id, partition, base - 1), None) if base else None
            )
        except LogDamaged:
            return None
        if later is not None and later.base < end:
            return None
        joins_before = base == 0 or (before is not None and before.end == base)
        joins_later = later is not None and later.base == end
        if not (joins_before or joins_later):
            return None
        return CorruptRange(topic_id, partition, base, end, why)

    def _add(self, key: tuple[int, ...]) -> bool:
        if key in self._corrupt_ranges or len(self._corrupt_ranges) >= CORRUPT_RANGES_KNOWN_MAX:
            return False
        self._corrupt_ranges.add(key)
        return True


def _offsets_of(found: CorruptRange) -> Offsets:
    return found.topic_id, found.partition, found.first, found.end


def _covers(known: CorruptRange, found: CorruptRange) -> bool:
    is_same = (known.topic_id, known.partition) == (found.topic_id, found.partition)
    return is_same and known.first <= found.first and found.end <= known.end
