"""Merges on one node: their schedule, interruptions, and races with other changes of segments."""

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from sprawl._native import slot_of
from sprawl.cloud.cleanup import reclaimer, trash
from sprawl.cloud.commit import grace_periods
from sprawl.cloud.merge import candidates, committer, merger, selection, staging
from sprawl.cloud.merge.read_repair import RepairSegment
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import cluster_prefix, object_day
from sprawl.cloud.tools.verify import verify
from sprawl.cloud.wiring.maintenance import Maintenance
from sprawl.errors import StartError, Unavailable
from sprawl.log.catalogue.updates import overwriting_updates
from sprawl.system.clock import SystemClock
from tests.models.segment import rows_from
from tests.support.nodes.variants.merging import STEPS, after_step
from tests.support.storage.local import SECOND, Storage
from tests.unit.cloud.stores import new_store
from tests.unit.cloud.tiering import in_bucket, running, segments, until, upload

pytestmark = [pytest.mark.medium, pytest.mark.parametrize("kind", ["folder"])]
DAY = 86_400 * SECOND


@pytest.fixture
async def storage(tmp_path):
    (tmp_path / "data").mkdir()
    storage = Storage(tmp_path / "data", 1, cloud_age_s=3_600)
    storage.now_ns += -storage.now_ns % DAY
    storage.open()
    yield storage
    await storage.tier.stop()


@pytest.fixture
async def cloud(storage, worker, place, monkeypatch):
    """A running tier that merges, cleans up and recovers only when the test asks."""
    monkeypatch.setattr(merger.Merger, "run", lambda _: asyncio.sleep(0))
    monkeypatch.setattr(Maintenance, "_finish_replacements", lambda _: None)
    monkeypatch.setattr("sprawl.cloud.plan.planner.JANITOR_INTERVAL_S", 10**9)
    # The modification times of objects do not follow the test's clock.
    monkeypatch.setattr(grace_periods, "ABORTED_GRACE_S", 10**9)
    monkeypatch.setattr(reclaimer, "_EXPIRY_RESOLUTION_S", 0)
    async with running(storage, worker, place) as cloud:
        yield cloud


@pytest.fixture
def top(place):
    return Path(place.folder, place.bucket, cluster_prefix("0" * 32))


async def upload_builds(storage, cloud, count=3):
    for _ in range(count):
        await upload(storage, cloud, a=2, b=1)


async def merge(storage, cloud, after_days=2):
    storage.now_ns += after_days * DAY
    await cloud.flush_metadata()
    await cloud.merger.run_pass()


async def fail():
    raise Unavailable("the store is down")


async def fork(cloud):
    await cloud.fencing.start_fork()
    await until(lambda: not cloud.fencing.is_forking)
    return cloud.fencing.fork_status


async def interrupt_merge(storage, cloud, step):
    with after_step(step, fail), pytest.raises(Unavailable, match="is down"):
        await merge(storage, cloud)


def verified_rows(place, cluster_id="0" * 32):
    bucket = Bucket(new_store(place), cluster_id, SystemClock())
    return verify(bucket, lambda key, why: pytest.fail(f"{key}: {why}")).records


def contents(cloud, place):
    """Check that the log and the bucket agree, and return the numbers of segments and rows."""
    names = {Path(one.manifest.key).name for one in cloud.catalogue.segments()}
    assert names == {path.name for path in segments(place)}
    assert set(in_bucket(place).values()) <= {1}
    return len(names), verified_rows(place)


async def erase(cloud):
    while not (await cloud.reclaimer.request_full_pass("erase")).is_done:
        await asyncio.sleep(0.01)


async def test_each_day_is_merged_once_after_its_uploads(storage, cloud, place, top):
    await upload_builds(storage, cloud)
    await merge(storage, cloud, after_days=0)
    assert contents(cloud, place) == (3, 9)
    # This build has a segment in each of two days.
    storage.now_ns += -storage.now_ns % DAY - 2 * SECOND
    await upload_builds(storage, cloud)
    held = storage.held("a")
    await merge(storage, cloud)
    assert (contents(cloud, place), storage.held("a")) == ((3, 18), held)
    assert len(list(top.glob("_sprawl/topics/*/*"))) == 2
    assert len(list(top.glob("_sprawl/trash/data/*/*"))) == 7
    assert cloud.recorder.ownership.disposable == {}
    merged = set(segments(place))
    await merge(storage, cloud)
    assert set(segments(place)) == merged

    storage.engine.topics.purge("a", [12])
    storage.engine.topics.purge("b", [6])
    await storage.tier.maintenance.step()
    for _ in range(2):
        await cloud.janitor.clean_up()
        storage.now_ns += DAY
    assert (contents(cloud, place), list(top.glob("_sprawl/topics/*/*"))) == ((0, 0), [])


