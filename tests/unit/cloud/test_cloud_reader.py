"""The requests and bytes that cloud reads cost, with real segments and the worker's handlers."""

import asyncio
import threading
from bisect import bisect_left
from collections import defaultdict, deque
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from sprawl._native import SegmentManifest, build_segments
from sprawl.cloud.read import worker
from sprawl.cloud.read.reader import CloudReader
from sprawl.cloud.store.layout import trash_key
from sprawl.common.native_types import ReadRequest
from sprawl.errors import ObjectNotFound, StoreUnreachable, Unavailable
from sprawl.limits import KIB, MANIFEST_PART_BYTES, MIB
from sprawl.log.catalogue.segments import CloudRange
from sprawl.log.read.pages import CloudReadRequest, UnverifiedPage
from sprawl.worker.work import Call
from tests.models import segment

END = 1 << 62


class Bucket:
    """Segments of topic 7 in memory, their catalogue, and a reader."""

    def __init__(self, windows, cache_bytes=144 * MIB):
        self.objects, self.downloads, self.prefetches = {}, [], 0
        self.lookups, self.disk_first, self.disk_page = 0, END, None
        self.before_get = lambda _: None
        self.require_current = AsyncMock()
        self.commit(windows)
        self._handlers = worker.SegmentReadHandlers(SimpleNamespace(store=self)).handlers()
        self.reader = CloudReader(
            self,
            SimpleNamespace(path=""),
            run=self._run,
            locate=self.locate,
            find_range=self._find,
            load_hidden=lambda *_: [],
            check_store=AsyncMock(return_value=""),
            skip_expired=lambda _: False,
            require_current=self.require_current,
            cache_bytes=cache_bytes,
        )

    def commit(self, windows):
        """Replace the catalogue with one segment for each window."""
        self.ranges = defaultdict(list)
        for window in windows:
            _, [(encoded, data)] = build_segments([window], [(7, segment.TOPICS[7], [])])
            manifest = SegmentManifest(encoded)
            self.objects[manifest.key] = bytes(data)
            for _, [part] in manifest.slots(MANIFEST_PART_BYTES):
                for it in SegmentManifest(part).partitions:
                    facts = it.first, it.last, it.records, it.log_bytes, it.oldest_ns, it.newest_ns
                    self.ranges[it.partition].append(CloudRange(manifest.key, part, *facts))

    def get(self, key, _deadline, *, start, length):
        self.before_get(key)
        if key not in self.objects:
            raise ObjectNotFound(key)
        self.downloads.append(length)
        return self.objects[key][start : start + length]

    async def call(self, name, members, body, **_):
        self.prefetches += name == "segments.prefetch"
        return self._handlers[name](Call(members, body, lambda: 60))

    def locate(self, request, _bytes_max=0):
        found = self._find(*request[:4])
        if found is None or request.offset >= self.disk_first:
            return self.disk_page or UnverifiedPage(request.offset, [], [], [])
        return CloudReadRequest(request, found, self.disk_first)

    async def page(self, offset, **fields):
        page = await self.reader.page(self.locate(want(offset, **fields)))
        await run_tasks()
        return page

    async def replay(self, partition=0):
        offsets, offset = [], 0
        while offset <= self.ranges[partition][-1].last:
            page = await self.page(offset, partition=partition)
            offsets, offset = offsets + offsets_of(page), page.end
        return offsets

    def _find(self, _topic_id, partition, offset, since_ns):
        self.lookups += 1
        ranges = self.ranges[partition]
        at = bisect_left(
            ranges, True, key=lambda it: it.last >= offset and it.newest_ns >= since_ns
        )
        return ranges[at] if at < len(ranges) else None

    async def _run(self, function):
        return function()


async def run_tasks():
    for _ in range(3):
        await asyncio.sleep(0)


def want(offset, partition=0, since_ns=0, records=0):
    return ReadRequest(7, partition, offset, since_ns, END, records)


def offsets_of(page):
    found, rest = [], memoryview(page.export()[0])
    while rest:
        base, count = int.from_bytes(rest[64:72]), int.from_bytes(rest[56:60], "little")
        found += range(base, base + count)
        rest = rest[int.from_bytes(rest[:4], "little") :]
    return found


def windows(count, records_by_partition=(1,), value_bytes=10):
    return [segment.partitioned_window(records_by_partition, value_bytes, n) for n in range(count)]


@pytest.mark.parametrize(
    "fields", [{"offset": 50}, {"offset": 0, "since_ns": segment.APPEND_NS + 50}]
)
async def test_a_random_read_takes_one_lookup_and_one_request(fields):
    bucket = Bucket(windows(100))
    assert offsets_of(await bucket.page(**fields, records=1)) == [50]
    assert (bucket.lookups, len(bucket.downloads)) == (1, 1)
    for offset in (80, 10, 30, 30):
        await bucket.page(offset)
    assert (len(bucket.downloads), bucket.prefetches) == (7, 0)


