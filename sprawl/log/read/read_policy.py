"""Choose between direct reads of a page and the log ranges that the kernel should read ahead.

The batches of all partitions are interleaved in the log. If consumers want most of a region between
them, the kernel's sequential read-ahead is fastest, although each page has only some of its batches.
Otherwise only the wanted batches should be read, many at a time. Large, scattered batches bypass the
page cache instead. While reads are served from the page cache, nothing is prefetched.

A second consumer of the same batches uses the page cache, so the device reads a batch twice for any
number of consumers at nearby offsets. Small batches of one among many partitions cost one device
read each, of at least 4 KiB.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Final

from sprawl.limits import KIB, MIB

LogRange = tuple[int, int]
"""A log position and a length."""

# Reads are tracked in cells, and compared with the size of their region.
_REGION_BYTES: Final = 16 * MIB
_CELL_BYTES: Final = 16 * KIB
_DENSE_CELLS_MIN: Final = _REGION_BYTES // _CELL_BYTES // 2
_REGIONS_MAX: Final = 32
# The regions before a page in which the other consumers of a backlog may be reading.
_LOOKBACK_REGIONS: Final = 8
# A page with this many batches keeps the device busy without the help of the next page.
_QUEUE_DEPTH: Final = 32
_PREFETCHED_PAGES_MAX: Final = 1_024
_DIRECT_BATCH_BYTES_MIN: Final = 32 * KIB
_BYPASSED_BATCHES_MAX: Final = 4_096
# The time after the last read from the device for which the log counts as uncached.
_UNCACHED_S: Final = 5.0


class ReadPolicy:
    """Tracks the recent page reads of all consumers. Safe to call from any thread."""

    def __init__(self) -> None:
        self._lock: Final = threading.Lock()
        # A bit mask of the cells that were read in each region, least recently used first.
        self._regions: Final[dict[int, int]] = {}
        self._uncached_until_s = 0.0
        # The positions at which the prefetched, unread pages start.
        self._prefetched: Final[set[int]] = set()
        # The positions of the batches that were last read with direct I/O.
        self._bypassed: Final[set[int]] = set()

    def record_device_read(self, now_s: float) -> None:
        """Record that reading or prefetching a page has missed the page cache."""
        with self._lock:
            if now_s >= self._uncached_until_s:
                self._regions.clear()
                self._prefetched.clear()
            self._uncached_until_s = now_s + _UNCACHED_S

    def should_bypass_cache(self, entries: Sequence[LogRange], now_s: float) -> bool:
        """Return whether a full page of ``entries`` should be read with direct I/O.

        That suits large, scattered batches, unless another consumer has just read them too.
        """
        if not entries or now_s >= self._uncached_until_s:
            return False
        positions, lengths = zip(*entries, strict=True)
        size = sum(lengths)
        if size < len(entries) * _DIRECT_BATCH_BYTES_MIN:
            return False
        if len(entries) == 1 or 2 * size >= sum(entries[-1]) - positions[0]:
            return False
        with self._lock:
            if not self._bypassed.isdisjoint(positions):
                return False
            if len(self._bypassed) >= _BYPASSED_BATCHES_MAX:
                self._bypassed.clear()
            self._bypassed.update(positions)
        return True

    def plan(
        self,
        entries: Sequence[LogRange],
        following: Callable[[], Sequence[LogRange]] | None,
        now_s: float,
    ) -> list[LogRange]:
        """Return the ranges to prefetch before reading ``entries``, which are in log order.

        ``following`` returns the entries of the next page. It is None if that will not be read.
        """
        if not entries or now_s >= self._uncached_until_s:
            return []
        if following is None:
            return list(entries)
        start, end = entries[0][0], sum(entries[-1])
        with self._lock:
            self._record(entries)
            is_prefetched = start in self._prefetched
            self._prefetched.discard(start)
            is_contiguous = 2 * sum(length for _, length in entries) >= end - start
            if is_contiguous or (end - start <= 2 * _REGION_BYTES and self._is_dense(start)):
                # Explicit prefetching costs more CPU time here than the kernel's read-ahead.
                return []
        if len(entries) >= _QUEUE_DEPTH or not (next_page := following()):
            return list(entries)
        with self._lock:
            if len(self._prefetched) >= _PREFETCHED_PAGES_MAX:
                self._prefetched.clear()
            self._prefetched.add(next_page[0][0])
        return list(next_page) if is_prefetched else [*entries, *next_page]

    def _record(self, entries: Sequence[LogRange]) -> None:
        for lsn, length in entries:
            number, at = divmod(lsn, _REGION_BYTES)
            cells = ((2 << length // _CELL_BYTES) - 1) << at // _CELL_BYTES
            self._regions[number] = self._regions.pop(number, 0) | cells
        while len(self._regions) > _REGIONS_MAX:
            del self._regions[next(iter(self._regions))]

    def _is_dense(self, lsn: int) -> bool:
        """Return whether half of a region at or shortly before ``lsn`` was read recently."""
        last = lsn // _REGION_BYTES
        nearby = range(last - _LOOKBACK_REGIONS, last + 1)
        return any(self._regions.get(one, 0).bit_count() >= _DENSE_CELLS_MIN for one in nearby)
