"""Pages that one native call reads from the log files."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from sprawl._native import PageLoader, decode_envelopes, topic_id_parse
from sprawl.common.native_types import ReadRequest
from sprawl.log.read import disk_loader, pages
from sprawl.log.read.disk_loader import DiskLoader
from tests.support.storage.local import Storage
from tests.support.storage.payloads import flip_byte

COUNT = 24


@pytest.fixture
async def storage(tmp_path: Path) -> AsyncIterator[Storage]:
    """Two interleaved topics on disk, each with batches of equal size."""
    storage = Storage(tmp_path, 1)
    storage.open()
    for _ in range(COUNT // 2):
        await storage.publish("a", 2)
        await storage.publish("b", 1)
    await storage.tier.evict_memory()
    yield storage
    await storage.tier.stop()


def located(storage: Storage):
    topic_id = topic_id_parse(storage.held("a")["id"])
    return ReadRequest(topic_id, 0, 0, 0, COUNT, 0), list(
        storage.tier.windows.batches(topic_id, 0, 0)
    )


def stored(storage: Storage, batches) -> bytes:
    return b"".join(storage.tier.store.payloads.read(one.lsn, one.length) for one in batches)


async def test_a_buffer_is_not_reused_while_its_page_exists(storage, monkeypatch):
    request, batches = located(storage)
    monkeypatch.setattr(disk_loader, "DISK_PAGE_BUFFER_BYTES", 3 * batches[0].length)
    monkeypatch.setattr(disk_loader, "DISK_PAGE_POOL_BYTES_MAX", 12 * batches[0].length)
    loader, kept = DiskLoader(storage.tier.store.payloads, storage.tier.windows), []
    for first in range(COUNT - 3):
        some = batches[first : first + 3]
        loader.load(request, COUNT, batches[-2:], None)
        kept.append((loader.load(request, COUNT, some, None), stored(storage, some)))
    loader.release_buffers()
    assert all(page.export()[0] == expected for page, expected in kept)


async def test_prefetching_beyond_the_end_of_the_log_is_harmless(storage, monkeypatch):
    request, batches = located(storage)
    monkeypatch.setattr(disk_loader, "_device_blocks_read", iter(range(99)).__next__)
    loader = DiskLoader(storage.tier.store.payloads, storage.tier.windows)
    sparse, beyond = batches[::8], lambda: [(1 << 40, 1 << 20)]
    loaded = [loader.load(request, COUNT, sparse, beyond) for _ in range(2)]
    assert [page.export()[0] for page in loaded] == [stored(storage, sparse)] * 2


def load_direct(storage: Storage, request, batches):
    entries = [(one.lsn, one.length) for one in batches]

    def read(reader):
        reader.evict_from_cache()
        offsets = [one.base for one in batches]
        return PageLoader(1 << 20, 1 << 20).load(
            request, batches[-1].end, entries, offsets, reader, is_direct=True
        )

    return storage.tier.store.payloads.with_extents(entries, read)


@pytest.mark.parametrize("step", [1, 3, COUNT])
async def test_a_direct_read_returns_the_stored_bytes(storage, step):
    request, batches = located(storage)
    expected = stored(storage, batches[::step])
    assert load_direct(storage, request, batches[::step]).export()[0] == expected


async def test_small_scattered_batches_do_not_take_a_block_of_memory_each(storage):
    await storage.publish("a", 1_200, size=10)
    await storage.tier.evict_memory()
    request, batches = located(storage)
    page = load_direct(storage, request, batches[::2])
    assert page.export()[0] == stored(storage, batches[::2])
    assert page.memory_bytes < 1 << 20


async def test_a_direct_read_rejects_corrupt_and_truncated_files(storage):
    request, batches = located(storage)
    flip_byte(storage.tier.store, batches[5].lsn + 1_000)
    assert load_direct(storage, request, batches) is None
    assert load_direct(storage, request, batches[6:]) is not None
    for path in (storage.directory / "log/files").iterdir():
        os.truncate(path, 8192)
    assert load_direct(storage, request, batches[6:]) is None


async def test_a_large_page_has_more_batches(storage, monkeypatch):
    request, batches = located(storage)
    monkeypatch.setattr(pages, "DISK_PAGE_BYTES", 2 * batches[0].length)
    small = await storage.tier.reader.page(request)
    large = await storage.tier.reader.page(request._replace(records=pages.LARGE_PAGE + 4))
    assert (small.end, large.end) == (2, 8)


@pytest.mark.parametrize("is_stale", [False, True])
async def test_a_corrupt_or_stale_entry_becomes_a_gap(storage, is_stale):
    request, batches = located(storage)
    if is_stale:
        # An intact entry of the same partition, as a recycled file may have after a lost write.
        right, other = stored(storage, batches[5:6]), stored(storage, batches[6:7])
        assert len(right) == len(other)
        for path in (storage.directory / "log/files").iterdir():
            with path.open("r+b", buffering=0) as file:
                if (at := file.read(1 << 20).find(right)) >= 0:
                    os.pwrite(file.fileno(), other, at)
    else:
        flip_byte(storage.tier.store, batches[5].lsn + 1_000)
    entries, end, gaps = (await storage.tier.reader.page(request)).export()
    assert (end, gaps, len(decode_envelopes(entries)[0])) == (COUNT, [(5, 6)], COUNT - 1)
    assert [(one.first, one.end) for one in storage.tier.corruption.listed] == [(5, 6)]