@pytest.mark.long
async def test_a_full_merge_does_not_wait_for_the_day(storage, cloud, place, monkeypatch):
    monkeypatch.setattr(selection, "MERGE_BUILDS_MAX", 3)
    monkeypatch.setattr(candidates, "_SEGMENTS_PER_REQUEST", 2)
    await upload_builds(storage, cloud, 8)
    await merge(storage, cloud, after_days=0)
    assert contents(cloud, place) == (4, 24)
    await merge(storage, cloud, after_days=0)
    await upload_builds(storage, cloud, 2)
    await merge(storage, cloud, after_days=0)
    assert contents(cloud, place) == (4, 30)


@pytest.mark.usefixtures("kind")
async def test_a_window_is_sealed_at_midnight(storage):
    await storage.publish("a", 1)
    for count in range(2):
        await storage.tier.tick()
        assert storage.tier.sealer._is_sealing + len(storage.tier.windows.all) == count
        storage.now_ns += DAY
    await until(lambda: storage.tier.windows.all)


async def test_merging_waits_for_short_retention(storage, cloud, place):
    storage.engine.topics.put("b", {"retention": {"age_s": 7 * 86_400}})
    await upload_builds(storage, cloud)
    await merge(storage, cloud)
    assert len(segments(place)) == 3
    await merge(storage, cloud, after_days=8)
    assert len(segments(place)) == 1


@pytest.mark.long
async def test_a_failure_at_each_step_is_recovered(storage, cloud, place, monkeypatch):
    monkeypatch.setattr(committer, "MANIFEST_BATCH_BYTES", 1)
    monkeypatch.setattr(staging, "SEGMENT_BYTES", 1)
    for count, step in enumerate(STEPS, 1):
        await upload_builds(storage, cloud, 2)
        await interrupt_merge(storage, cloud, step)
        assert verified_rows(place) == 6 * count, step
        await cloud.janitor.clean_up()
        await merge(storage, cloud)
        assert contents(cloud, place) == (4 * count, 6 * count), step


async def test_a_merge_whose_staged_objects_expired_is_discarded(storage, cloud, place, top):
    await upload_builds(storage, cloud)
    await interrupt_merge(storage, cloud, "copy segment")
    shutil.rmtree(top / "_sprawl/trash")
    await cloud.janitor.clean_up()
    assert contents(cloud, place) == (3, 9)


async def test_a_late_record_does_not_undo_an_erasure(storage, cloud, place, top):
    await upload_builds(storage, cloud)
    await interrupt_merge(storage, cloud, "record")
    (record,) = top.glob("_sprawl/manifest/*/ffffffff*")
    delayed = record.rename(top / "delayed")
    storage.engine.topics.purge("a", [1])
    await erase(cloud)
    delayed.rename(record)
    await cloud.janitor.clean_up()
    assert (contents(cloud, place), record.exists()) == ((3, 8), False)


@pytest.mark.long
@pytest.mark.parametrize("step", ["stage", "record"])
async def test_rows_erased_during_a_merge_stay_erased(storage, cloud, place, step):
    async def purge():
        storage.engine.topics.purge("a", [3])
        await (erase(cloud) if step == "stage" else cloud.reclaimer.request_full_pass("erase"))

    await upload_builds(storage, cloud)
    with after_step(step, purge):
        await merge(storage, cloud)
    await erase(cloud)
    assert verified_rows(place) == 6
    await merge(storage, cloud)
    assert contents(cloud, place) == (1, 6)


async def test_a_backup_sees_no_partial_merge(storage, cloud, place, monkeypatch):
    monkeypatch.setattr(committer, "_BACKUP_POLL_S", 0.01)
    monkeypatch.setattr(committer, "MANIFEST_BATCH_BYTES", 1)
    await upload_builds(storage, cloud)
    polls = []
    cloud.revisions.is_backup_running = lambda: polls.append(len(segments(place))) or len(polls) < 3
    await interrupt_merge(storage, cloud, "first slot")
    async with cloud.pause_commits():
        assert (polls, contents(cloud, place)) == ([3, 3, 3], (1, 9))


async def test_the_builds_around_a_corrupt_one_are_merged(storage, cloud, place):
    await upload_builds(storage, cloud, 5)
    corrupt = sorted(segments(place), key=lambda path: path.stat().st_mtime_ns)[2]
    intact = corrupt.read_bytes()
    corrupt.write_bytes(intact[::-1])
    await merge(storage, cloud)
    corrupt.write_bytes(intact)
    assert contents(cloud, place) == (3, 15)
    await merge(storage, cloud)
    assert contents(cloud, place) == (1, 15)


