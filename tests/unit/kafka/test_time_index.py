"""The time index selects few offsets to scan, and never excludes a match."""

import asyncio
import random
from unittest.mock import Mock

import pytest
from aiokafka.record.util import calc_crc32c

from sprawl._native import Engine, KafkaConnection
from sprawl.broker.timestamps.index import TimeIndex
from sprawl.broker.timestamps.pages import PageStore
from sprawl.broker.timestamps.retention import RecordTimeRetention
from sprawl.broker.timestamps.search import ScanBudget
from sprawl.broker.timestamps.service import Timestamps
from sprawl.common.native_types import IndexedPartition
from sprawl.kafka.login import Login
from sprawl.log.checkpoint import time_index
from sprawl.log.checkpoint.records import slot_state_prefix
from sprawl.log.checkpoint.time_index import EMPTY, ROOT, UNKNOWN, Span, build_pages
from tests.support.kafka.timestamps import DAY_MS, MAX_TIMESTAMP, scan, stamped
from tests.support.kafka.wire import PRODUCE, frame, produce_request
from tests.support.storage.local import Storage

NOW_MS = 1_800_000_000_000
PARTITION = IndexedPartition((9, 0), 5, 1, True, 0, 0, 0, 0, [])
TOPIC = "stamped"


class StoredPages:
    """The log of a slot, which keeps every version of each page."""

    def __init__(self, pages=()):
        self.versions, self.reads_count = {}, 0
        self.write_all(0, pages)

    def write_all(self, _, pages):
        for key, value in pages:
            self.versions.setdefault(key, []).append(value)

    async def slot_record(self, _, key):
        self.reads_count += 1
        return self.versions.get(key, [None])[-1]

    def open(self):
        pages = PageStore(Mock(), self, {PARTITION.slot}, Mock(), self)
        return TimeIndex(pages, asyncio.Lock(), PARTITION)


async def bounds(index, end):
    leaves = [leaf async for leaf in index.by_offset(0, end, EMPTY)]
    return [leaf.bound_ms for leaf in leaves for _ in range(leaf.start, leaf.end)]


@pytest.mark.parametrize("seed", range(3))
async def test_any_mix_of_page_versions_gives_upper_bounds(seed, monkeypatch):
    monkeypatch.setattr(time_index, "_PAGE_SPANS", 4)
    monkeypatch.setattr(time_index, "_PAGE_SPANS_MAX", 5)
    chance, stored = random.Random(seed), StoredPages()
    actual = [chance.choice([EMPTY, UNKNOWN - 1, *range(30)]) for _ in range(300)]
    index, expected = stored.open(), [UNKNOWN] * len(actual)
    for _ in range(200):
        start = chance.randrange(295)
        end = start + chance.randint(1, 5)
        await index.update([Span(start, end, max(actual[start:end]))])
        expected[start:end] = [max(actual[start:end])] * (end - start)
    assert await bounds(stored.open(), 300) == expected
    ranked = [(-leaf.bound_ms, leaf.start) async for leaf in index.by_bound(7, 290)]
    assert ranked == sorted(ranked)
    for _ in range(20):
        versions = stored.versions.items()
        mixed = StoredPages((key, chance.choice([None, b"x", *old])) for key, old in versions)
        pairs = zip(await bounds(mixed.open(), 300), actual, strict=True)
        assert all(bound >= timestamp for bound, timestamp in pairs)


async def test_a_lookup_reads_three_pages_and_a_span_takes_a_few_bytes():
    spans = [Span(at * 1_000, (at + 1) * 1_000, NOW_MS + at * 9_000) for at in range(50_000)]
    pages = list(build_pages(PARTITION.id, spans))
    assert sum(len(key) + len(value) for key, value in pages) < 7 * len(spans)
    stored = StoredPages(pages)
    leaves = stored.open().by_offset(0, spans[-1].end, spans[31_234].bound_ms)
    assert (await anext(leaves), stored.reads_count) == (spans[31_234], 3)


async def test_pages_below_the_start_offset_are_obsolete(tmp_path):
    storage = Storage(tmp_path, 1)
    storage.open()
    spans, starts = [Span(at, at + 1, at) for at in range(400)], {7: 0, 8: 300, 9: ROOT.end}
    pages = {topic: dict(build_pages((topic, 0), spans)) for topic in starts}
    for own in pages.values():
        storage.tier.store.state.put({slot_state_prefix(5) + key: own[key] for key in own})
    assert await storage.tier.lookups.obsolete_time_index_pages(range(5), lambda *_: ROOT.end) == {}
    obsolete = await storage.tier.lookups.obsolete_time_index_pages(
        range(6), lambda _, one: starts[one[0]]
    )
    await storage.tier.stop()
    assert obsolete == {5: [*list(pages[8])[:2], *pages[9]]}


