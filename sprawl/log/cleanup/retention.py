"""Apply topics' retention limits by raising log start offsets. This frees no space by itself.

The engine lists the partitions that exceed their limits and decides how much to remove, because it
knows which records have expired. This module finds their oldest batches on disk or in the cloud.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Final

from sprawl._native import Engine, TtlIndex
from sprawl.common.native_types import CloudSpan, PartitionOverRetention
from sprawl.limits import (
    RETIRE_BATCHES_MAX,
    RETIRE_LOOKUP_BYTES,
    RETIRE_PARTITIONS_MAX,
    RETIRE_RANGES_MAX,
    RETIRE_RECORDS_MAX,
    RETIRE_ROUND_S_MAX,
)
from sprawl.log.catalogue.engine_totals import has_due_expiries, schedule_due_expiries
from sprawl.log.index.windows import BatchSummary, IndexCorrupted, IndexedBatch, Windows
from sprawl.log.open_log import OpenLog
from sprawl.system.clock import SECOND_NS

_Candidates = tuple[list[BatchSummary], TtlIndex]


class RetentionPass:
    """Visits the partitions that exceed their limits in turn, in steps of a bounded size.

    The first round of a pass takes one step, and each further round one more. The rate therefore
    follows the work that is due, without a visit to every busy partition each second.
    """

    def __init__(self, log: OpenLog) -> None:
        self._log: Final = log
        self._rounds_count = 0
        self._started_ns = 0
        # The first partition of each step. The pass is complete when one of them returns.
        self._first_partitions: Final[set[tuple[int, int]]] = set()

    @property
    def lag_s(self) -> int:
        """The age of the pass in progress, or 0 if the last round completed one."""
        if not self._first_partitions:
            return 0
        return (self._log.clock.monotonic_ns() - self._started_ns) // SECOND_NS

    async def run_round(self, *, is_full: bool = False) -> None:
        """Raise and persist log start offsets: of all partitions if ``is_full``, else the next."""
        if is_full:
            self._restart()
            while await self._step():
                pass
        else:
            self._rounds_count += 1
            clock = self._log.clock
            end_ns = clock.monotonic_ns() + RETIRE_ROUND_S_MAX * SECOND_NS
            for _ in range(self._rounds_count):
                if not await self._step() or clock.monotonic_ns() >= end_ns:
                    break
        await self._log.checkpointer.save_start_offsets()

    async def _step(self) -> bool:
        """Apply retention to the next partitions. Return False if that completes the pass."""
        log = self._log
        # Finish expiry first. With many TTLs ending each second, some are usually still counted.
        has_more = True
        while has_more:
            if log.catalogue is not None and has_due_expiries(log.engine):
                await log.pool.run(partial(schedule_due_expiries, log.engine, log.catalogue))
            has_more = log.engine.retention.expire()
            await asyncio.sleep(0)
        found = log.engine.retention.overdue(RETIRE_PARTITIONS_MAX)
        on_disk = deque[PartitionOverRetention]()
        for overdue in found:
            if overdue.cloud_end and log.has_cloud:
                await _retire_from_cloud(log, overdue)
            else:
                on_disk.append(overdue)
        while on_disk:
            async with log.index_repair.rebuild_on_corruption():
                look_up = partial(_look_up_next, log.windows, on_disk)
                for overdue, candidates in await log.pool.run(look_up):
                    async with log.index_repair.rebuild_on_corruption():
                        await _retire_from_disk(log, overdue, candidates)
        if len(found) < RETIRE_PARTITIONS_MAX or self._has_wrapped(found):
            self._restart()
            return False
        if not self._first_partitions:
            self._started_ns = log.clock.monotonic_ns()
        self._first_partitions.add(found[0].partition)
        return True

    def _has_wrapped(self, found: Sequence[PartitionOverRetention]) -> bool:
        return any(overdue.partition in self._first_partitions for overdue in found)

    def _restart(self) -> None:
        self._rounds_count = 0
        self._first_partitions.clear()


async def _retire_from_cloud(log: OpenLog, overdue: PartitionOverRetention) -> None:
    partition, offset = overdue.partition, overdue.start_offset
    # Most steps remove only the first span or two.
    count = 4
    while spans := await log.pool.run(partial(log.locator.cloud_spans, *partition, offset, count)):
        if not log.engine.retention.retire_cloud(spans):
            return
        offset, count = spans[-1].last + 1, min(4 * count, RETIRE_RANGES_MAX)
    if offset < overdue.cloud_end:
        # The leader deleted the rest from the cloud while it was still in a local window, so no
        # tier has it now.
        log.engine.retention.skip_cloud_ranges(
            [CloudSpan(*partition, slot=0, first=offset, last=overdue.cloud_end - 1)]
        )


def _look_up_next(
    windows: Windows, pending: deque[PartitionOverRetention]
) -> list[tuple[PartitionOverRetention, _Candidates | None]]:
    """Take the next partitions from ``pending``, and find the first candidates of each. Blocks.

    Raises IndexCorrupted only for the first one, so that a corrupt index delays no other partition.
    """
    results: list[tuple[PartitionOverRetention, _Candidates | None]] = []
    batches_count = 0
    while pending and batches_count < RETIRE_BATCHES_MAX:
        overdue = pending.popleft()
        try:
            found = retention_candidates(windows, overdue, overdue.start_offset)
        except IndexCorrupted:
            if not results:
                raise
            pending.appendleft(overdue)
            break
        results.append((overdue, found))
        batches_count += len(found[0]) if found else 0
    return results


async def _retire_from_disk(
    log: OpenLog, overdue: PartitionOverRetention, found: _Candidates | None
) -> None:
    """Remove a partition's excess, starting with the candidates ``found`` at its start offset."""
    while found:
        batches, ttls = found
        offset = batches[-1][0] + batches[-1][1]
        while batches:
            removed = log.engine.retention.retire(overdue.partition, batches, ttls)
            # Let publishes run between steps.
            await asyncio.sleep(0)
            if not removed:
                return
            del batches[:removed]
        if offset >= overdue.memory_offset:
            return
        found = await log.pool.run(partial(retention_candidates, log.windows, overdue, offset))


