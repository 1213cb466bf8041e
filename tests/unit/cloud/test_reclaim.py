"""Passes that rewrite segments without their removed messages, and uploads that omit them."""

import asyncio
from pathlib import Path

import pytest

from sprawl._native import SegmentManifest
from sprawl.cloud.cleanup import reclaimer
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.tools.listing import list_segments
from sprawl.cloud.tools.verify import verify
from sprawl.cloud.upload.builder import BuildLost
from sprawl.errors import Unavailable
from sprawl.system.clock import SystemClock
from tests.support.storage.local import SECOND, Storage
from tests.unit.cloud.stores import new_store
from tests.unit.cloud.tiering import running, segments, upload, upload_until

pytestmark = [pytest.mark.medium, pytest.mark.parametrize("kind", ["folder"])]


@pytest.fixture
async def storage(tmp_path):
    (tmp_path / "data").mkdir()
    # A busy topic has over 1 MiB in one window, so no seal may fall inside its messages.
    storage = Storage(tmp_path / "data", 1, cloud_age_s=3_600, window_bytes=2 << 20)
    storage.open()
    yield storage
    await storage.tier.stop()


@pytest.fixture
async def cloud(storage, worker, place, monkeypatch):
    for name in ("_POLL_S", "_RETRY_S", "_EXPIRY_RESOLUTION_S"):
        monkeypatch.setattr(reclaimer, name, 0.01)
    async with running(storage, worker, place) as cloud:
        yield cloud


async def poll_pass(cloud, is_reached=lambda progress: progress.is_done, request_id="request"):
    async with asyncio.timeout(60):
        while True:
            if is_reached(progress := await cloud.reclaimer.request_full_pass(request_id)):
                return progress
            await asyncio.sleep(0.01)


def row_counts(place):
    """Verify the bucket, and return the number of rows in each segment."""
    bucket = Bucket(new_store(place), "0" * 32, SystemClock())
    verify(bucket, lambda key, why: pytest.fail(f"{key}: {why}"))
    counts = [
        SegmentManifest(bucket.read(one.manifest_key)).records
        for one in list_segments(bucket, pytest.fail).segments
    ]
    assert len(counts) == len(segments(place))
    return sorted(counts)


async def test_only_a_full_pass_rewrites_a_mostly_live_segment(storage, cloud, place):
    await upload(storage, cloud, a=50)
    storage.engine.topics.purge("a", [1])
    await cloud.reclaimer.run_periodic_pass()
    assert row_counts(place) == [50]
    assert (await poll_pass(cloud)).rewritten_segments == 1
    assert row_counts(place) == [49]
    assert (await poll_pass(cloud, request_id="again")).rewritten_segments == 0


async def test_a_pass_waits_for_a_backup(storage, cloud, place):
    await upload(storage, cloud, a=3, b=1)
    storage.engine.topics.purge("a", [3])
    cloud.revisions.is_backup_running = lambda: True
    progress = await poll_pass(cloud, lambda progress: "backup" in progress.error)
    assert (progress.is_done, progress.remaining_segments, row_counts(place)) == (False, 1, [4])
    cloud.revisions.is_backup_running = lambda: False
    assert ((await poll_pass(cloud)).error, row_counts(place)) == ("", [1])


async def test_a_deleted_topic_stays_while_it_can_be_undeleted(storage, cloud, place):
    await upload(storage, cloud, a=3, b=1)
    storage.engine.topics.delete("a", storage.now_ns)
    await poll_pass(cloud)
    assert row_counts(place) == [4]
    storage.now_ns += 30 * 86_400 * SECOND
    storage.engine.sweep(storage.now_ns)
    await poll_pass(cloud, request_id="later")
    assert row_counts(place) == [1]


async def test_a_corrupt_segment_is_reported_and_blocks_no_other(storage, cloud, place):
    for _ in range(3):
        await upload(storage, cloud, a=3, b=1)
    corrupt = segments(place)[0]
    corrupt.write_bytes(corrupt.read_bytes()[::-1])
    storage.engine.topics.purge("a", [9])
    progress = await poll_pass(cloud)
    assert (progress.rewritten_segments, progress.remaining_segments) == (2, 1)
    assert corrupt.name in progress.error


@pytest.mark.long
@pytest.mark.parametrize("method", ["put", "delete"])
async def test_an_interrupted_batch_is_finished(storage, cloud, place, monkeypatch, method):
    for _ in range(3):
        await upload(storage, cloud, a=3, b=1)
    storage.engine.topics.purge("a", [9])
    request, keys = getattr(cloud.recorder.prefix, method), []

    async def fail_once(key, *arguments, **options):
        if "/manifest/" in key:
            keys.append(key)
            if len(keys) == 2:
                raise Unavailable("the store is down")
        return await request(key, *arguments, **options)

    monkeypatch.setattr(cloud.recorder.prefix, method, fail_once)
    assert ((await poll_pass(cloud)).error, row_counts(place)) == ("", [1, 1, 1])


async def test_the_retry_of_a_commit_keeps_a_later_revision(storage, cloud, place, monkeypatch):
    async def fail(_keys):
        monkeypatch.undo()
        raise Unavailable("the store is down")

    monkeypatch.setattr(cloud.recorder, "register_committed_segments", fail)
    await storage.publish("a", 10)
    await upload_until(storage, cloud, lambda: cloud.stats().error)
    storage.engine.topics.purge("a", [6])
    monkeypatch.setattr("sprawl.cloud.commit.usage_tracking.SPACE_AMPLIFICATION_MAX", 1)
    await cloud.reclaimer.run_periodic_pass()
    assert row_counts(place) == [4]
    await upload(storage, cloud)
    storage.engine.topics.purge("a", [9])
    assert ((await poll_pass(cloud)).error, row_counts(place)) == ("", [1])


async def test_a_purge_during_an_outage_reaches_the_waiting_build(
    storage, cloud, place, monkeypatch
):
    async def fail(_keys):
        monkeypatch.undo()
        storage.engine.topics.purge("a", [3])
        raise Unavailable("the store is down")

    monkeypatch.setattr(cloud.recorder, "begin_upload", fail)
    await upload(storage, cloud, a=3, b=1)
    assert row_counts(place) == [1]


async def test_busy_topics_are_separated_by_retention(storage, cloud, place):
    for topic, age_s in (("hour", 3_600), ("hours", 7_200), ("month", 30 * 86_400)):
        storage.engine.topics.put(topic, {"retention": {"age_s": age_s}})
    await upload(storage, cloud, hours=1, month=2, unlimited=3, hour=600)
    assert row_counts(place) == [5, 601]


async def test_a_retry_with_fewer_segments_leaves_none_behind(storage, cloud, place, monkeypatch):
    storage.engine.topics.put("busy", {"retention": {"age_s": 3_600}})
    commit, first_counts = cloud.recorder.commit_standalone, []

    async def commit_without_watermarks(recorded, *arguments):
        monkeypatch.undo()
        await commit([(slot, parts) for slot, (*parts, _) in recorded if parts], *arguments)
        first_counts.extend(row_counts(place))
        storage.engine.topics.put("busy", {"retention": {"age_s": 0}})
        raise BuildLost("interrupted")

    monkeypatch.setattr(cloud.recorder, "commit_standalone", commit_without_watermarks)
    await upload(storage, cloud, quiet=1, busy=600)
    assert (first_counts, row_counts(place)) == ([1, 600], [601])
    keys = {Path(part.key).name for _, part in cloud.catalogue.manifest_parts()}
    assert keys == {path.name for path in segments(place)}
