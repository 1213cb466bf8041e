"""A requested key compaction stays behind the transactions that a restore would hide."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

from sprawl.cloud.cleanup import preparation as module
from sprawl.cloud.cleanup.compaction import SegmentRewriter
from sprawl.cloud.cleanup.restorable_ends import RestorableEnds
from sprawl.common.native_types import CompactedPartition

PARTITION = CompactedPartition((9, 0), (7, 7), 0, 10, 10, 0, 0, None, is_overdue=False)
NOW_NS = 1_000


async def test_it_waits_until_the_recovery_point_has_passed_the_uploaded_records(monkeypatch):
    monkeypatch.setattr(module, "_POLL_S", 0)
    log, targets, compacted_ends = MagicMock(now_ns=lambda: NOW_NS), [], []
    log.engine.led_slots.return_value = [7]
    log.engine.windows.compacted_partitions.return_value = [PARTITION]
    point = SimpleNamespace(point_ns=0, request_uploads=targets.append)
    # Another leader's open transaction holds the point back at first.
    points = iter((NOW_NS - 1, NOW_NS - 1, NOW_NS))

    async def flush_metadata():
        await compact_keys()
        point.point_ns = next(points)

    async def compact_keys():
        (allowed,) = await rewriter.prepare([PARTITION], is_requested=True)
        compacted_ends.append(allowed.end)

    ends = RestorableEnds(
        log, asyncio.to_thread, recovery_point=point, flush_metadata=flush_metadata
    )
    rewriter = SegmentRewriter(
        log.engine,
        log.catalogue,
        AsyncMock(),
        asyncio.to_thread,
        peers=lambda: None,
        is_writable=lambda: True,
        skipped_partitions=(),
        restorable_ends=ends,
    )
    rewriter._recounter = AsyncMock()
    preparation = module.Preparation(
        log,
        SimpleNamespace(is_uploading=False, error=""),
        flush=AsyncMock(),
        expedite=lambda: None,
        compact_keys=compact_keys,
        is_writable=lambda: True,
        archived_partitions=set(),
        recheck_archived=AsyncMock(),
    )
    preparation.restorable_ends = ends
    await preparation._prepare()
    assert (targets, compacted_ends) == ([NOW_NS], [0, 0, 0, PARTITION.end])