async def test_a_slot_that_lost_a_replacement_gets_it_again(storage, cloud, place, monkeypatch):
    await upload_builds(storage, cloud)
    with monkeypatch.context() as patch:
        keys_by_slot = committer._keys_by_slot
        patch.setattr(committer, "_keys_by_slot", lambda one: dict([keys_by_slot(one).popitem()]))
        with pytest.raises(Unavailable, match="still references"):
            await merge(storage, cloud)
        assert len(segments(place)) == 4
        patch.setattr(committer.MergeCommitter, "_update_inventory", lambda *_: asyncio.sleep(0))
        patch.setattr(committer, "_keys_by_slot", lambda _: {})
        async with cloud.pause_commits():
            assert (len(segments(place)), cloud.catalogue.segments_count) == (1, 4)
    await cloud.janitor.clean_up()
    await cloud.merger.run_pass()
    await cloud.recorder.reconcile()
    assert contents(cloud, place) == (1, 9)


async def merge_and_roll_back(storage, cloud, top, topics):
    """Merge three builds, and leave the slots of ``topics`` with only the first two."""
    catalogue, slots = cloud.catalogue, [slot_of(topic, 0) for topic in topics]

    def parts():
        return {key: one.encode() for slot in slots for key, one in catalogue.manifest_parts(slot)}

    def roll_back():
        catalogue.remove_parts(list(parts()))
        catalogue.apply(overwriting_updates(older.items(), 0))

    await upload_builds(storage, cloud, 2)
    older = parts()
    await upload_builds(storage, cloud, 1)
    await merge(storage, cloud)
    await storage.tier.committer.execute(roll_back)
    shutil.rmtree(top / "_sprawl/trash")


async def readable_rows(cloud, topic):
    """Count the rows that a slot's manifest parts decode from the bucket."""
    count = 0
    for _, part in list(cloud.catalogue.manifest_parts(slot_of(topic, 0))):
        data = await cloud.recorder.prefix.get(part.key)
        for span in part.partitions:
            count += part.page(0, data, rows_from(*span.partition_id, 0), 1 << 20)[2]
    return count


@pytest.mark.long
@pytest.mark.parametrize(
    ("topics", "step"), [("a", ""), ("a", "record"), ("ab", "copy topics"), ("ab", "first slot")]
)
async def test_a_slot_without_the_last_input_keeps_the_others(
    storage, cloud, place, top, monkeypatch, topics, step
):
    monkeypatch.setattr(committer, "MANIFEST_BATCH_BYTES", 1)
    await merge_and_roll_back(storage, cloud, top, topics)
    await cloud.janitor.clean_up()
    if step:
        await interrupt_merge(storage, cloud, step)
    await cloud.merger.run_pass()
    await cloud.recorder.reconcile()
    expected = [4, 2 if "b" in topics else 3]
    assert [await readable_rows(cloud, topic) for topic in "ab"] == expected
    assert contents(cloud, place) == (1, sum(expected))


async def request_repair(cloud, part):
    while True:
        with suppress(Unavailable):
            return bool(await cloud.read_repair.serve(RepairSegment(part.encode())))
        await asyncio.sleep(0.01)


@pytest.mark.long
@pytest.mark.parametrize("is_intact", [True, False])
async def test_a_read_repairs_a_missed_merge_unless_its_output_is_corrupt(
    storage, cloud, place, top, is_intact
):
    await merge_and_roll_back(storage, cloud, top, "a")
    (output,) = segments(place)
    output.write_bytes(output.read_bytes()[:: 1 if is_intact else -1])
    _, part = next(cloud.catalogue.manifest_parts(slot_of("a", 0)))
    assert await request_repair(cloud, part) == is_intact
    assert await cloud.read_repair.request(part) == is_intact
    if is_intact:
        assert await readable_rows(cloud, "a") == 4


async def test_a_read_repairs_a_missed_revision(storage, cloud):
    await upload(storage, cloud, a=1, b=1)
    key, part = next(cloud.catalogue.manifest_parts(slot_of("a", 0)))
    assert not await cloud.read_repair.request(part)
    storage.engine.topics.purge("b", [1])
    await erase(cloud)
    updates = overwriting_updates([(key, part.encode())], 0)
    await storage.tier.committer.execute(lambda: cloud.catalogue.apply(updates))
    assert await request_repair(cloud, part)
    assert await cloud.read_repair.request(part)
    assert await readable_rows(cloud, "a") == 1