async def test_unindexed_offsets_are_searched_and_then_backfilled(tmp_path):
    storage = Storage(tmp_path, 1)
    storage.open()
    first_ms = storage.now_ns // 10**6 + 1_000
    await storage.publish("t", 20)
    await storage.tier.stop()
    storage = Storage(tmp_path, 2, now_ns=storage.now_ns)
    storage.open()
    engine, delivery = storage.engine, Mock(**{"table.slots": range(4_096)})
    disk = Mock(page=storage.tier.reader.page)
    timestamps = Timestamps(engine, delivery, disk, storage.tier.lookups, lambda: storage.now_ns)
    search = timestamps.open_search((engine.topic_id_and_partitions("t")[0], 0))
    for budget in (ScanBudget(0), ScanBudget()):
        assert await search.find_first(first_ms + 12_000, budget) == (first_ms + 12_000, 12)
    assert await bounds(search.index, 20) == [UNKNOWN] * 20
    # A small partition waits until it has eight closed spans.
    for _ in range(9):
        delivery.records.write_all.assert_not_called()
        storage.now_ns += DAY_MS * 10**6
        await storage.publish("t", 1)
        await timestamps.update_indexes()
    await storage.tier.stop()
    assert await bounds(search.index, 20) == [first_ms + 19_000] * 20
    assert delivery.records.write_all.call_count == 2


class MemoryLog:
    """One partition in an engine without a disk tier."""

    def __init__(self, **config):
        self.now_ns = NOW_MS * 10**6
        sizes = {"memory_bytes_max": 1 << 26, "chunk_bytes": 1 << 20}
        self.engine = Engine(**sizes, dedup_keys_max=10, topics_max=10, seed=1, node_id="a")
        self.engine.topics.put(TOPIC, config)
        self.id = self.engine.topic_id_and_partitions(TOPIC)[0], 0
        self.native = self.engine.timestamps
        self.timestamps = Timestamps(self.engine, Mock(), Mock(), None, lambda: self.now_ns)
        self.retention = RecordTimeRetention(self.native, self.timestamps.open_search)

    def produce(self, batch):
        connection = KafkaConnection(self.engine, "127.0.0.1")
        Login(None, connection, "127.0.0.1", Mock())
        request = frame(PRODUCE, 8, produce_request(TOPIC, batch))
        connection.receive(request, len(request), self.now_ns)
        self.engine.end_tick(self.now_ns)

    def advance(self, days, *, is_downtime=False):
        start_ns, self.now_ns = self.now_ns, self.now_ns + days * DAY_MS * 10**6
        if is_downtime:
            self.engine.clock.add_downtime(start_ns, self.now_ns)
        self.engine.sweep(self.now_ns)

    async def start_after_retention(self):
        await self.retention.remove_expired()
        return self.native.start_offset(self.id)


def days_ago(*days):
    return stamped([NOW_MS - int(one * DAY_MS) for one in days])


def weekly_log():
    return MemoryLog(time_basis="record", retention={"age_s": 7 * 86_400})


def with_max_timestamp(data, timestamp_ms):
    checked = data[21:35] + timestamp_ms.to_bytes(8, signed=True) + data[43:]
    return data[:17] + calc_crc32c(checked).to_bytes(4) + checked


@pytest.mark.parametrize("stated_ms", [-1, 5, UNKNOWN])
async def test_searches_do_not_trust_batch_headers(stated_ms):
    log, stored = MemoryLog(), [5, 9, -1, 7, 30, 2, 30, 11, -8]
    for at in range(0, 9, 3):
        log.produce(with_max_timestamp(stamped(stored[at : at + 3]), stated_ms))
        log.advance(1)
    search = log.timestamps.open_search(log.id)
    assert [span[:2] for span in search.index.recent] == [(0, 3), (3, 6), (6, 9)]
    assert log.native.take_due() == [log.id]
    for wanted in range(32):
        assert (await search.find_first(wanted, ScanBudget()))[::-1] == scan(stored, wanted)
    assert (await search.find_largest())[::-1] == scan(stored, MAX_TIMESTAMP)


def test_a_scan_limits_decompression_per_step():
    log = MemoryLog()
    for timestamp in (1, 2, 3):
        log.produce(stamped([timestamp] * 5, 900_000, codec=1))
    steps = [log.native.scan(log.id, (at, 15), 3, False, None, 0) for at in (0, 5, 10)]
    assert [(one.end, one.largest) for one in steps] == [(5, (1, 0)), (10, (2, 5)), (11, (3, 10))]


async def test_retention_stops_at_the_first_record_within_the_limit():
    log = weekly_log()
    log.produce(days_ago(30, 8, 6, 20, 1))
    assert await log.start_after_retention() == 2
    log.advance(2)
    assert await log.start_after_retention() == 4


async def test_other_topics_keep_old_records():
    log = MemoryLog(retention={"age_s": 7 * 86_400})
    log.produce(days_ago(30, 8))
    assert await log.start_after_retention() == 0


@pytest.mark.parametrize("timestamp_ms", [-1, NOW_MS + 900 * DAY_MS])
async def test_missing_and_future_timestamps_expire_by_append_time(timestamp_ms):
    log = weekly_log()
    log.produce(stamped([timestamp_ms]))
    assert await log.start_after_retention() == 0
    log.advance(8)
    assert await log.start_after_retention() == 1


async def test_a_wrong_clock_deletes_nothing():
    log = weekly_log()
    log.produce(days_ago(3))
    log.advance(3_650, is_downtime=True)
    assert await log.start_after_retention() == 0
    # The clock stays wrong for longer than the limit, and producers have the correct time.
    log.advance(10)
    log.produce(days_ago(-9, -10))
    assert await log.start_after_retention() == 1


async def test_new_records_confirm_that_downtime_has_passed():
    log = weekly_log()
    log.advance(100, is_downtime=True)
    log.advance(10)
    log.produce(days_ago(-90, -105, -110))
    assert await log.start_after_retention() == 1