def retention_candidates(
    windows: Windows, overdue: PartitionOverRetention, offset: int
) -> _Candidates | None:
    """Return the next batches from ``offset`` that retention may remove, with their TTLs.

    The partition must have no cloud-only data. Return None if no batch is left. Blocks.
    """
    assert overdue.cloud_end == 0, f"the oldest data of {overdue.partition} is in the cloud"
    found: list[IndexedBatch] = []
    summaries: list[BatchSummary] = []
    records = size = 0
    # This loop runs for every batch that retention removes, so it avoids property calls.
    memory_offset, cutoff_ns = overdue.memory_offset, overdue.cutoff_ns
    excess_records, excess_bytes = overdue.excess_records, overdue.excess_bytes
    for batch in windows.batches(*overdue.partition, offset, RETIRE_LOOKUP_BYTES):
        base, end = batch.base, batch.base + batch.records
        if base >= memory_offset:
            break
        found.append(batch)
        summaries.append((base, batch.records, batch.length, batch.append_ns))
        records += batch.records if base >= offset else end - offset
        size += batch.length
        is_over = batch.append_ns < cutoff_ns or records <= excess_records or size <= excess_bytes
        is_enough = records >= RETIRE_RECORDS_MAX or len(found) >= RETIRE_BATCHES_MAX
        # Looking for a batch after the last one would search every later window.
        if is_enough or not is_over or end >= memory_offset:
            break
    if not found:
        return None
    return summaries, windows.ttls_of(*overdue.partition, found)


def indexed_expiry(
    windows: Windows, engine: Engine, partition: tuple[int, int], batch: IndexedBatch
) -> int | None:
    """Return when a batch's last record expires, using only the index, or None for never.

    Blocks, and raises IndexCorrupted.
    """
    return engine.retention.stored_expiry(
        partition, batch.summary, windows.ttls_of(*partition, [batch])
    )
