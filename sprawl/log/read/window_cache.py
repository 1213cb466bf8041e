"""Keep the indexes and extents of the windows that consumers of a backlog are reading.

Looking up small batches in LMDB costs more than copying them, and a page from cached windows needs
no transaction. Cached extents may be out of date, so they are only for reads that verify each entry
against the index and fall back to the store. Only compaction changes the contents of an entry, and
it replaces the ``Window``.
"""

import threading
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from sprawl._native import ExtentReader
from sprawl.errors import LogDamaged
from sprawl.log.index.windows import Window, Windows
from sprawl.log.store.payloads import PayloadStore

_RANGE_WINDOWS_MIN: Final = 4
_RANGE_WINDOWS_MAX: Final = 32
# The index takes about 40 bytes for each batch.
_RANGE_BATCHES_MAX: Final = 65_536
_BATCHES_MAX: Final = 2 * _RANGE_BATCHES_MAX
_RANGES_MAX: Final = 8
_MISSED_WINDOWS_MAX: Final = 1_024


@dataclass(slots=True, eq=False)
class _CachedRange:
    """Consecutive windows, a reader of their extents, and the number of pages read with it."""

    windows: frozenset[Window]
    reader: ExtentReader
    hits: int = 0


class WindowCache:
    """Caches ranges of windows once enough pages are read from them. Safe to call from any thread."""

    def __init__(self, store: PayloadStore, windows: Windows) -> None:
        self._store: Final = store
        self._windows: Final = windows
        self._lock: Final = threading.Lock()
        # Least recently used first.
        self._ranges: Final[list[_CachedRange]] = []
        # The number of uncached reads that started in each window.
        self._misses: Final = Counter[Window]()

    def reader(self, lsn: int, end_lsn: int) -> ExtentReader | None:
        """Return a reader of the log positions ``[lsn, end_lsn)``, or None if it is not cached."""
        needed = self._windows.overlapping(lsn, end_lsn)
        if not needed:
            return None
        with self._lock:
            for cached in reversed(self._ranges):
                if cached.windows.issuperset(needed):
                    cached.hits += 1
                    self._ranges.remove(cached)
                    self._ranges.append(cached)
                    return cached.reader
            wanted = self._admit(needed)
        return self._load(wanted) if wanted else None

    def discard(self, reader: ExtentReader) -> None:
        """Forget a reader that has failed to read a page."""
        with self._lock:
            self._keep([cached for cached in self._ranges if cached.reader is not reader])

    def clear(self) -> None:
        """Free everything that is cached."""
        with self._lock:
            self._misses.clear()
            self._keep([])

    def _admit(self, needed: Sequence[Window]) -> Sequence[Window]:
        """Count a miss, and return the windows to load, if that is likely to save time."""
        first, size = needed[0], needed[-1].end_lsn - needed[0].first_lsn
        ahead = max(2 * size, _RANGE_WINDOWS_MIN * size // len(needed))
        wanted = self._windows.overlapping(first.first_lsn, first.first_lsn + ahead)
        if len(wanted) > _RANGE_WINDOWS_MAX or _count_batches(wanted) > _RANGE_BATCHES_MAX:
            return ()
        if len(self._misses) >= _MISSED_WINDOWS_MAX:
            self._misses.clear()
        self._misses[first] += 1
        # Consumers that have used the preceding range will probably use this one as often.
        for cached in self._ranges:
            if any(one.first_lsn <= first.first_lsn <= one.end_lsn for one in cached.windows):
                self._misses[first] += cached.hits
                cached.hits = 0
        # Loading a window costs about as much as the lookups of one page.
        if self._misses[first] <= len(wanted):
            return ()
        del self._misses[first]
        return wanted

    def _load(self, windows: Sequence[Window]) -> ExtentReader | None:
        lsn, end_lsn = windows[0].first_lsn, windows[-1].end_lsn
        # Corruption is reported by the read that needs the corrupt data.
        with suppress(LogDamaged):
            reader = self._store.with_extents([(lsn, end_lsn - lsn)], lambda reader: reader)
            self._windows.cache_indexes(windows)
            with self._lock:
                ranges = [*self._ranges, _CachedRange(frozenset(windows), reader)][-_RANGES_MAX:]
                while sum(_count_batches(cached.windows) for cached in ranges) > _BATCHES_MAX:
                    del ranges[0]
                self._keep(ranges)
            return reader
        return None

    def _keep(self, ranges: list[_CachedRange]) -> None:
        self._ranges[:] = ranges
        self._windows.evict_indexes_except({one for cached in ranges for one in cached.windows})


def _count_batches(windows: Iterable[Window]) -> int:
    return sum(window.batches for window in windows)
