"""Store calls through the worker process: results, errors and worker restarts."""

import asyncio
import os

import psutil
import pytest

from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.location import StoreLocation, parse_location
from sprawl.cloud.store.objects import Upload
from sprawl.errors import ObjectExists, ObjectNotFound, StoreRefused
from sprawl.worker.host import Worker
from tests.support.cloud import servers

KINDS = ["folder", pytest.param("minio", marks=pytest.mark.needs("minio"))]


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
async def test_every_call_reaches_the_store(worker: Worker, place: StoreLocation) -> None:
    store = RemoteStore(worker, place, timeout_s=30)
    await store.prepare()
    data = os.urandom(1_000_000)
    info = await store.put("a/b", data)
    assert (info.key, info.size_bytes) == ("a/b", len(data))
    assert bytes(await store.get("a/b")) == data
    assert bytes(await store.get("a/b", start=10, length=5, is_urgent=False)) == data[10:15]
    assert (await store.head("a/b")).etag == info.etag
    with pytest.raises(ObjectExists):
        await store.put("a/b", b"x", create_only=True)
    await store.put("a/c", b"x", create_only=True)
    assert [found.key for found in await store.page("a/")] == ["a/b", "a/c"]
    assert [found.key for found in await store.page("a/", after="a/b", limit=1)] == ["a/c"]
    await store.delete("a/b")
    with pytest.raises(ObjectNotFound):
        await store.get("a/b")
    assert await store.uploads("") == []
    await store.abort(Upload("a/b", "0123456789abcdef", 0))


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
async def test_store_is_reopened_after_a_worker_restart(
    worker: Worker, place: StoreLocation
) -> None:
    store = RemoteStore(worker, place, timeout_s=30)
    with pytest.raises(ObjectNotFound):
        # Only an explicit ``prepare`` creates the bucket.
        await store.put("a", b"x")
    await store.prepare()
    await store.put("a", b"x")
    process = psutil.Process(worker.pid)
    process.kill()
    while worker.pid == process.pid:
        await asyncio.sleep(0.01)
    assert bytes(await store.get("a")) == b"x"
    assert worker.start_count == 2


@pytest.mark.medium
@pytest.mark.needs("minio")
async def test_wrong_credentials_are_reported_without_leaking_them(
    worker: Worker, minio_place: StoreLocation, caplog: pytest.LogCaptureFixture
) -> None:
    wrong = parse_location(
        minio_place.url,
        bucket=servers.new_bucket(),
        region="us-east-1",
        access_key="unknown-key",
        secret_key="not-the-secret",
    )
    with pytest.raises(StoreRefused, match="does not accept the keys") as caught:
        await RemoteStore(worker, wrong, timeout_s=30).prepare()
    shown = [caplog.text, repr(caught.value), *psutil.Process(worker.pid).cmdline()]
    assert not any("not-the-secret" in text or "unknown-key" in text for text in shown)
