"""Find a record by its timestamp, although timestamps need not grow with offsets."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from sprawl._native import KafkaOffsetSearch
from sprawl.broker.local_broker import LocalBroker
from sprawl.errors import Unavailable
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.reads.time_index import NO_RECORD, Span, TimeIndex
from sprawl.kafka.rejection import Rejected
from sprawl.limits import DISK_PAGE_BYTES

_TIMESTAMP_MAX: Final = (1 << 63) - 1


@dataclass(slots=True)
class ScanBudget:
    """The bytes that one request may read to find records that are stamped in the future."""

    bytes_left: int = 256 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class TimeSearch:
    """Searches a partition that this node leads, below ``latest``, its end for the isolation level.

    The methods return a timestamp and an offset, or ``NO_RECORD``. They raise Rejected.
    """

    node: LocalBroker
    topic: str
    partition: int
    latest: int
    index: TimeIndex
    is_read_committed: bool

    async def find_first(self, timestamp_ms: int, budget: ScanBudget) -> tuple[int, int]:
        """Find the first record whose timestamp is at least ``timestamp_ms``.

        Once the budget is spent, only records appended from about that time on are considered.
        """
        candidate = await self._scan(timestamp_ms, None)
        if candidate[0] < timestamp_ms:
            candidate = NO_RECORD
        end = self.latest if candidate == NO_RECORD else candidate[1]

        def spend(span: Span) -> bool:
            self.index.extend(span)
            budget.bytes_left -= span.size
            return budget.bytes_left > 0

        ranges = [
            (one.start, one.end) for one in self.index.spans if one.largest[0] >= timestamp_ms
        ]
        for start, stop in (*ranges, (self.index.end, end)):
            if start < end and budget.bytes_left > 0:
                found = await self._scan(timestamp_ms, (start, min(stop, end)), spend)
                if found[0] >= timestamp_ms:
                    return found
        return candidate

    async def find_largest(self) -> tuple[int, int]:
        """Find the first record with the largest timestamp."""

        def extend(span: Span) -> bool:
            self.index.extend(span)
            return True

        while self.index.end < self.latest:
            start = self.index.end
            await self._scan(_TIMESTAMP_MAX, (start, self.latest), extend)
            if self.index.end == start:
                break  # the log was truncated
        while span := max(self.index.spans, key=lambda one: one.largest[0], default=None):
            timestamp_ms, offset = span.largest
            if offset < 0 or await self._scan(timestamp_ms, (offset, offset + 1)) == span.largest:
                return span.largest
            self.index.correct(span, await self._scan(_TIMESTAMP_MAX, (span.start, span.end)))
        return NO_RECORD

    async def _scan(
        self,
        timestamp_ms: int,
        offsets: tuple[int, int] | None,
        on_step: Callable[[Span], bool] = lambda _: True,
    ) -> tuple[int, int]:
        """Return the largest timestamp up to the first record that reaches ``timestamp_ms``.

        Without ``offsets``, the scan starts at that append time. It ends early if ``on_step``
        returns False.
        """
        node = self.node
        search = KafkaOffsetSearch(
            node.engine,
            self.topic,
            self.partition,
            timestamp_ms,
            offsets,
            is_read_committed=self.is_read_committed,
        )
        start = offsets[0] if offsets else 0
        scanned = Span(start, start, 0, NO_RECORD)
        extra_bytes = 0
        while True:
            await asyncio.sleep(0)
            result = search.step(node.view.now_ns())
            if result.error_code:
                raise Rejected(ErrorCode(result.error_code))
            size, extra_bytes = result.read_bytes + extra_bytes, 0
            step = Span(scanned.end, result.end, size, result.largest)
            scanned = scanned.join(step)
            if not on_step(step) or result.is_done:
                return scanned.largest
            if (want := search.want) is not None:
                try:
                    page = await node.disk_waits.page(want)
                except Unavailable as error:
                    raise Rejected(ErrorCode.kafka_storage_error) from error
                search.feed(page)
                # A few records from many segments cost as much as a full page.
                extra_bytes = max(0, DISK_PAGE_BYTES - page.size_bytes) if page.is_cold else 0
