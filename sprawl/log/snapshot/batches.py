"""Read the live entries of a set of slots in log order, for a snapshot. Runs on pool threads."""

import struct
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from sprawl._native import SlotSnapshots, entries_of_slots
from sprawl.errors import LogDamaged
from sprawl.limits import MIB, SNAPSHOT_PAGE_BYTES, SNAPSHOT_PAGE_ENTRIES_MAX
from sprawl.log.index.corruption import Offsets
from sprawl.log.index.windows import IndexCorrupted, Window, Windows
from sprawl.log.store.log_store import Cleaned, LogStore, Pruned

_SECTION: Final = struct.Struct(">QB")
_PARTITIONS: Final = 1
_MANIFESTS_ID: Final = 2
# Concurrent transfers whose position in a window's index is cached.
_CACHED_WINDOWS_COUNT: Final = 2
# A page opens no further window after this many, or after this much of the log.
_PAGE_WINDOWS_MAX: Final = 256
_PAGE_SPAN_BYTES: Final = 64 * MIB

_Indexed = tuple[int, int, int, int, int, int, int]
"""Relative LSN, length, slot, topic id, partition, base offset and record count."""


@dataclass(slots=True)
class Batches:
    """A page of entries, their partitions, and what could not be read.

    ``corrupt`` maps the offsets of corrupt entries to their slots. ``pruned`` lists slots.
    """

    next_lsn: int
    size_bytes: int = 0
    examined_count: int = 0
    entries: list[bytes] = field(default_factory=list)
    partitions: set[tuple[int, int]] = field(default_factory=set)
    corrupt: dict[Offsets, int] = field(default_factory=dict)
    pruned: set[int] = field(default_factory=set)


class BatchReader:
    """Finds retained batches and manifest records. Other records are sent from checkpoints."""

    def __init__(
        self, store: LogStore, windows: Windows, is_needed: Callable[[int, int, int], bool]
    ) -> None:
        self._store = store
        self._windows = windows
        self._is_needed = is_needed
        self._indexed = lru_cache(_CACHED_WINDOWS_COUNT)(self._load_index)

    def read(self, windows: Sequence[Window], slots: bytes, lsn: int) -> Batches:
        """Read a page from ``lsn``, for the bitmap ``slots``. Raises IndexCorrupted.

        A page spans windows, or a transfer could never overtake a source that seals small ones.
        """
        page = Batches(lsn)
        for window in windows[:_PAGE_WINDOWS_MAX]:
            self._extend(page, window, slots)
            if page.next_lsn < window.end_lsn or page.next_lsn - lsn >= _PAGE_SPAN_BYTES:
                break
        return page

    def _extend(self, page: Batches, window: Window, slots: bytes) -> None:
        indexed = self._indexed(window, slots)
        at = bisect_left(indexed, (page.next_lsn - window.first_lsn,))
        end = min(len(indexed), at + SNAPSHOT_PAGE_ENTRIES_MAX - page.examined_count)
        live: list[_Indexed] = []
        size = page.size_bytes
        while at < end and (not size or size + indexed[at][1] <= SNAPSHOT_PAGE_BYTES):
            _, length, _, topic_id, partition, base, records = indexed[at]
            if topic_id == _MANIFESTS_ID or self._is_needed(topic_id, partition, base + records):
                live.append(indexed[at])
                size += length
            at += 1
            page.examined_count += 1
        page.size_bytes = size
        page.next_lsn = window.first_lsn + indexed[at][0] if at < len(indexed) else window.end_lsn
        found = self._store.read_entries([(window.first_lsn + one[0], one[1]) for one in live])
        for (_, _, slot, topic_id, partition, base, records), entry in zip(
            live, found, strict=True
        ):
            if isinstance(entry, bytes) and SlotSnapshots.is_intact(entry):
                page.entries.append(entry)
                page.partitions.add((topic_id, partition))
            elif isinstance(entry, Pruned):
                page.pruned.add(slot)
            elif not isinstance(entry, Cleaned):
                page.corrupt[topic_id, partition, base, base + records] = slot
        if at == len(indexed):
            self._indexed.cache_clear()

    def _load_index(self, window: Window, slots: bytes) -> list[_Indexed]:
        # A missing index value would silently omit batches.
        self._windows.verify_window_index(window)
        values = self._store.index_iter(_SECTION.pack(window.first_lsn, _PARTITIONS))
        try:
            return sorted(entry for _, value in values for entry in entries_of_slots(value, slots))
        except LogDamaged as error:
            raise IndexCorrupted(window, error.detail) from error
