"""Apply topics' retention limits by raising log start offsets. This frees no space by itself.

The engine lists the partitions that exceed their limits and decides how much to remove, because it
knows which records have expired. This module finds their oldest batches on disk or in the cloud.
"""

import asyncio
from functools import partial

from sprawl._native import Engine, TtlIndex
from sprawl.limits import (
    RETIRE_BATCHES_MAX,
    RETIRE_LOOKUP_BYTES,
    RETIRE_PARTITIONS_MAX,
    RETIRE_RECORDS_MAX,
)
from sprawl.log.index.windows import BatchSummary, IndexedBatch, Windows
from sprawl.log.open_log import OpenLog
from sprawl.native_types import CloudSpan, PartitionOverRetention


async def apply_retention(log: OpenLog) -> None:
    """Raise and persist the log start offsets of the partitions that exceed their limits."""
    # Finish expiry first. With many TTLs ending each second, some are usually still counted.
    has_more = True
    while has_more:
        has_more = log.engine.expire()
        await asyncio.sleep(0)
    for overdue in log.engine.overdue(RETIRE_PARTITIONS_MAX):
        if overdue.cloud_end and log.has_cloud:
            await _retire_from_cloud(log, overdue)
        else:
            async with log.index_repair.rebuild_on_corruption():
                await _retire_from_disk(log, overdue)
    await log.checkpointer.save_start_offsets()


async def _retire_from_cloud(log: OpenLog, overdue: PartitionOverRetention) -> None:
    partition, offset = overdue.partition, overdue.start_offset
    while spans := await log.pool.run(partial(log.locator.cloud_spans, *partition, offset)):
        if not log.engine.retire_cloud(spans):
            return
        offset = spans[-1].last + 1
    if offset < overdue.cloud_end:
        # The leader deleted the rest from the cloud while it was still in a local window, so no
        # tier has it now.
        log.engine.skip_cloud_ranges(
            [CloudSpan(*partition, slot=0, first=offset, last=overdue.cloud_end - 1)]
        )


async def _retire_from_disk(log: OpenLog, overdue: PartitionOverRetention) -> None:
    offset = overdue.start_offset
    while found := await log.pool.run(partial(retention_candidates, log.windows, overdue, offset)):
        batches, ttls = found
        offset = batches[-1][0] + batches[-1][1]
        while batches:
            if not (removed := log.engine.retire(overdue.partition, batches, ttls)):
                return
            del batches[:removed]
            # Let publishes run between steps.
            await asyncio.sleep(0)


def retention_candidates(
    windows: Windows, overdue: PartitionOverRetention, offset: int
) -> tuple[list[BatchSummary], TtlIndex] | None:
    """Return the next batches from ``offset`` that retention may remove, with their TTLs.

    The partition must have no cloud-only data. Return None if no batch is left. Blocks.
    """
    assert overdue.cloud_end == 0, f"the oldest data of {overdue.partition} is in the cloud"
    found: list[IndexedBatch] = []
    records = size = 0
    for batch in windows.batches(*overdue.partition, offset, RETIRE_LOOKUP_BYTES):
        if batch.base >= overdue.memory_offset:
            break
        found.append(batch)
        records += batch.end - max(batch.base, offset)
        size += batch.length
        is_over = (
            batch.append_ns < overdue.cutoff_ns
            or records <= overdue.excess_records
            or size <= overdue.excess_bytes
        )
        is_enough = records >= RETIRE_RECORDS_MAX or len(found) >= RETIRE_BATCHES_MAX
        if is_enough or not is_over:
            break
    if not found:
        return None
    return [batch.summary for batch in found], windows.ttls_of(*overdue.partition, found)


def indexed_expiry(
    windows: Windows, engine: Engine, partition: tuple[int, int], batch: IndexedBatch
) -> int | None:
    """Return when a batch's last record expires, using only the index, or None for never.

    Blocks, and raises IndexCorrupted.
    """
    return engine.stored_expiry(partition, batch.summary, windows.ttls_of(*partition, [batch]))
