"""Decide how much of the disk the job histories may keep. The engine then evicts their oldest records."""

import sys
from collections.abc import Callable
from typing import Final

from sprawl.limits import (
    DISK_CLEAN_PERCENT,
    DISK_REJECT_PERCENT,
    HISTORY_DISK_PERCENT,
    HISTORY_DISK_PERCENT_MIN,
)
from sprawl.log.checkpoint.build_records import load_unfinished_combined
from sprawl.log.cleanup.disk_limit import DiskLimit
from sprawl.log.index.windows import reporting_index_corruption
from sprawl.log.open_log import OpenLog


class HistoryShare:
    """Limits the histories of one log. ``LogMaintenance`` serializes the calls."""

    def __init__(self, log: OpenLog, limit: DiskLimit) -> None:
        self.is_bucket_down: Callable[[], bool] = lambda: False
        """Returns whether uploads are failing. The cloud tier sets it."""
        self._log: Final = log
        self._disk_limit: Final = limit

    async def apply(self) -> None:
        """Set the limits for the next round of retention."""
        log, bytes_max, before_ns = self._log, sys.maxsize, 0
        if not log.frees_space_by_upload:
            bytes_max = self._share_bytes()
        elif self._disk_limit.percent >= DISK_CLEAN_PERCENT and self.is_bucket_down():
            async with log.index_repair.rebuild_on_corruption():
                before_ns = await log.pool.run(self._eviction_time_ns)
        log.engine.retention.limit_histories(bytes_max, before_ns)

    def _share_bytes(self) -> int:
        """Return the share, which shrinks as the disk fills so that messages get its space."""
        limit, percent = self._disk_limit, float(HISTORY_DISK_PERCENT)
        # Being full is normal for a memory-only log.
        if limit.percent > DISK_CLEAN_PERCENT and not self._log.store.is_volatile:
            free = (DISK_REJECT_PERCENT - limit.percent) / (
                DISK_REJECT_PERCENT - DISK_CLEAN_PERCENT
            )
            percent = max(HISTORY_DISK_PERCENT_MIN, percent * free)
        return int(limit.bytes_max * percent / 100)

    def _eviction_time_ns(self) -> int:
        """Return the append time before which histories must be evicted to free the oldest windows.

        With a cloud tier, only deleting the oldest window frees space. Return 0 if other topics,
        or histories with uploaded records, prevent that. Blocks, and raises IndexCorrupted.
        """
        log = self._log
        if not (windows := list(log.windows.all)):
            return 0
        with reporting_index_corruption(windows[0]):
            values = log.windows.partition_values(windows[0])
            if not all(map(log.engine.windows.has_only_local_history, values)):
                return 0
        needed_percent = DISK_REJECT_PERCENT - DISK_CLEAN_PERCENT
        end_lsn = windows[0].first_lsn + self._disk_limit.bytes_max * needed_percent // 100
        oldest = [window for window in windows if window.first_lsn <= end_lsn]
        # The windows of such a build are deleted only together.
        builds = [it for it in load_unfinished_combined(log.store.state) if it.includes(windows[0])]
        return 1 + max([it.newest_ns for it in oldest] + [it.newest_ns for it in builds])
