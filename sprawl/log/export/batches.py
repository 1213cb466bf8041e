"""Read the entries of a set of slots in log order, one page at a time. Runs on pool threads."""

import struct
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain
from operator import itemgetter
from typing import Final, NamedTuple

from sprawl._native import SlotSnapshots, entries_of_slots
from sprawl.errors import LogDamaged
from sprawl.limits import (
    EXPORT_PAGE_WINDOWS_MAX,
    MIB,
    SNAPSHOT_PAGE_BYTES,
    SNAPSHOT_PAGE_ENTRIES_MAX,
)
from sprawl.log.index.slot_entries import Batch
from sprawl.log.index.windows import IndexCorrupted, Window, Windows
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import Absent, Cleaned, Pruned

_SECTION_KEY_STRUCT: Final = struct.Struct(">QB")
_PARTITIONS_SECTION: Final = 1
# Concurrent transfers whose position in a window's index is cached.
_CACHED_WINDOWS_COUNT: Final = 2
# A page opens no further window after this much of the log.
_PAGE_SPAN_BYTES: Final = 64 * MIB

_IndexEntry = tuple[int, int, int, int, int, int, int]
"""Relative LSN, length, slot, topic id, partition, base offset and record count."""


class Unreadable(NamedTuple):
    """A pruned or corrupt batch, which belongs before ``entries[position]`` of its page."""

    batch: Batch
    position: int
    is_pruned: bool


@dataclass(slots=True)
class Batches:
    """A page of entries, their partitions, and the batches that could not be read."""

    next_lsn: int
    size_bytes: int = 0
    examined_count: int = 0
    entries: list[bytes] = field(default_factory=list)
    partitions: set[tuple[int, int]] = field(default_factory=set)
    unreadable: list[Unreadable] = field(default_factory=list)


class BatchReader:
    """Reads the batches for which ``is_wanted(topic id, partition, end offset)`` is True."""

    def __init__(
        self, store: LogStore, windows: Windows, is_wanted: Callable[[int, int, int], bool]
    ) -> None:
        self._store = store
        self._windows = windows
        self._is_wanted = is_wanted
        self._cached_index = lru_cache(_CACHED_WINDOWS_COUNT)(self._load_index)

    def read(self, windows: Sequence[Window], slots: bytes, lsn: int) -> Batches:
        """Read a page from ``lsn``, for the bitmap ``slots``. Raises IndexCorrupted.

        A page spans windows, or a transfer could never overtake a source that seals small ones.
        """
        page = Batches(lsn)
        for window in windows[:EXPORT_PAGE_WINDOWS_MAX]:
            self._extend_page(page, window, slots)
            if page.next_lsn < window.end_lsn or page.next_lsn - lsn >= _PAGE_SPAN_BYTES:
                break
        return page

    def _extend_page(self, page: Batches, window: Window, slots: bytes) -> None:
        indexed = self._cached_index(window, slots)
        at = bisect_left(indexed, (page.next_lsn - window.first_lsn,))
        live: list[_IndexEntry] = []
        first, size, is_wanted = at, page.size_bytes, self._is_wanted
        for one in indexed[at : at + SNAPSHOT_PAGE_ENTRIES_MAX - page.examined_count]:
            _, length, _, topic_id, partition, base, records = one
            if size and size + length > SNAPSHOT_PAGE_BYTES:
                break
            if is_wanted(topic_id, partition, base + records):
                live.append(one)
                size += length
            at += 1
        page.size_bytes = size
        page.examined_count += at - first
        page.next_lsn = window.first_lsn + indexed[at][0] if at < len(indexed) else window.end_lsn
        found, is_intact = self._read_entries(window, live), SlotSnapshots.is_intact
        for one, entry in zip(live, found, strict=True):
            if isinstance(entry, bytes) and is_intact(entry):
                page.entries.append(entry)
                page.partitions.add(one[3:5])
            elif not isinstance(entry, Cleaned):
                batch = Batch(window.first_lsn + one[0], *one[1:])
                is_pruned = isinstance(entry, Pruned)
                page.unreadable.append(Unreadable(batch, len(page.entries), is_pruned))
        if at == len(indexed):
            self._cached_index.cache_clear()

    def _read_entries(self, window: Window, batches: Sequence[_IndexEntry]) -> list[bytes | Absent]:
        """Read adjacent batches as one range, or one by one if part of that range is absent."""
        payloads, first_lsn = self._store.payloads, window.first_lsn
        runs: list[list[_IndexEntry]] = []
        end = -1
        for one in batches:
            if one[0] != end:
                runs.append([])
            runs[-1].append(one)
            end = one[0] + one[1]
        ranges = [(first_lsn + run[0][0], run[-1][0] + run[-1][1] - run[0][0]) for run in runs]
        entries: list[bytes | Absent] = []
        for run, data in zip(runs, payloads.read_ranges(ranges), strict=True):
            if isinstance(data, bytes):
                start = run[0][0]
                entries += [data[one[0] - start : one[0] - start + one[1]] for one in run]
            else:
                entries += payloads.read_entries([(first_lsn + one[0], one[1]) for one in run])
        return entries

    def _load_index(self, window: Window, slots: bytes) -> list[_IndexEntry]:
        # A missing index value would silently omit batches.
        self._windows.verify_window_index(window)
        values = self._store.index.items(
            _SECTION_KEY_STRUCT.pack(window.first_lsn, _PARTITIONS_SECTION)
        )
        try:
            entries = chain.from_iterable(entries_of_slots(value, slots) for _, value in values)
            return sorted(entries, key=itemgetter(0))
        except LogDamaged as error:
            raise IndexCorrupted(window, error.detail) from error
