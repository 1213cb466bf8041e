"""Builds of several small windows: their upload volume, and their retries after a restart."""

import asyncio
import random
from base64 import b64encode
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import pytest

from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.plan.planner import Tick
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.upload.window_tracker import WindowTracker
from sprawl.errors import Unavailable
from tests.support.storage.local import SECOND, Storage
from tests.unit.cloud.tiering import in_bucket, running, segments, until

pytestmark = [pytest.mark.medium, pytest.mark.parametrize("kind", ["folder"])]
HOUR = 3_600 * SECOND
DAY = 24 * HOUR


@pytest.fixture
async def storage(tmp_path, monkeypatch):
    # The modification times of objects do not follow the test's clock.
    monkeypatch.setattr("sprawl.cloud.commit.grace_periods.ABORTED_GRACE_S", 10**9)
    (tmp_path / "data").mkdir()
    storage = Storage(tmp_path / "data", 1, cloud_age_s=86_400)
    storage.now_ns += -storage.now_ns % DAY
    storage.open()
    yield storage
    await storage.tier.stop()


def advance(storage, cloud, duration_ns):
    storage.now_ns += duration_ns
    cloud._connection.scheduler.notify(Tick())


async def fill_windows(storage, cloud, topics):
    """Seal a window for each topic, and advance the clock until only the first is due."""
    for topic in topics:
        await storage.publish(topic, 2)
        await storage.tier.evict_memory()
        advance(storage, cloud, HOUR)
    await until(lambda: len(cloud._connection.planner._windows) == len(topics))
    advance(storage, cloud, DAY - len(topics) * HOUR)


@pytest.mark.parametrize("step", ["commit", "drop"])
async def test_a_restart_repeats_the_same_build(storage, worker, place, step):
    interrupted = asyncio.Event()
    commit, drop = Recorder.commit_standalone, WindowTracker.drop

    async def commit_one_slot(self, records, *arguments):
        await commit(self, [one for one in records if len(one[1]) > 1][:1], *arguments)
        interrupted.set()
        raise Unavailable("interrupted")

    async def drop_one_window(self, window):
        await drop(self, window)
        interrupted.set()
        await asyncio.Future()

    patches = {
        "commit": patch.object(Recorder, "commit_standalone", commit_one_slot),
        "drop": patch.object(WindowTracker, "drop", drop_one_window),
    }
    # The restarted tier uses the same worker.
    with patches[step], patch.object(worker, "stop"):
        async with running(storage, worker, place) as cloud:
            await fill_windows(storage, cloud, "abcabc")
            await until(interrupted.is_set)
    (segment,) = segments(place)
    end_lsn = storage.tier.windows.all[-1].end_lsn
    await storage.tier.stop()
    storage.number += 1
    storage.open()
    async with running(storage, worker, place) as cloud:
        await until(lambda: all(one.first_lsn >= end_lsn for one in storage.tier.windows.all))
        assert [Path(one.manifest.key).name for one in cloud.catalogue.segments()] == [segment.name]
    assert segments(place) == [segment]
    assert list(in_bucket(place).values()) == [1] * 12
    assert [storage.held(topic)["records"] for topic in "abc"] == [4] * 3


async def test_retention_deletes_an_unfinished_build_only_whole(storage, worker, place):
    with patch.object(Recorder, "commit_standalone", side_effect=Unavailable("down")) as commit:
        async with running(storage, worker, place) as cloud:
            await fill_windows(storage, cloud, "ab")
            await until(lambda: commit.called)
            for topic, windows_count in (("a", 2), ("b", 0)):
                storage.engine.topics.put(topic, {"retention": {"age_s": 60}})
                await storage.tier.maintain()
                assert storage.held(topic)["low_offset"] == 2
                assert len(storage.tier.windows.all) == windows_count


async def test_windows_with_a_short_age_limit_are_not_combined(storage, worker, place):
    async with running(storage, worker, place) as cloud:
        storage.engine.topics.put("c", {"retention": {"age_s": 2 * 86_400}})
        await fill_windows(storage, cloud, "abcc")
        await until(lambda: len(storage.tier.windows.all) <= 2)
    assert (len(segments(place)), len(in_bucket(place))) == (1, 4)


@pytest.mark.long
@pytest.mark.timeout(240)
async def test_upload_volume_of_light_traffic(storage, worker, place, monkeypatch):
    """Each of 200 topics gets 100 random bytes every 30 minutes, for a day."""
    uploaded, put = Counter(), RemoteStore.put

    async def counting_put(self, key, data, **options):
        uploaded[key.split("/")[3]] += len(data)
        return await put(self, key, data, **options)

    monkeypatch.setattr(RemoteStore, "put", counting_put)
    async with running(storage, worker, place) as cloud:
        windows = storage.tier.windows
        for _ in range(48):
            for number in range(200):
                storage.now_ns += random.randrange(SECOND // 100)
                body = b'{"base64":"%s"}' % b64encode(random.randbytes(100))
                storage.engine.publish_json(f"t{number}", body, storage.now_ns)
            storage.schedule_tick()
            await storage.tier.evict_memory()
            advance(storage, cloud, -storage.now_ns % (HOUR // 2))
        for _ in range(54):
            advance(storage, cloud, HOUR // 2)
            # No message reaches the bucket later than its upload age.
            await until(lambda: all(one.newest_ns + DAY > storage.now_ns for one in windows.all))
        await cloud.flush_metadata()
        await cloud.merger.run_pass()
        uploaded["builds"] = cloud._uploads.steps.uploaded_bytes
    (segment,) = segments(place)
    assert list(in_bucket(place).values()) == [1] * 48 * 200
    (manifest,) = segment.parents[2].glob("_sprawl/manifest/*/*")
    uploaded["merge"] = kept_bytes = segment.stat().st_size + manifest.stat().st_size
    print(f"{uploaded.total() / kept_bytes:.2f} times {kept_bytes} bytes: {uploaded}")  # noqa: T201
    assert uploaded.total() <= 2.5 * kept_bytes
