"""Read the client batches of a set of slots as whole log ranges. Runs on pool threads.

This costs no Python per entry. ``batches`` reads a page again if part of it is absent or corrupt.
"""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

from sprawl._native import StartOffsets, are_entries_intact, batch_ranges
from sprawl.errors import LogDamaged
from sprawl.limits import EXPORT_PAGE_WINDOWS_MAX, SNAPSHOT_PAGE_BYTES
from sprawl.log.export.batches import Batches
from sprawl.log.index.windows import IndexCorrupted, Window, Windows
from sprawl.log.store.index_store import Section
from sprawl.log.store.log_store import LogStore


class RangeReader:
    """Reads the client batches of the slots in the bitmap ``slots`` that end above ``starts``."""

    def __init__(
        self, store: LogStore, windows: Windows, slots: bytes, starts: StartOffsets
    ) -> None:
        self._starts: Final = starts
        self._store: Final = store
        self._windows: Final = windows
        self._slots: Final = slots
        # The window that is being read, and the relative LSN and length of its ranges.
        self._window: Window | None = None
        self._ranges: list[tuple[int, int]] = []

    def read(self, windows: Sequence[Window], lsn: int) -> Batches | None:
        """Read a page from the entry at ``lsn``, with all its entries joined into one element.

        Return None if any of them is absent or corrupt. Raises IndexCorrupted.
        """
        ranges, next_lsn = self._plan_page(windows, lsn)
        found = self._store.payloads.read_ranges(ranges)
        parts = [part for part in found if isinstance(part, bytes)]
        data = b"".join(parts)
        if len(parts) < len(ranges) or not are_entries_intact(data):
            return None
        return Batches(next_lsn, len(data), entries=[data] if data else [])

    def _plan_page(self, windows: Sequence[Window], lsn: int) -> tuple[list[tuple[int, int]], int]:
        """Return the LSN and length of a page's ranges, and the position after them."""
        page: list[tuple[int, int]] = []
        size = 0
        for window in windows[:EXPORT_PAGE_WINDOWS_MAX]:
            ranges, first_lsn = self._load_ranges(window), window.first_lsn
            for at in range(bisect_right(ranges, lsn - first_lsn, key=sum), len(ranges)):
                start, length = ranges[at]
                start, end = max(first_lsn + start, lsn), first_lsn + start + length
                if size and size + end - start > SNAPSHOT_PAGE_BYTES:
                    return page, start
                page.append((start, end - start))
                size += end - start
            lsn = window.end_lsn
        return page, lsn

    def _load_ranges(self, window: Window) -> list[tuple[int, int]]:
        if window != self._window:
            # A missing index value would silently omit batches.
            self._windows.verify_window_index(window)
            values = list(self._store.index.values(window.first_lsn, Section.PARTITIONS))
            try:
                self._ranges = batch_ranges(values, self._slots, SNAPSHOT_PAGE_BYTES, self._starts)
            except LogDamaged as error:
                raise IndexCorrupted(window, error.detail) from error
            self._window = window
        return self._ranges
