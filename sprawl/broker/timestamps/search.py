"""Find a record by its timestamp, although timestamps need not grow with offsets."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final

from sprawl._native import LogTimestamps, Page
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.timestamps.index import TimeIndex
from sprawl.common.native_types import ReadRequest, TimestampScanStep
from sprawl.errors import Unavailable
from sprawl.limits import MIB
from sprawl.log.checkpoint.time_index import EMPTY, UNKNOWN, Span, summarize

NO_RECORD: Final = (-1, -1)
"""The timestamp and offset that stand for no record."""

# The size of a leaf, as ``SPAN_COST`` in the engine.
_SPAN_COST: Final = MIB
# How far a producer's clock may be ahead without a seek by append time passing its records.
_CLOCK_SKEW_MS: Final = 1_000
_COALESCED_LEAVES_MAX: Final = 1_024


@dataclass(slots=True)
class ScanBudget:
    """The bytes that one request may read from offsets that are not indexed."""

    bytes_left: int = 256 * MIB


@dataclass(frozen=True, slots=True)
class TimeSearch:
    """Searches a local partition, and indexes what it scans. The methods raise Unavailable."""

    native: LogTimestamps
    disk_waits: DiskWaits
    now_ns: Callable[[], int]
    index: TimeIndex
    is_read_committed: bool

    @property
    def offsets(self) -> tuple[int, int]:
        """The partition's start and end offset at the isolation level."""
        partition = self.index.partition
        return partition.start, partition.last_stable if self.is_read_committed else partition.end

    async def find_first(
        self, timestamp_ms: int, budget: ScanBudget, *, start_offset: int = 0
    ) -> tuple[int, int]:
        """Return the first timestamp of at least ``timestamp_ms`` and its offset, or NO_RECORD.

        Corrupt offsets that may hide the match are returned instead, so that no reader skips them.
        """
        corrupt = range(-1, -1)
        offsets = max(start_offset, self.offsets[0]), self.offsets[1]
        async for leaf in _coalesce(self.index.by_offset(*offsets, timestamp_ms)):
            async for start, step in self._scan_within(leaf, timestamp_ms, budget):
                if step.is_corrupt and leaf.bound_ms != UNKNOWN:
                    return timestamp_ms, start
                if step.is_corrupt:
                    corrupt = range(corrupt.start if corrupt.stop == start else start, step.end)
                elif step.largest[0] >= timestamp_ms:
                    is_adjacent = corrupt.stop == step.largest[1]
                    return (timestamp_ms, corrupt.start) if is_adjacent else step.largest
        return (timestamp_ms, corrupt.start) if corrupt.stop == self.offsets[1] else NO_RECORD

    async def find_largest(self) -> tuple[int, int]:
        """Return the largest timestamp and the first offset that has it, or NO_RECORD."""
        best_ms, best_offset = NO_RECORD
        async for leaf in self.index.by_bound(*self.offsets):
            if (leaf.bound_ms, -leaf.start) < (best_ms, -best_offset):
                break
            async for _, step in self.scan(leaf, leaf.bound_ms, ScanBudget()):
                timestamp_ms, offset = step.largest
                if (timestamp_ms, -offset) > (best_ms, -best_offset):
                    best_ms, best_offset = step.largest
        return best_ms, best_offset

    async def find_gap_start(self, start: int, end: int) -> int:
        """Return the offset after the last readable record in ``[start, end)``, or ``start``."""
        page, width = None, 1
        while start < end:
            # Most gaps are short, so search backwards in growing steps before bisecting.
            offset = middle = max(end - width, (start + end) // 2)
            width *= 2
            while offset < end:
                await asyncio.sleep(0)
                while isinstance(step := self._step(offset, end, 0, page), ReadRequest):
                    page = await self.disk_waits.page(step)
                offset = step.end
                if step.is_corrupt or step.largest != NO_RECORD:
                    start = offset
                    break
            else:
                end = middle
        return start

    async def scan(
        self, leaf: Span, timestamp_ms: int, budget: ScanBudget, *, is_durable: bool = False
    ) -> AsyncIterator[tuple[int, TimestampScanStep]]:
        """Yield each step through a leaf with its first offset, until one reaches ``timestamp_ms``.

        The work is charged to ``budget``, which the caller checks. Without ``is_durable``, the
        bound of a few unindexed records is only cached.
        """
        page, cost, scanned = None, 0, Span(leaf.start, leaf.start, EMPTY)
        while (start := scanned.end) < leaf.end:
            await asyncio.sleep(0)
            extra_cost = 0
            while isinstance(step := self._step(start, leaf.end, timestamp_ms, page), ReadRequest):
                page = await self.disk_waits.page(step)
                # A few records from many segments cost as much as a full page.
                extra_cost = max(0, _SPAN_COST - page.size_bytes) if page.is_cold else 0
            if leaf.bound_ms == UNKNOWN:
                budget.bytes_left -= step.cost + extra_cost
            if step.largest[0] >= timestamp_ms:
                yield start, step
                return
            if step.is_corrupt:
                # A repair can bring these records back, so they keep their bound.
                await self._store(scanned, is_durable=False)
                cost, scanned = 0, Span(step.end, step.end, EMPTY)
            else:
                cost += step.cost + extra_cost
                scanned = Span(scanned.start, step.end, max(scanned.bound_ms, step.bound_ms))
                if cost >= _SPAN_COST or step.end == leaf.end:
                    is_durable |= cost >= _SPAN_COST or leaf.bound_ms != UNKNOWN
                    await self._store(scanned, is_durable=is_durable)
                    cost, scanned = 0, Span(step.end, step.end, EMPTY)
            yield start, step

    async def _scan_within(
        self, leaf: Span, timestamp_ms: int, budget: ScanBudget
    ) -> AsyncIterator[tuple[int, TimestampScanStep]]:
        """Like ``scan``, but skip to the append time ``timestamp_ms`` once the budget is spent."""
        start = leaf.start
        if leaf.bound_ms != UNKNOWN or budget.bytes_left > 0:
            async for first, step in self.scan(leaf, timestamp_ms, budget):
                yield first, step
                start = step.end
                if leaf.bound_ms == UNKNOWN and budget.bytes_left <= 0:
                    break
        if start < leaf.end:
            if isinstance(want := self._step(start, leaf.end, timestamp_ms, None), ReadRequest):
                since_ns = min(max(1, (timestamp_ms - _CLOCK_SKEW_MS) * 1_000_000), 2**63 - 1)
                page = await self.disk_waits.page(want._replace(since_ns=since_ns, records=1))
                start = max(start, page.first_record)
            async for found in self.scan(leaf._replace(start=start), timestamp_ms, budget):
                yield found

    def _step(
        self, start: int, end: int, timestamp_ms: int, page: Page | None
    ) -> TimestampScanStep | ReadRequest:
        partition_id = self.index.partition.id
        step = self.native.scan(
            partition_id, (start, end), timestamp_ms, self.is_read_committed, page, self.now_ns()
        )
        if step is None:
            raise Unavailable("the partition has left this node", retry_after_s=1)
        return step

    async def _store(self, span: Span, *, is_durable: bool) -> None:
        if span.start < span.end <= self.index.recent_start:
            await self.index.update([span], is_durable=is_durable)


async def _coalesce(leaves: AsyncIterator[Span]) -> AsyncIterator[Span]:
    """Join adjacent leaves in growing groups, so that those which compaction emptied take few reads."""
    group: list[Span] = []
    size = 1
    async for leaf in leaves:
        if group and (leaf.start != group[-1].end or leaf.bound_ms == UNKNOWN):
            yield summarize(group)
            group = []
        group.append(leaf)
        if len(group) == size or leaf.bound_ms == UNKNOWN:
            yield summarize(group)
            group, size = [], min(2 * size, _COALESCED_LEAVES_MAX)
    if group:
        yield summarize(group)
