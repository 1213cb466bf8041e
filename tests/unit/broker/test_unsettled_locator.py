"""A partition whose waiting jobs cannot be read is retried slowly, and reported until that works."""

import asyncio
from unittest.mock import MagicMock

from sprawl.broker.interests import blocked
from sprawl.broker.interests.locator import UnsettledLocator
from sprawl.errors import Unavailable

PARTITION = 7, 2


async def test_a_failing_read_is_reported_after_a_while_and_until_it_succeeds(monkeypatch):
    now_s, repaired_s, reads, reports = 0, 25, [], {}

    async def read_page(_want):
        reads.append(now_s)
        if now_s < repaired_s:
            raise Unavailable("the object is archived")
        return MagicMock(end=10)

    def locate_unsettled(_partition, _page):
        is_done = reads and reads[-1] >= repaired_s
        return ("done", None) if is_done else ("reading", MagicMock(offset=0))

    live = MagicMock(is_closed=False, native=MagicMock(locate_unsettled=locate_unsettled))
    locator, partitions = UnsettledLocator(MagicMock(page=read_page)), blocked.BlockedPartitions()
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "get_running_loop", lambda: MagicMock(time=lambda: now_s))
        patch.setattr(blocked, "time", MagicMock(monotonic=lambda: now_s))
        while now_s < 40:
            partitions.update({PARTITION: locator.request(PARTITION, [live])})
            reports[now_s] = partitions.describe()
            await locator._run_round()
            now_s += 1
    assert reads == [0, 10, 20, 30]
    assert [at_s for at_s, report in reports.items() if report] == list(range(15, 31))
    assert "partition 2 cannot be removed, because its waiting jobs cannot be read" in reports[15]
