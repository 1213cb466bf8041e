"""A backup of a log whose windows are uploaded before or during the export."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from sprawl._native import slot_of
from sprawl.backup.protocol import BackupRequest
from sprawl.backup.server import BackupServer
from sprawl.backup.slot_export import SlotExport
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.tier import CloudTier
from sprawl.errors import Unavailable
from sprawl.worker.host import Worker
from tests.support.storage.backups import Hook, restored
from tests.support.storage.local import SECOND, Storage
from tests.unit.cloud.tiering import EACH, is_uploaded, running, upload_until

pytestmark = pytest.mark.parametrize("kind", ["folder"])

# Shares a slot, and therefore an upload watermark, with topic "a".
NEIGHBOR = next(name for n in range(1 << 20) if slot_of(name := f"t{n}", 0) == slot_of("a", 0))


@pytest.fixture
async def source(tmp_path: Path) -> AsyncIterator[Storage]:
    (tmp_path / "source").mkdir()
    storage = Storage(tmp_path / "source", 1, cloud_age_s=3_600)
    storage.open()
    yield storage
    await storage.tier.stop()


def offsets(storage: Storage, topic: str) -> tuple[int, int]:
    partition = storage.held(topic)
    return partition["low_offset"], partition["high_offset"]


@pytest.mark.medium
async def test_uploaded_window_that_is_still_on_disk_is_replaced_by_its_segment(
    worker: Worker, place: StoreLocation, source: Storage, tmp_path: Path
) -> None:
    """The segment must also hold the end offset of a partition whose messages have expired."""
    source.engine.topics.put(NEIGHBOR, {"ttl_s": 60})
    await source.publish(NEIGHBOR, 3)
    source.now_ns += 600 * SECOND
    await source.publish("a", EACH)
    source.tier.pins.is_pinned = lambda: True
    async with running(source, worker, place) as cloud:
        await upload_until(source, cloud, lambda: is_uploaded(source, "a"))

    twin = await restored(source, tmp_path / "backup")
    assert not twin.tier.windows.all
    assert [offsets(twin, topic) for topic in (NEIGHBOR, "a")] == [(0, 3), (0, EACH)]
    await twin.tier.stop()


@pytest.mark.medium
async def test_messages_uploaded_during_a_backup_are_in_its_log(
    worker: Worker, place: StoreLocation, source: Storage, tmp_path: Path
) -> None:
    async with running(source, worker, place) as cloud:
        await source.publish("a", EACH)
        await upload_until(source, cloud, lambda: cloud.stats().moved_windows > 0)
        await source.publish(NEIGHBOR, EACH)

        async def upload(request: BackupRequest) -> None:
            if request.step == "entries":
                await upload_until(source, cloud, lambda: is_uploaded(source, NEIGHBOR))

        twin = await restored(source, tmp_path / "backup", upload)
    assert is_uploaded(twin, "a")
    assert not is_uploaded(twin, NEIGHBOR)
    assert [offset for offset, _ in (await twin.messages(NEIGHBOR))[NEIGHBOR]] == [*range(EACH)]
    await twin.tier.stop()


def release_before_first_batch(source: Storage, cloud: CloudTier, count: int) -> Hook:
    """Let ``count`` windows move to the bucket despite the backup, as they do at the size limit."""
    source.tier.pins.is_pinned = lambda: cloud.stats().moved_windows >= allowed
    allowed = 0

    async def hook(request: BackupRequest) -> None:
        nonlocal allowed
        if request.database == "log" and not allowed:
            allowed = count
            await upload_until(source, cloud, lambda: cloud.stats().moved_windows >= count)

    return hook


@pytest.fixture
def with_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    next_batches = SlotExport.next_batches
    monkeypatch.setattr(
        SlotExport, "next_batches", lambda self, **_: next_batches(self, has_peers=True)
    )


@pytest.mark.medium
@pytest.mark.usefixtures("with_peers")
async def test_cluster_skips_a_deleted_window_that_its_watermarks_cover(
    worker: Worker, place: StoreLocation, source: Storage, tmp_path: Path
) -> None:
    async with running(source, worker, place) as cloud:
        hook = release_before_first_batch(source, cloud, 1)
        await source.publish("a", EACH)
        await upload_until(source, cloud, lambda: is_uploaded(source, "a"))
        await source.publish(NEIGHBOR, EACH)
        twin = await restored(source, tmp_path / "backup", hook)
    assert is_uploaded(twin, "a")
    assert [offset for offset, _ in (await twin.messages(NEIGHBOR))[NEIGHBOR]] == [*range(EACH)]
    await twin.tier.stop()


@pytest.mark.medium
@pytest.mark.usefixtures("with_peers")
async def test_cluster_starts_over_if_an_unread_window_is_uploaded_and_deleted(
    worker: Worker, place: StoreLocation, source: Storage, tmp_path: Path
) -> None:
    async with running(source, worker, place) as cloud:
        hook = release_before_first_batch(source, cloud, 1)
        await source.publish("a", EACH)
        with pytest.raises(Unavailable, match="to the bucket before they were copied"):
            await restored(source, tmp_path / "backup", hook)


@pytest.mark.medium
async def test_single_node_replaces_a_deleted_window_by_its_segment(
    worker: Worker, place: StoreLocation, source: Storage, tmp_path: Path
) -> None:
    async with running(source, worker, place) as cloud:
        hook = release_before_first_batch(source, cloud, 1)
        await source.publish("a", EACH)
        await source.tier.evict_memory()
        await source.publish(NEIGHBOR, EACH)
        twin = await restored(source, tmp_path / "backup", hook)
    assert is_uploaded(twin, "a")
    assert not is_uploaded(twin, NEIGHBOR)
    assert offsets(twin, "a") == (0, EACH)
    assert [offset for offset, _ in (await twin.messages(NEIGHBOR))[NEIGHBOR]] == [*range(EACH)]
    await twin.tier.stop()


@pytest.mark.medium
async def test_segments_are_not_compacted_while_the_log_is_copied(
    worker: Worker, place: StoreLocation, source: Storage
) -> None:
    async with running(source, worker, place) as cloud:
        await source.publish("a", EACH)
        await upload_until(source, cloud, lambda: cloud.stats().moved_windows > 0)
        server = BackupServer(source.engine, source.tier, cloud)
        for step in ("pause", "begin", "seal", "keep_alive"):
            await server.advance(BackupRequest(step, "session", node="n"))
        (key,) = (one.manifest.key for one in cloud.catalogue.segments())
        with pytest.raises(Unavailable, match="a backup is copying"):
            await cloud.revisions.replace(key, [], lambda: None)
        await server.advance(BackupRequest("abort", "session", node="n"))
        await cloud.revisions.replace(key, [], lambda: None)
