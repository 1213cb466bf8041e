"""A partition whose old messages cannot be read is logged once, and retried with backoff."""

import asyncio
from unittest.mock import MagicMock

from sprawl.broker.interests.backfill import HoldBackfill
from sprawl.errors import Unavailable

BLOCKED, HEALTHY = (7, 2), (8, 0)


async def test_a_blocked_partition_is_logged_once_and_does_not_delay_the_others(
    monkeypatch, caplog
):
    now_s, unreadable, attempts = 0, {BLOCKED}, {BLOCKED: [], HEALTHY: []}

    def backfill_holds(partition, _page):
        attempts[partition].append(now_s)
        if partition in unreadable:
            raise Unavailable("the object is archived")
        return False

    engine = MagicMock(holds=MagicMock(backfill=backfill_holds))
    engine.holds.partitions_to_backfill.return_value = [BLOCKED, HEALTHY]
    engine.topics.for_segment.return_value = [(7, "orders", b"")]
    backfill = HoldBackfill(engine, MagicMock(), MagicMock())

    async def run_until(end_s):
        nonlocal now_s
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "get_running_loop", lambda: MagicMock(time=lambda: now_s))
            while now_s < end_s:
                await backfill._run_round()
                now_s += 1

    await run_until(200)
    assert attempts == {BLOCKED: [0, 2, 6, 14, 30, 62, 122, 182], HEALTHY: list(range(200))}
    (line,) = caplog.messages
    assert "topic orders partition 2 is blocked" in line and "the object is archived" in line

    unreadable.clear()
    await run_until(244)
    unreadable.add(BLOCKED)
    await run_until(247)
    assert attempts[BLOCKED][-4:] == [242, 243, 244, 246]
    assert caplog.messages == [line, line]
