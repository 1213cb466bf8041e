"""Objects are deleted only on evidence and after a grace period; verify reports any other loss."""

import asyncio
import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from sprawl.cloud.cleanup import janitor
from sprawl.cloud.commit import grace_periods
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.tools.verify import verify
from sprawl.errors import Unavailable
from sprawl.system.clock import SystemClock
from tests.support.storage.local import SECOND, Storage
from tests.unit.cloud.stores import new_store
from tests.unit.cloud.tiering import running, segments, upload_until

pytestmark = pytest.mark.parametrize("kind", ["folder"])


@pytest.fixture
async def storage(tmp_path):
    (tmp_path / "data").mkdir()
    storage = Storage(tmp_path / "data", 1, cloud_age_s=3_600)
    storage.open()
    yield storage
    await storage.tier.stop()


@pytest.fixture
async def cloud(storage, worker, place):
    """A running cloud tier with one committed segment, whose messages expire after a minute."""
    async with running(storage, worker, place) as cloud:
        storage.engine.topics.put("a", {"ttl_s": 60})
        await storage.publish("a", 3)
        await upload_until(storage, cloud, lambda: cloud.stats().moved_windows > 0)
        yield cloud


@pytest.fixture
def top(cloud, place):
    return Path(place.folder, place.bucket, cloud.stats().prefix)


def verified(place):
    faults = []
    bucket = Bucket(new_store(place), "0" * 32, SystemClock())
    return verify(bucket, lambda *fault: faults.append(fault)), faults


@pytest.mark.medium
async def test_released_segment_stays_for_the_grace_period(storage, cloud, place, top):
    storage.now_ns += 120 * SECOND
    storage.engine.sweep(storage.now_ns)
    for elapsed_s, count in ((0, 1), (grace_periods.RELEASED_GRACE_S - 1, 1), (1, 0)):
        storage.now_ns += elapsed_s * SECOND
        await cloud.janitor.clean_up()
        assert len(segments(place)) == count
        assert verified(place)[1] == []
    assert list(top.glob("_sprawl/topics/*/*")) == []
    assert cloud.recorder.ownership.disposable == {}


@pytest.mark.medium
@pytest.mark.parametrize("request_name", ["manifest", "delete"])
async def test_uploads_are_committed_during_a_deletion(
    storage, cloud, place, monkeypatch, request_name
):
    storage.now_ns += 120 * SECOND
    storage.engine.sweep(storage.now_ns)
    await cloud.janitor.clean_up()
    storage.now_ns += grace_periods.RELEASED_GRACE_S * SECOND
    send = getattr(cloud.recorder.prefix, request_name)
    is_waiting, may_continue = asyncio.Event(), asyncio.Event()

    async def hold_segment_requests(key):
        if "day=" in key and "inventory" not in key:
            is_waiting.set()
            await may_continue.wait()
        return await send(key)

    monkeypatch.setattr(cloud.recorder.prefix, request_name, hold_segment_requests)
    cleanup = asyncio.create_task(cloud.janitor.clean_up())
    await is_waiting.wait()
    commits_count = cloud.recorder.commits_count
    await storage.publish("a", 2)
    await upload_until(storage, cloud, lambda: cloud.recorder.commits_count > commits_count)
    may_continue.set()
    await cleanup
    found, faults = verified(place)
    assert (len(segments(place)), found.records, faults) == (1, 2, [])


@pytest.mark.medium
async def test_a_clock_jump_ends_no_grace_period(storage, cloud, place, top):
    aborted = f"data/day=2020-01-01/{'a' * 32}-0000.parquet"
    await cloud.recorder.begin_upload([aborted])
    await cloud.recorder.prefix.put(aborted, b"rows")
    await cloud.recorder.discard([aborted], ())
    (trashed,) = top.glob("_sprawl/trash/data/*/*")
    storage.now_ns += 120 * SECOND
    os.utime(trashed, ns=(0, storage.now_ns))
    storage.engine.sweep(storage.now_ns)
    await cloud.janitor.clean_up()
    days_ns = 2 * grace_periods.RELEASED_GRACE_S * SECOND
    storage.engine.clock.add_downtime(storage.now_ns, storage.now_ns + days_ns)
    for expected in ((1, True), (0, False)):
        storage.now_ns += days_ns
        await cloud.janitor.clean_up()
        assert (len(segments(place)), trashed.exists()) == expected


@pytest.mark.medium
@pytest.mark.parametrize("fails", [False, True])
async def test_segments_are_deleted_concurrently(storage, cloud, place, monkeypatch, fails):
    monkeypatch.setattr(janitor, "JANITOR_DELETES_MAX", 3)
    for count in range(2, 6):
        await storage.publish("a", 1)
        await upload_until(storage, cloud, lambda n=count: cloud.catalogue.segments_count == n)
    storage.now_ns += 120 * SECOND
    storage.engine.sweep(storage.now_ns)
    await cloud.janitor.clean_up()
    storage.now_ns += grace_periods.RELEASED_GRACE_S * SECOND
    delete, running_keys, counts = cloud.recorder.prefix.delete, set(), []

    async def counting_delete(key):
        running_keys.add(key)
        counts.append(len(running_keys))
        try:
            if fails and len(running_keys) == 3:
                raise Unavailable("the store is down")
            await delete(key)
        finally:
            running_keys.remove(key)

    monkeypatch.setattr(cloud.recorder.prefix, "delete", counting_delete)
    with pytest.raises(Unavailable) if fails else nullcontext():
        await cloud.janitor.clean_up()
    assert (max(counts), running_keys, len(segments(place))) == (3, set(), 3 if fails else 0)


@pytest.mark.medium
async def test_only_announced_uploads_are_discarded(storage, cloud, top):
    recorder = cloud.recorder
    aborted, foreign = (f"data/day=2020-01-01/{c * 32}-0000.parquet" for c in "ab")
    await recorder.begin_upload([aborted])
    await asyncio.gather(*(recorder.prefix.put(key, b"rows") for key in (aborted, foreign)))
    assert [info.key for info in (await cloud.janitor.clean_up()).objects] == [aborted]

    await recorder.discard([aborted], ())
    (trashed,) = top.glob("_sprawl/trash/data/*/*")
    assert (trashed.read_bytes(), (top / aborted).exists()) == (b"rows", False)
    for age_s, exists in (
        (grace_periods.ABORTED_GRACE_S - 1, True),
        (grace_periods.ABORTED_GRACE_S + 1, False),
    ):
        os.utime(trashed, ns=(0, storage.now_ns - age_s * SECOND))
        await cloud.janitor.clean_up()
        assert trashed.exists() == exists
    assert (top / foreign).exists()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("folders", "message", "missing"),
    [
        (("data", "_sprawl/manifest", "_sprawl/topics"), "missing data", 1),
        (("_sprawl/topics",), "topic configurations", 0),
    ],
)
async def test_verify_reports_lost_objects(place, top, folders, message, missing):
    (segment,) = segments(place)
    for folder in folders:
        next(top.glob(f"{folder}/*/*")).unlink()
    found, ((key, why),) = verified(place)
    assert (top / key, found.missing_segments) == (segment, missing)
    assert message in why


@pytest.mark.medium
async def test_corrupt_generation_does_not_fence_its_writer(storage, cloud, top):
    max(top.glob("_sprawl/owner/0*")).write_bytes(b"corrupt")
    await storage.publish("a", 1)
    await upload_until(storage, cloud, lambda: cloud.catalogue.segments_count == 2)
    assert cloud.stats().state == "ok"
