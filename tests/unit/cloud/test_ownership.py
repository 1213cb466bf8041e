"""Concurrent writers share ownership checks, but never one that began before their call."""

import asyncio
from contextlib import AsyncExitStack

import msgspec
import pytest

from sprawl.cloud.fencing import generations
from sprawl.cloud.fencing.history import BucketLevel, put_history, read_marker
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import cluster_id_of
from sprawl.cloud.store.prefix import Prefix
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL
from sprawl.errors import Unavailable
from sprawl.log.catalogue.manifest_records import OWNER_KEY
from tests.support.storage.local import Storage
from tests.unit.cloud.tiering import running, upload_until

pytestmark = pytest.mark.parametrize("kind", ["folder"])


@pytest.fixture
async def recorder(tmp_path, worker, place):
    (tmp_path / "data").mkdir()
    storage = Storage(tmp_path / "data", 1, cloud_age_s=3_600)
    storage.open()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(storage.tier.stop)
        cloud = await stack.enter_async_context(running(storage, worker, place))
        await storage.publish("a", 3)
        await upload_until(storage, cloud, lambda: cloud.stats().moved_windows > 0)
        yield cloud.recorder


async def test_waiting_callers_share_a_check(recorder, monkeypatch):
    readers, read_latest = [], generations.read_latest

    async def count_and_read(*arguments):
        readers.append(asyncio.current_task())
        return await read_latest(*arguments)

    monkeypatch.setattr(generations, "read_latest", count_and_read)
    tasks = [
        asyncio.create_task(recorder.ownership.acquire(mark={name: "2020-01-01"}))
        for name in "abcde"
    ]
    await asyncio.gather(*tasks)
    assert sum(task in tasks for task in readers) <= 2
    assert set((await read_latest(recorder.prefix, ())).disposable) == set("abcde")


@pytest.mark.medium
async def test_a_later_call_detects_a_writer_that_the_running_check_missed(recorder, monkeypatch):
    read_latest, later_calls = generations.read_latest, []

    async def read_and_add_other_writer(prefix, hints):
        latest = await read_latest(prefix, hints)
        if not later_calls:
            other = generations.Generation(latest.number + 1, latest.history, "other")
            await generations.create(prefix, other)
            later_calls.extend(asyncio.create_task(recorder.ownership.acquire()) for _ in range(2))
            await asyncio.sleep(0)
        return latest

    monkeypatch.setattr(generations, "read_latest", read_and_add_other_writer)
    await asyncio.gather(recorder.ownership.acquire(), return_exceptions=True)
    for call in later_calls:
        with pytest.raises(Unavailable, match="the bucket is ahead"):
            await call


async def test_a_late_record_from_a_peer_does_not_replace_a_newer_sealed_one(recorder):
    ownership = recorder.ownership
    async with ownership._lock:
        known = ownership.record
        late, sealed = (msgspec.structs.replace(known, serial=known.serial + n) for n in (1, 2))
        await asyncio.gather(
            ownership._disk.put_states({OWNER_KEY: msgspec.json.encode(sealed)}),
            ownership.store_record_if_newer(late),
        )
        # A new coordinator starts from the stored record.
        await ownership._load_record()
        assert ownership.record == sealed


async def test_the_newest_generation_is_found_from_any_hint(worker, place):
    # No cloud tier runs here, because it would add generations of its own.
    remote = RemoteStore(worker, place, timeout_s=30)
    await remote.prepare()
    prefix = Prefix(remote, "cluster/")
    for number in range(14):
        await generations.create(prefix, generations.Generation(number, "h"))
    for hint in range(16):
        for hints in ([hint], [hint, hint + 1]):
            assert (await generations.read_latest(prefix, hints)).number == 13


@pytest.mark.medium
@pytest.mark.parametrize("is_subscriptions", [False, True])
async def test_a_higher_level_is_recorded_before_the_next_write(
    recorder, monkeypatch, is_subscriptions
):
    level, path = SUPPORTED_FEATURE_LEVEL, recorder.prefix.path
    remote, history = recorder.prefix.remote, recorder.ownership.record.history
    assert await read_marker(remote, path) == (history, level)
    await put_history(remote, cluster_id_of(path), history, level=11, create_only=False)
    monkeypatch.setattr(recorder.bucket_level, "_recorded", None)
    if is_subscriptions:
        await recorder.subscriptions_object.upload({b"s" * 9: b"config"}, recorder.epoch)
    else:
        await recorder.ownership.acquire()
    assert await read_marker(remote, path) == (history, level)


@pytest.mark.medium
async def test_the_marker_follows_a_later_finalization(recorder, monkeypatch):
    remote, path, later = recorder.prefix.remote, recorder.prefix.path, SUPPORTED_FEATURE_LEVEL + 1
    monkeypatch.setattr("sprawl.cloud.store.compatibility.SUPPORTED_FEATURE_LEVEL", later)
    await recorder.ownership.acquire()
    assert (await read_marker(remote, path))[1] == SUPPORTED_FEATURE_LEVEL
    monkeypatch.setattr(recorder.bucket_level, "node_level", lambda: later)
    await recorder.ownership.acquire()
    assert (await read_marker(remote, path))[1] == later


@pytest.mark.medium
async def test_raising_the_level_does_not_undo_a_simultaneous_takeover(recorder, monkeypatch):
    remote, path = recorder.prefix.remote, recorder.prefix.path
    await put_history(remote, cluster_id_of(path), "d" * 32, level=11, create_only=False)
    replace_object = remote.replace

    async def replace_after_takeover(*arguments):
        await put_history(remote, cluster_id_of(path), "e" * 32, level=11, create_only=False)
        await replace_object(*arguments)

    monkeypatch.setattr(remote, "replace", replace_after_takeover)
    with pytest.raises(Unavailable, match="has changed"):
        await BucketLevel(recorder.prefix, lambda: "d" * 32, lambda: 12).record()
    assert await read_marker(remote, path) == ("e" * 32, 11)


@pytest.mark.medium
async def test_the_marker_of_another_log_is_not_overwritten(recorder):
    remote, path = recorder.prefix.remote, recorder.prefix.path
    await put_history(remote, cluster_id_of(path), "e" * 32, level=11, create_only=False)
    with pytest.raises(Unavailable, match="belongs to another log"):
        await BucketLevel(recorder.prefix, lambda: "d" * 32, lambda: 12).record()
    assert await read_marker(remote, path) == ("e" * 32, 11)