async def test_a_restored_log_that_lacks_a_merged_build_does_not_start(storage, cloud):
    await upload_builds(storage, cloud)
    await merge(storage, cloud)
    merged = [key for key, _ in cloud.catalogue.manifest_parts()]
    await upload_builds(storage, cloud, 1)
    await cloud.session._require_bucket_not_ahead({})
    cloud.session._checked_builds.clear()
    await storage.tier.committer.execute(lambda: cloud.catalogue.remove_parts(merged))
    with pytest.raises(StartError, match="tier restore"):
        await cloud.session._require_bucket_not_ahead({})


async def test_an_output_is_kept_for_a_slot_that_missed_its_merge(storage, cloud, top):
    await merge_and_roll_back(storage, cloud, top, "a")
    storage.engine.topics.purge("b", [3])
    await storage.tier.maintenance.step()
    for _ in range(3):
        await cloud.janitor.clean_up()
        storage.now_ns += DAY
    await cloud.merger.run_pass()
    assert await readable_rows(cloud, "a") == 4


@pytest.mark.long
@pytest.mark.parametrize("copied_at", ["before the merge", "first slot", "before the last upload"])
async def test_an_old_copy_of_the_log_loses_no_merged_rows(
    storage, cloud, worker, place, top, monkeypatch, copied_at
):
    copy = Storage(storage.directory.with_name("copy"), 2, cloud_age_s=3_600)

    async def copy_log(moment):
        if moment == copied_at and not copy.directory.exists():
            await storage.tier.committer.execute(
                lambda: shutil.copytree(storage.directory, copy.directory)
            )

    monkeypatch.setattr(committer, "MANIFEST_BATCH_BYTES", 1)
    await upload_builds(storage, cloud, 2)
    await storage.publish("a", 1)
    await storage.tier.evict_memory()
    await copy_log("before the last upload")
    await upload(storage, cloud, a=1, c=1)
    await copy_log("before the merge")
    with after_step("first slot", lambda: copy_log("first slot")):
        await merge(storage, cloud)
    shutil.rmtree(top / "_sprawl/trash")
    copy.now_ns = storage.now_ns
    copy.open()
    try:
        async with running(copy, worker, place) as other:
            await until(lambda: other.stats().is_fenced)
            expected, owned = [6, 2, 1], set(top.glob("**/day=*/*"))
            if copied_at == "before the last upload":
                expected = [5, 2, 0]
                assert await other.recorder.unknown_builds(only_recent=False) == (True, set())
                with pytest.raises(StartError, match="tier restore"):
                    await other.session._require_bucket_not_ahead(
                        dict.fromkeys(range(4096), (9, 9))
                    )
                for step in ("first slot", "copy topics"):
                    with after_step(step, fail):
                        assert "is down" in await fork(other)
            assert await fork(other) == ""
            await upload(copy, other, b=1)
            expected[1] += 1
            assert [await readable_rows(other, topic) for topic in "abc"] == expected
            assert verified_rows(place, other.recorder.ownership.record.fork_id) == sum(expected)
            assert set(top.glob("**/day=*/*")) == owned
    finally:
        await copy.tier.stop()


async def test_a_full_trash_is_emptied_in_the_background(storage, cloud, top, monkeypatch):
    await upload_builds(storage, cloud)
    await merge(storage, cloud)
    monkeypatch.setattr(trash, "_INLINE_OBJECTS_MAX", 2)
    monkeypatch.setattr(grace_periods, "ABORTED_GRACE_S", -(10**9))
    await cloud.janitor.clean_up()
    await until(lambda: not list(top.glob("_sprawl/trash/**/day=*/*")))


@pytest.mark.long
async def test_maintenance_lists_only_a_few_days(storage, cloud, top, monkeypatch):
    for _ in range(12):
        await upload(storage, cloud, a=1)
        storage.now_ns += DAY
    await cloud.janitor.clean_up()
    await cloud.recorder.reconcile()
    await merge(storage, cloud)
    page, serve, keys = RemoteStore.page, cloud.slots.serve, set()

    async def recording_page(*arguments, **options):
        found = await page(*arguments, **options)
        keys.update(info.key.removeprefix(cloud.recorder.prefix.path) for info in found)
        return found

    async def recording_serve(request):
        report = await serve(request)
        keys.update(report.segments)
        return report

    monkeypatch.setattr(RemoteStore, "page", recording_page)
    monkeypatch.setattr(cloud.slots, "serve", recording_serve)
    cloud.recorder.lead(1)
    await cloud.janitor.clean_up()
    await cloud.recorder.reconcile()
    await cloud.reclaimer.run_periodic_pass()
    await upload(storage, cloud, a=1)
    await merge(storage, cloud)
    assert 0 < len(set(map(object_day, keys)) - {""}) <= 5
