"""With a cloud tier, select the oldest windows for an early upload if they are mostly settled.

Such windows are never cleaned. An upload omits their settled records instead, and then deletes them.
"""

from typing import Final

from sprawl.limits import CLEAN_PAUSE_BYTES, CLEAN_PAUSE_ROUNDS_MAX, CLEANED_SETTLED_SHARE
from sprawl.log.catalogue.engine_totals import CloudRecounter
from sprawl.log.cleanup.settled import WindowUsage, measure_usage
from sprawl.log.index.windows import reporting_index_corruption
from sprawl.log.open_log import OpenLog


class SettledUploads:
    """Measures the start of the log whenever its windows or the settled ranges have changed."""

    def __init__(self, log: OpenLog, window_bytes: int) -> None:
        self._log: Final = log
        self._window_bytes: Final = window_bytes
        self._measured_state = 0, 0, 0
        self._counted_state: tuple[int, int] | None = None
        self._pause_rounds = 0
        self._end_lsn = 0
        self._recounter: Final = (
            None
            if log.catalogue is None
            else CloudRecounter(log.engine, log.catalogue, log.pool.run)
        )

    async def recount(self) -> None:
        """Stop counting the settled records that uploads and revisions have omitted."""
        log = self._log
        if self._recounter is None or log.catalogue is None or not log.engine.settled.version():
            return
        # The totals change only when a manifest is applied, or when a window leaves the disk.
        state = log.catalogue.changes, log.windows.all[0].first_lsn if log.windows.all else -1
        if state == self._counted_state:
            return
        offsets = {
            (it.slot, *it.id): (it.start_offset, it.cloud_end)
            for it in log.engine.settled.partitions()
            if it.cloud_end
        }
        self._counted_state = state if await self._recounter.recount(offsets) else None

    async def end_lsn(self) -> int:
        """Return the position up to which to upload now, or 0. Call it once per round."""
        log = self._log
        if not (windows := log.windows.all) or not (version := log.engine.settled.version()):
            return 0
        state = version, windows[0].first_lsn, windows[-1].end_lsn
        if self._pause_rounds:
            self._pause_rounds -= 1
        elif state != self._measured_state:
            self._measured_state = state
            async with log.index_repair.rebuild_on_corruption():
                self._end_lsn = await log.pool.run(self._measure)
        return self._end_lsn

    def _measure(self) -> int:
        windows, engine = self._log.windows, self._log.engine
        total, end_lsn, index_bytes = WindowUsage(), 0, 0
        for window in windows.all:
            with reporting_index_corruption(window):
                values = list(windows.partition_values(window))
                total = total.plus(measure_usage(engine, values, windows.ttls(window)))
            index_bytes += sum(map(len, values))
            if total.live_bytes > self._window_bytes:
                # Other data must not leave the disk long before its time.
                break
            if (
                total.live_bytes * CLEANED_SETTLED_SHARE <= total.stored_bytes
                and total.stored_bytes - total.live_bytes >= self._window_bytes // 2
                and total.settled_bytes
            ):
                end_lsn = window.end_lsn
        self._pause_rounds = min(index_bytes // CLEAN_PAUSE_BYTES, CLEAN_PAUSE_ROUNDS_MAX)
        return end_lsn
