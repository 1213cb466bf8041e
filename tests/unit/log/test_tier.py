"""Sealing, eviction and reads of a disk tier that is near its size limit."""

import asyncio
import gc
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any, cast

import pytest

from sprawl._native import seal_window, topic_id_parse
from sprawl.common.native_types import ReadRequest
from sprawl.log.catalogue.manifest_records import OWNER_KEY
from sprawl.log.catalogue.segments import CloudRange
from sprawl.log.checkpoint.node_time import load_time
from sprawl.log.index.windows import IndexedBatch, Window, Windows
from sprawl.log.read.pages import CloudReadRequest, UnverifiedPage, read_parts
from sprawl.log.seal import sealer
from sprawl.log.store.environment import Environment
from tests.support.storage.local import NOW, SECOND, Storage

_BOUND = 1 << 24


@pytest.fixture
async def storage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Storage:
    """A tier at 85% of its size limit, with a cloud tier that uploads nothing."""
    monkeypatch.setattr(Environment, "used_bytes", lambda _: _BOUND * 85 // 100)
    directory = tmp_path / "data"
    directory.mkdir()
    storage = Storage(directory, 1, disk_bytes_max=_BOUND, cloud_age_s=3_600)
    storage.open()
    storage.tier.use_cloud(lambda _want, _done: None, lambda **_: None)
    return storage


async def test_windows_are_evicted_for_upload_near_the_size_limit(storage: Storage) -> None:
    def can_move() -> bool:
        windows = storage.tier.windows.all
        return bool(windows) and windows[0].end_lsn <= storage.engine.storage.tail_lsn()

    while not can_move():
        await storage.publish("a", 1)
        await storage.tier.maintain()
    await storage.tier.stop()


async def test_sealing_leaves_no_reference_cycle(
    storage: Storage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cycle would keep the bytes of every window in memory until garbage collection."""
    begun, goes_on = threading.Event(), threading.Event()

    def sealed(*window: Any) -> Any:
        begun.set()
        goes_on.wait()
        return seal_window(*window)

    def builds() -> set[Future[Any]]:
        return {found for found in gc.get_objects() if isinstance(found, Future)}

    monkeypatch.setattr(sealer, "seal_window", sealed)
    gc.disable()
    try:
        before = builds()
        await storage.publish("a", 1)
        evicting = asyncio.create_task(storage.tier.evict_memory())
        while not begun.is_set():
            await asyncio.sleep(0)
        goes_on.set()
        await evicting
        assert builds() <= before
    finally:
        gc.enable()
    await storage.tier.stop()


async def test_no_early_seal_while_a_window_awaits_upload(storage: Storage) -> None:
    await storage.publish("a", 1)
    await storage.tier.evict_memory()
    assert len(storage.tier.windows.all) == 1
    for _ in range(3):
        await storage.publish("a", 1)
        await storage.tier.maintain()
    # All later messages end up in one window.
    await storage.tier.evict_memory()
    assert len(storage.tier.windows.all) == 2
    await storage.tier.stop()


async def test_sealing_persists_downtime_intervals(storage: Storage) -> None:
    """Recovery takes its time from the newest window, and would otherwise count the downtime."""
    interval = (NOW, NOW + SECOND)
    storage.engine.clock.add_downtime(*interval)
    await storage.publish("a", 1)
    await storage.tier.evict_memory()
    assert interval in load_time(storage.tier.store.state, storage.tier.windows.all)[1]
    await storage.tier.stop()


async def test_large_and_small_commits_are_reported_in_order(tmp_path: Path) -> None:
    """Python writes the large commit and native code the small one. The loop sees both at once."""
    (tmp_path / "data").mkdir()
    storage = Storage(tmp_path / "data", 1)
    storage.open()
    for size in (80_000, 10):
        end_lsn, before = storage.engine.head_lsn(), storage.tier.committer.stats.log_bytes
        storage.append("a", 1, size)
        while storage.tier.committer.stats.log_bytes - before < storage.engine.head_lsn() - end_lsn:
            # Block the event loop on purpose.
            time.sleep(0.001)  # noqa: ASYNC251
    async with asyncio.timeout(10):
        # The first wait needs the notification. The second checks that the position did not
        # regress.
        await storage.tier.synced.wait(storage.engine.head_lsn())
        await asyncio.sleep(0.01)
        await storage.tier.synced.wait(storage.engine.head_lsn())
    await storage.tier.stop()


async def test_waiting_for_a_sync_commits_a_background_append(tmp_path):
    storage = Storage(tmp_path, 1)
    storage.open()
    before_lsn = storage.engine.head_lsn()
    # No request ends the tick, as during shutdown.
    end_lsn = storage.engine.record_manifests(0, [(OWNER_KEY, b"{}")], NOW)
    async with asyncio.timeout(10):
        await storage.tier.synced.wait(end_lsn)
    await storage.tier.stop()
    assert storage.tier.committer.stats.log_bytes == end_lsn - before_lsn > 0


class Later:
    """Fake windows with offsets 50 to 149, appended one second apart."""

    all: tuple[Window, ...] = ()
    held = tuple(IndexedBatch(n, n, 1, 1, NOW + n * SECOND) for n in range(50, 150))

    def batches(self, _topic_id: int, _partition: int, offset: int) -> Iterator[IndexedBatch]:
        return (batch for batch in self.held if batch.end > offset)

    def batches_since(
        self, _topic_id: int, _partition: int, since_ns: int
    ) -> Iterator[IndexedBatch]:
        return (batch for batch in self.held if batch.append_ns >= since_ns)


@pytest.mark.parametrize("second", [20, 60])
async def test_time_seek_picks_the_tier_with_the_first_match(storage: Storage, second: int) -> None:
    segment = CloudRange("key", b"", 0, 99, 100, 1, NOW, NOW + 99 * SECOND)
    found = read_parts(
        storage.tier.store.payloads,
        cast(Windows, Later()),
        ReadRequest(1, 0, 0, NOW + second * SECOND, 150, 0),
        lambda *_: segment,
        1 << 20,
        report=storage.tier.corruption.record,
    )
    if second < 50:
        assert isinstance(found, CloudReadRequest)
        assert (found.found, found.end) == (segment, 50)
    else:
        assert isinstance(found, UnverifiedPage)
        assert found.located[0].base == second
    await storage.tier.stop()


@pytest.mark.parametrize(("offset", "since_ns"), [(0, 0), (3, 0), (0, NOW + 4 * SECOND)])
async def test_data_in_both_tiers_is_read_from_disk(
    storage: Storage, offset: int, since_ns: int
) -> None:
    await storage.publish("a", 8)
    await storage.tier.evict_memory()
    topic_id = topic_id_parse(storage.held("a")["id"])
    assert topic_id is not None
    # The manifest is committed, but the window is not deleted yet.
    segment = CloudRange("key", b"", 0, 7, 8, 1, NOW + SECOND, NOW + 8 * SECOND)
    found = await storage.tier.pool.run(
        lambda: read_parts(
            storage.tier.store.payloads,
            storage.tier.windows,
            ReadRequest(topic_id, 0, offset, since_ns, 8, 0),
            lambda *_: segment,
            1 << 20,
            report=storage.tier.corruption.record,
        )
    )
    assert not isinstance(found, CloudReadRequest)
    assert (found.located[0].base, found.end) == (3 if offset or since_ns else 0, 8)
    await storage.tier.stop()
