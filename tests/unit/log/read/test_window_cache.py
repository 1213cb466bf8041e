"""Backlog reads from cached windows return the same pages as reads from LMDB."""

from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from sprawl._native import decode_envelopes, topic_id_parse
from sprawl.common.native_types import ReadRequest
from sprawl.log.read import pages
from tests.support.storage.local import Storage
from tests.support.storage.payloads import flip_byte

WINDOWS, WINDOW_BATCHES, PAGE_BATCHES = 6, 20, 3
COUNT = WINDOWS * WINDOW_BATCHES


@pytest.fixture
async def storage(tmp_path: Path, monkeypatch) -> AsyncIterator[Storage]:
    """Two interleaved topics in several windows, with pages that cross their boundaries."""
    monkeypatch.setattr(pages, "DISK_PAGE_BATCHES_MAX", PAGE_BATCHES)
    storage = Storage(tmp_path, 1)
    storage.open()
    for _ in range(WINDOWS):
        for _ in range(2):
            storage.append("b", 3)
            await storage.publish("a", WINDOW_BATCHES // 2)
        await storage.tier.evict_memory()
    assert len(storage.tier.windows.all) >= WINDOWS
    yield storage
    await storage.tier.stop()


def topic_id(storage: Storage) -> int:
    return topic_id_parse(storage.held("a")["id"])


async def read_page(storage: Storage, offset: int):
    return (
        await storage.tier.reader.page(ReadRequest(topic_id(storage), 0, offset, 0, COUNT, 0))
    ).export()


async def read_all(storage: Storage):
    return [await read_page(storage, offset) for offset in range(0, COUNT, PAGE_BATCHES)]


def spy_on_transactions(storage: Storage, monkeypatch) -> Mock:
    environment = storage.tier.store.environment
    monkeypatch.setattr(environment, "reading", reading := Mock(wraps=environment.reading))
    return reading


async def test_cached_pages_have_the_stored_entries(storage):
    batches = storage.tier.windows.batches(topic_id(storage), 0, 0)
    stored = b"".join(storage.tier.store.payloads.read(one.lsn, one.length) for one in batches)
    for _ in range(2):
        assert b"".join(entries for entries, _, _ in await read_all(storage)) == stored


async def test_a_cached_window_needs_no_transaction_until_it_is_replaced(storage, monkeypatch):
    expected, windows = await read_all(storage), storage.tier.windows
    reading = spy_on_transactions(storage, monkeypatch)
    assert await read_page(storage, 0) == expected[0]
    assert not reading.called
    windows.replace(windows.all[0], replace(windows.all[0]))
    assert await read_page(storage, 0) == expected[0]
    assert reading.called


async def test_entries_are_found_after_their_extents_have_moved(storage):
    expected, store = await read_all(storage), storage.tier.store
    old_files = list((storage.directory / "log/files").iterdir())
    store.rewrite(store.payloads.stage_relocation((0, storage.tier.windows.all[-1].end_lsn)))
    for path in filter(Path.exists, old_files):
        with path.open("r+b") as file:
            file.write(bytes(1 << 20))
    assert await read_all(storage) == expected
    assert not storage.tier.corruption.listed


async def test_a_corrupt_entry_in_a_cached_window_becomes_a_gap(storage):
    await read_all(storage)
    batch = next(storage.tier.windows.batches(topic_id(storage), 0, 1))
    flip_byte(storage.tier.store, batch.lsn + 1_000)
    entries, end, gaps = await read_page(storage, 0)
    assert (end, gaps, len(decode_envelopes(entries)[0])) == (PAGE_BATCHES, [(1, 2)], 2)
