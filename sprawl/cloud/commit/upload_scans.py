"""Find the oldest message of a leader's slots that the bucket lacks, for the recovery point."""

from functools import cache
from typing import Final

from sprawl._native import last_entries
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.permits import Epochs
from sprawl.cloud.plan.window_queries import INTERNAL_TOPIC_ID_MAX, WindowQueries
from sprawl.log.index.windows import reporting_index_corruption


class UploadScanner:
    """Compares the indexes of the local windows with the catalogue. It reads an uploaded one once."""

    def __init__(self, log: LocalLog, window_queries: WindowQueries) -> None:
        self._log: Final = log
        self._window_queries: Final = window_queries
        # The slots of the last scan, and the LSN below which they have nothing to upload.
        self._scanned: tuple[Epochs, int] = {}, 0

    async def uploaded_until_ns(self, slots: Epochs) -> int:
        """Return a time before which every message of ``slots`` is in the bucket or removed."""
        # Messages only move from the tail to a window, so the tail is checked first.
        times = [self._log.now_ns(), self._log.engine.storage.oldest_unsealed_ns(list(slots))]
        times.append(await self._window_queries.query(self._oldest_sealed_ns, slots))
        return min(one for one in times if one is not None)

    def _oldest_sealed_ns(self, slots: Epochs) -> int | None:
        log, (scanned_slots, scanned_lsn) = self._log, self._scanned
        last_uploaded = cache(log.catalogue.last_offset)
        oldest_ns: int | None = None
        for window in log.windows.all:
            is_uploaded = window.end_lsn <= scanned_lsn and slots == scanned_slots
            if is_uploaded or (oldest_ns is not None and window.oldest_ns >= oldest_ns):
                continue
            with reporting_index_corruption(window):
                lasts = [
                    one
                    for value in log.windows.partition_values(window)
                    for one in last_entries(value)
                    if one.topic_id > INTERNAL_TOPIC_ID_MAX
                ]
            pending = self._window_queries.last_sequences_to_upload(window, slots)
            # A slot can also be pending for its internal records alone.
            if any(
                one.slot in pending
                and one.end - 1 > last_uploaded(one.slot, *one.partition_id)
                and log.engine.partitions.is_needed(*one.partition_id, one.end)
                for one in lasts
            ):
                oldest_ns = window.oldest_ns
            elif oldest_ns is None:
                self._scanned = slots, window.end_lsn
        return oldest_ns
