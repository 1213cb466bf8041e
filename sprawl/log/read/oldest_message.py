"""Refresh the append time of a partition's oldest message after earlier messages are removed.

The engine lists the partitions whose reported time may be too early. A bounded number are looked up
each second, oldest first, so that the tier-wide time is corrected first. Cloud lookups pause for a
while after a failed read.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice, takewhile

from sprawl._native import Page, TtlIndex
from sprawl.common.native_types import ReadRequest
from sprawl.limits import (
    OLDEST_BATCHES_MAX,
    OLDEST_IN_CLOUD_MAX,
    OLDEST_ON_DISK_MAX,
    OLDEST_PAUSE_S,
)
from sprawl.log.index.windows import BatchSummary, IndexCorrupted
from sprawl.log.open_log import OpenLog
from sprawl.system.clock import SECOND_NS


class OldestMessageTimes:
    """Looks up the append times of the oldest messages on disk and in the cloud."""

    def __init__(self, log: OpenLog, read: Callable[[ReadRequest], Awaitable[Page | None]]) -> None:
        self._windows = log.windows
        self._engine = log.engine
        self._clock = log.clock
        self._run_in_pool = log.pool.run
        self._repair_index = log.index_repair.rebuild
        self._read_page = read
        self._cloud_paused_until_ns = 0

    async def refresh(self) -> None:
        """Refresh the oldest append time of a bounded number of partitions. Call every second."""
        for topic_id, partition, offset, end in self._engine.retention.take_oldest_lookups(
            False, OLDEST_ON_DISK_MAX
        ):
            try:
                await self._refresh_from_disk((topic_id, partition), offset, end)
            except IndexCorrupted as error:
                self._engine.retention.requeue_oldest_lookup(topic_id, partition, False)
                await self._repair_index(error.window)
        if self._clock.monotonic_ns() < self._cloud_paused_until_ns:
            return
        for topic_id, partition, offset, end in self._engine.retention.take_oldest_lookups(
            True, OLDEST_IN_CLOUD_MAX
        ):
            page = await self._read_page(
                ReadRequest(topic_id, partition, offset, since_ns=0, end=end, records=0)
            )
            if page is None:
                self._cloud_paused_until_ns = (
                    self._clock.monotonic_ns() + OLDEST_PAUSE_S * SECOND_NS
                )
            # The next call continues with the rest of the partition.
            if page is None or not self._engine.retention.find_in_cloud(page):
                self._engine.retention.requeue_oldest_lookup(topic_id, partition, True)

    async def _refresh_from_disk(
        self, partition_id: tuple[int, int], offset: int, end: int
    ) -> None:
        # The first batch usually has the message, and each further one can be in another window.
        count = 1
        while found := await self._run_in_pool(
            partial(self._next_batches, partition_id, offset, end, count)
        ):
            batches, ttls = found
            if self._engine.retention.find_on_disk(partition_id, batches, ttls):
                return
            offset, count = batches[-1][0] + batches[-1][1], min(8 * count, OLDEST_BATCHES_MAX)

    def _next_batches(
        self, partition_id: tuple[int, int], offset: int, end: int, count_max: int
    ) -> tuple[list[BatchSummary], TtlIndex] | None:
        """Return a partition's next batches in ``[offset, end)`` with their TTLs, or None."""
        inside = takewhile(
            lambda batch: batch.base < end, self._windows.batches(*partition_id, offset)
        )
        located = list(islice(inside, count_max))
        if not located:
            return None
        return [batch.summary for batch in located], self._windows.ttls_of(*partition_id, located)
