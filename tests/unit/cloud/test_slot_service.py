"""A slow request does not make a node's slots unavailable to other requests."""

import asyncio
import threading

import pytest

from sprawl.cloud.commit import segment_scans
from sprawl.cloud.commit.slot_requests import CountParts, GetCovers, ListSegments
from tests.support.storage.local import Storage
from tests.unit.cloud.tiering import running, until


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["folder"])
@pytest.mark.parametrize(
    ("operation", "scan", "is_locked"),
    [(ListSegments(), "list_segments", False), (CountParts({}, 0), "count_parts", True)],
)
async def test_a_slow_scan_does_not_fail_other_requests(
    tmp_path, worker, place, monkeypatch, operation, scan, is_locked
):
    started, resumed, original = threading.Event(), threading.Event(), getattr(segment_scans, scan)

    def slow(*args, **kwargs):
        started.set()
        assert resumed.wait(30)
        return original(*args, **kwargs)

    monkeypatch.setattr(segment_scans, scan, slow)
    monkeypatch.setattr("sprawl.cloud.commit.slot_leaders.LEADER_WAIT_S", 0)
    (tmp_path / "data").mkdir()
    storage = Storage(tmp_path / "data", 1, cloud_age_s=3_600)
    storage.open()
    async with running(storage, worker, place) as cloud:
        first = asyncio.create_task(cloud.recorder.leaders.require(operation, 0))
        await until(started.is_set)
        second = asyncio.create_task(cloud.recorder.leaders.require(GetCovers(), 0))
        await asyncio.wait([second], timeout=0.1 if is_locked else 20)
        is_waiting = not second.done()
        resumed.set()
        await asyncio.gather(first, second)
    await storage.tier.stop()
    assert is_waiting == is_locked