@pytest.mark.parametrize(("is_corrupt", "end"), [(False, 3), (True, 2)])
async def test_a_page_continues_on_disk_unless_an_entry_there_is_corrupt(is_corrupt, end):
    *uploaded, local = windows(3)
    entry = local[:-1] + bytes([local[-1] ^ is_corrupt])
    bucket = Bucket(uploaded)
    bucket.disk_first = 2
    bucket.disk_page = UnverifiedPage(3, [SimpleNamespace(base=2)], [entry], [])
    page = await bucket.page(0, records=100)
    assert (offsets_of(page), page.end) == (list(range(end)), end)


async def test_a_page_requests_its_segments_concurrently():
    bucket, together = Bucket(windows(16)), threading.Barrier(16, timeout=30)
    bucket.before_get = lambda _: together.wait()
    assert offsets_of(await bucket.page(0, records=100)) == list(range(16))


@pytest.mark.medium
async def test_a_quiet_topic_takes_one_request_per_segment_and_is_prefetched():
    bucket = Bucket(windows(365))
    assert await bucket.replay() == list(range(365))
    stats = bucket.reader.stats
    assert (stats.requests, stats.fetched_bytes) == (365, sum(bucket.downloads))
    assert stats.reads - stats.kept_reads == 2


async def test_one_partition_downloads_only_its_own_rows():
    bucket = Bucket(windows(3, [4] * 50, 10 * KIB))
    assert await bucket.replay(partition=20) == list(range(12))
    assert len(bucket.downloads) == 3 and sum(bucket.downloads) < 1.1 * 120 * KIB


@pytest.mark.long
@pytest.mark.parametrize("lists_reads", [False, True])
async def test_many_partitions_are_downloaded_once_through_a_small_cache(lists_reads):
    bucket = Bucket(windows(10, [1] * 30, 250 * KIB), cache_bytes=18 * MIB)
    turns = deque(want(0, partition) for partition in range(30))
    while turns:
        request = turns.popleft()
        page = await bucket.page(request.offset, partition=request.partition)
        assert offsets_of(page) == list(range(request.offset, page.end))
        if page.end < 10:
            turns.append(request._replace(offset=page.end))
        if lists_reads:
            bucket.reader.expect_reads("consumer", list(turns))
            await run_tasks()
    assert sum(bucket.downloads) < sum(map(len, bucket.objects.values()))
    if lists_reads:
        assert len(bucket.downloads) < 300 / 3, "adjacent partitions share requests"
        assert bucket.reader.stats.kept_reads == bucket.reader.stats.reads - 1


async def test_sequential_readers_share_the_prefetch_limit():
    bucket = Bucket(windows(14, [1, 1], 600 * KIB), cache_bytes=9 * MIB)
    turns = [(n, 0) for n in range(4)] + [(n + 4 - 4 * p, p) for n in range(10) for p in (0, 1)]
    for count, (offset, partition) in enumerate(turns, 1):
        await bucket.page(offset, partition=partition)
        assert sum(bucket.downloads) <= count * 602 * KIB + 4 * MIB
    assert bucket.reader.stats.reads - bucket.reader.stats.kept_reads == 4, "two for each reader"


async def test_a_page_stops_where_the_disk_begins():
    bucket = Bucket(windows(4, [10]))
    bucket.disk_first = 25
    page = await bucket.page(3, records=100)
    assert (offsets_of(page), page.end, len(bucket.downloads)) == (list(range(3, 25)), 25, 3)


@pytest.mark.parametrize("case", ["trashed", "deleted", "deleted before a replica applies it"])
async def test_a_read_survives_a_merge(case):
    bucket = Bucket(windows(6, [2]))
    located, inputs = bucket.locate(want(3, records=100)), dict(bucket.objects)
    bucket.objects = {trash_key(key): data for key, data in inputs.items() if case == "trashed"}
    merged = [b"".join(windows(6, [2]))]

    def apply_merge(_):
        bucket.commit(merged)
        raise Unavailable("the segment has been replaced")

    if "replica" in case:
        bucket.require_current.side_effect = apply_merge
    else:
        bucket.commit(merged)
    assert offsets_of(await bucket.reader.page(located)) == list(range(3, 12))
    assert bucket.reader.corrupt_count == 0


async def test_only_the_missing_segment_of_a_page_becomes_a_gap():
    bucket = Bucket(windows(5))
    del bucket.objects[bucket.ranges[0][2].key]
    page = await bucket.page(0, records=100)
    assert (offsets_of(page), page.export()[2]) == ([0, 1, 3, 4], [(2, 3)])


async def test_an_outage_fails_the_read_and_leaves_no_gap():
    bucket = Bucket(windows(5))

    def fail(key):
        if key == bucket.ranges[0][2].key:
            raise StoreUnreachable("no response")

    bucket.before_get = fail
    with pytest.raises(StoreUnreachable):
        await bucket.page(0, records=100)
    bucket.before_get = lambda _: None
    assert await bucket.replay() == list(range(5))
    assert (len(bucket.downloads), bucket.reader.corrupt_count) == (5, 0)


@pytest.mark.parametrize(("cache_mib", "downloads_count"), [(1, 3), (2, 2)])
async def test_the_worker_applies_the_cache_size(cache_mib, downloads_count):
    bucket = Bucket(windows(1, [1, 1], 600 * KIB), cache_bytes=cache_mib * MIB)
    for partition in (0, 1, 0):
        await bucket.page(0, partition=partition)
    assert len(bucket.downloads) == downloads_count
