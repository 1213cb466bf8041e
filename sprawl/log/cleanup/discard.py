"""At the disk limit, discard the oldest batches of ``discard=old`` topics from shared windows.

The batches fall below their log start offsets, and cleaning then frees their space. Nothing is
discarded unless that frees enough to justify a rewrite.
"""

import logging
from functools import partial
from itertools import islice, takewhile
from typing import Final, NamedTuple

from sprawl._native import TtlIndex
from sprawl.limits import (
    CLEAN_PAUSE_BYTES,
    CLEAN_PAUSE_ROUNDS_MAX,
    CLEANED_BYTES_MIN,
    CLEANED_FULL_SHARE,
    CLEANED_URGENT_PERCENT,
    RETIRE_BATCHES_MAX,
)
from sprawl.log.cleanup.cleaning import WindowCleaner
from sprawl.log.cleanup.disk_limit import DiskLimit
from sprawl.log.index.windows import BatchSummary, Window, reporting_index_corruption
from sprawl.log.open_log import OpenLog

_log: Final = logging.getLogger("sprawl.log")


class _Discardable(NamedTuple):
    """A window, and the offsets that each partition must discard to leave it."""

    window: Window
    offsets: dict[tuple[int, int], range]
    size_bytes: int


class BatchDiscarder:
    """Visits the windows oldest first. ``LogMaintenance`` serializes the calls."""

    def __init__(self, log: OpenLog, limit: DiskLimit, cleaner: WindowCleaner) -> None:
        self._log: Final = log
        self._disk_limit: Final = limit
        self._cleaner: Final = cleaner
        self._next_lsn = 0
        self._index_bytes_read = 0
        self._failures_until_restart = 0

    async def discard_oldest(self) -> bool:
        """Free the oldest discardable batches, and return False if that is impossible now.

        Raises IndexCorrupted.
        """
        log = self._log
        if (found := await log.pool.run(self._find)) is None:
            self._restart_if_due()
            return False
        if found.size_bytes:
            # Being full is normal for a memory-only log.
            _log.log(
                logging.DEBUG if log.store.is_volatile else logging.WARNING,
                "the %s tier is full: the oldest %d bytes of topics with discard=old are dropped",
                self._disk_limit.tier_name,
                found.size_bytes,
                extra={"lsn": found.window.first_lsn},
            )
        for partition, offsets in found.offsets.items():
            await self._discard(partition, offsets)
        if not await self._cleaner.clean_window(found.window, is_forced=True):
            return False
        self._next_lsn = found.window.end_lsn
        return True

    def _restart_if_due(self) -> None:
        """Return to the oldest window, whose topics may have changed, but not too often."""
        self._failures_until_restart -= 1
        if self._failures_until_restart < 0:
            rounds = self._index_bytes_read // CLEAN_PAUSE_BYTES
            self._failures_until_restart = min(rounds, CLEAN_PAUSE_ROUNDS_MAX)
            self._next_lsn = self._index_bytes_read = 0

    def _find(self) -> _Discardable | None:
        for window in self._log.windows.all:
            if window.first_lsn < self._next_lsn or self._cleaner.is_excluded(window):
                continue
            with reporting_index_corruption(window):
                if found := self._examine(window):
                    self._log.windows.verify_window_index(window)
                    return found
            if window.end_lsn > self._log.engine.storage.tail_lsn():
                # Its batches become discardable when they leave memory.
                break
            self._next_lsn = window.end_lsn
        return None

    def _examine(self, window: Window) -> _Discardable | None:
        engine = self._log.engine
        offsets: dict[tuple[int, int], range] = {}
        discardable_bytes = kept_bytes = stored_bytes = 0
        for value in self._log.windows.partition_values(window):
            self._index_bytes_read += len(value)
            ranges, size = engine.windows.discardable_ranges(value)
            offsets |= {partition: range(start, end) for partition, start, end in ranges}
            live, settled, stored, _ = engine.settled.measure(value, TtlIndex([]))
            discardable_bytes += size
            kept_bytes += live + settled - size
            stored_bytes += stored
        sufficient_bytes = min(
            stored_bytes * (100 - CLEANED_URGENT_PERCENT) // 100,
            self._disk_limit.bytes_max // CLEANED_FULL_SHARE,
        )
        if stored_bytes - kept_bytes < max(sufficient_bytes, CLEANED_BYTES_MIN):
            return None
        return _Discardable(window, offsets, discardable_bytes)

    async def _discard(self, partition: tuple[int, int], offsets: range) -> None:
        """Raise a log start offset batch by batch, because earlier windows may have some too."""
        while found := await self._log.pool.run(partial(self._next_batches, partition, offsets)):
            self._log.engine.retention.discard(partition, *found)
            base, records, _, _ = found[0][-1]
            offsets = range(base + records, offsets.stop)

    def _next_batches(
        self, partition: tuple[int, int], offsets: range
    ) -> tuple[list[BatchSummary], TtlIndex] | None:
        if not offsets:
            return None
        windows = self._log.windows
        stored = windows.batches(*partition, offsets.start)
        below = takewhile(lambda batch: batch.base < offsets.stop, stored)
        if not (batches := list(islice(below, RETIRE_BATCHES_MAX))):
            return None
        return [batch.summary for batch in batches], windows.ttls_of(*partition, batches)
