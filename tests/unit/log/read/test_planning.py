"""Disk reads that serve many partitions."""

import random
from itertools import count

import pytest

from sprawl._native import ReadPlan, topic_id_parse
from sprawl.common.native_types import ReadRequest
from sprawl.limits import MIB
from sprawl.log.index.windows import Windows
from sprawl.log.read import disk_loader
from sprawl.log.read.disk_loader import DiskLoader
from tests.models.read_plan import select
from tests.support.storage.local import Storage
from tests.support.storage.payloads import flip_byte

TOPICS = "abcdef"


@pytest.fixture
async def storage(tmp_path):
    storage = Storage(tmp_path, 1)
    storage.open()
    yield storage
    await storage.tier.stop()


async def write_window(storage, topics, sizes=(100,)):
    for topic in topics:
        storage.append(topic, 1, random.choice(sizes))
    await storage.publish("unread", 1)
    await storage.tier.evict_memory()


def want(storage, topic, offset=0):
    held = storage.held(topic)
    return ReadRequest(topic_id_parse(held["id"]), 0, offset, 0, held["high_offset"], 0)


def unread(storage, request):
    return list(storage.tier.windows.batches(*request.partition_id, request.offset))


def read_ends(storage, wants, windows=None):
    loader = DiskLoader(storage.tier.store.payloads, windows or storage.tier.windows)
    found = loader.load_plan(ReadPlan(wants, MIB, 4 * MIB))
    return found and [page.end for page in found.page_set.pages()]


async def test_pages_match_the_model(storage):
    await write_window(storage, random.sample(TOPICS * 8, 48), sizes=(10, 300, 1_000, 5_000))
    assert len(storage.tier.windows.all) == 1
    read = storage.tier.store.payloads.read
    for _ in range(50):
        wants = [want(storage, one, random.randrange(8)) for one in random.choices(TOPICS, k=5)]
        limits = random.randrange(15_000), random.randrange(40_000)
        found = await storage.tier.reader.read_plan(ReadPlan(wants, *limits))
        assert [page.export() for page in found.page_set.pages()] == [
            (b"".join(read(one.lsn, one.length) for one in batches), batches[-1].end, [])
            for batches in select([unread(storage, one) for one in wants], *limits)
            if batches
        ]


async def test_a_read_spans_windows_and_index_values(storage):
    await write_window(storage, TOPICS * 300, sizes=(1,))
    await write_window(storage, TOPICS)
    windows = storage.tier.windows
    assert len(list(windows.partition_values(windows.all[0]))) > 1
    assert read_ends(storage, [want(storage, one) for one in TOPICS]) == [301] * 6


async def test_partitions_far_apart_in_the_log_share_a_read(storage):
    for topics in ("a", "x", "bb", "x", "ccc"):
        await write_window(storage, topics)
    assert read_ends(storage, [want(storage, one) for one in "bca"]) == [2, 3, 1]


async def test_a_page_never_skips_offsets_that_the_index_lacks(storage):
    for _ in range(3):
        await write_window(storage, "abc")
    windows = Windows(storage.tier.store.index, storage.tier.windows.all[::2])
    wants = [want(storage, "a"), want(storage, "b", 1), want(storage, "c", 2)]
    assert read_ends(storage, wants, windows) == [1, 3]
    assert read_ends(storage, wants[1:], windows) is None


@pytest.mark.parametrize(
    ("size", "batches", "device_blocks", "is_cheap"),
    [(5_000, 3, 0, True), (5_000, 3, 30, False), (5_000, 1, 0, False), (1_000, 15, 0, False)],
)
async def test_only_many_large_cached_batches_are_cheap(
    storage, monkeypatch, size, batches, device_blocks, is_cheap
):
    monkeypatch.setattr(disk_loader, "DISK_PAGE_BYTES", 10_000)
    monkeypatch.setattr(disk_loader, "_device_blocks_read", count(step=device_blocks).__next__)
    await write_window(storage, "a" * batches, sizes=(size,))
    found = await storage.tier.reader.read_plan(ReadPlan([want(storage, "a")], MIB, MIB))
    assert found.is_cheap == is_cheap


async def test_only_a_corrupt_batch_of_the_plan_fails_the_read(storage):
    await write_window(storage, "abc" * 2)
    wants = [want(storage, one) for one in "abc"]
    flip_byte(storage.tier.store, unread(storage, wants[1])[1].lsn + 150)
    assert read_ends(storage, wants) is None
    assert read_ends(storage, wants[::2]) == [2, 2]
