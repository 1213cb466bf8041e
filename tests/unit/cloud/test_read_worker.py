"""The worker handlers that download, cache and decode segments."""

import threading
from pathlib import Path

import msgspec
import pytest

from sprawl._native import Page, SegmentManifest
from sprawl.cloud.read.messages import ByteRange, PageRequest, PageResponse
from sprawl.cloud.read.worker import RangeCache
from sprawl.errors import LogDamaged, ObjectNotFound
from sprawl.native_types import ReadRequest
from tests.models import segment
from tests.unit.cloud.worker_handlers import PREFIX, Work

MIB = 1 << 20


class Segment:
    """A segment in a folder, and reads of its largest partition."""

    def __init__(self, folder: Path) -> None:
        self.work = Work(folder)
        response = self.work.build(segment.window(copies=300))
        self.piece = bytes(response.body)
        self.manifest = SegmentManifest(self.piece)
        self.work.put(self.manifest.key)
        self.file = self.work.top / self.manifest.key
        self.range = max(self.manifest.partitions, key=lambda found: found.records)

    def page(
        self,
        offset: int,
        bytes_max: int = MIB,
        *,
        records_max: int = 0,
        bypass_cache: bool = False,
        end: int | None = None,
    ) -> tuple[PageResponse, bytes]:
        topic_id, partition, *_ = self.range
        request = PageRequest(
            PREFIX, topic_id, partition, offset, 0, records_max, bytes_max, bypass_cache, end=end
        )
        response = self.work.call("segments.page", msgspec.to_builtins(request), self.piece)
        return msgspec.convert(response.members, PageResponse), bytes(response.body)

    def decoded(self, offset: int, bytes_max: int) -> tuple[bytes, int, int] | None:
        data, footer_at = self.file.read_bytes(), self.manifest.footer_at
        place = (*self.range.partition_id, offset, 0, 0, bytes_max)
        return self.manifest.page(0, data[:footer_at], *place)


def test_sequential_pages_share_one_download(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    first, last = made.range[3:5]
    offset, pages, requests = first, 0, 0
    while offset <= last:
        found, envelopes = made.page(offset, 1_000)
        assert (envelopes, found.end, found.records) == made.decoded(offset, 1_000)
        offset, pages, requests = found.end, pages + 1, requests + found.requests
    assert pages > 2
    assert requests == 1


def test_page_honours_records_max(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    first = made.range[3]
    whole, envelopes = made.page(first)
    found, few = made.page(first, records_max=10)
    assert found.end == first + 10 < whole.end
    assert found.records == 10
    assert len(few) < len(envelopes)
    rest, others = made.page(found.end)
    assert rest.end == whole.end
    want = ReadRequest(*made.range.partition_id, first, 0, 1 << 62, 0)
    assert Page(want, whole.end, [few, others], []).end == whole.end


def test_page_stops_where_the_disk_begins(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    first = made.range[3]
    found, entries = made.page(first, end=first + 10)
    assert (found.end, found.records) == (first + 10, 10)
    assert entries == made.page(first, records_max=10)[1]


def test_page_never_repeats_an_offset(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    first = made.range[3]
    parts = [made.page(offset, records_max=10)[1] for offset in (first, first + 9)]
    want = ReadRequest(*made.range.partition_id, first, 0, 1 << 62, 0)
    with pytest.raises(ValueError, match="offsets do not ascend"):
        Page(want, first + 19, parts, [])
    assert Page(want, first + 19, parts, [], is_from_peer=True).end == first + 10


def test_missing_offset_is_reported_as_corruption(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    with pytest.raises(LogDamaged, match="lacks offset"):
        made.page(made.range[4] + 1)


def test_corrupt_bytes_stay_cached_until_the_cache_is_bypassed(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    intact = made.file.read_bytes()
    made.file.write_bytes(
        bytes([intact[0], intact[1], intact[2], intact[3]]) + b"x" * 60 + intact[64:]
    )
    with pytest.raises(LogDamaged):
        made.page(made.range[3])
    made.file.write_bytes(intact)
    with pytest.raises(LogDamaged):
        made.page(made.range[3])
    assert made.page(made.range[3], bypass_cache=True)[0].requests == 1


def test_read_ahead_fills_the_cache(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    key = PREFIX + made.manifest.key
    at, length, _ = made.manifest.row_groups(*made.range.partition_id, 0)[0]
    response = made.work.call("segments.ahead", {"place": (key, at, length)})
    assert response.members == {"requests": 1, "fetched_bytes": length}
    assert made.page(made.range[3])[0].requests == 0


def test_concurrent_readers_share_one_fetch() -> None:
    cache, place = RangeCache(100), ("key", 0, 10)
    begun, may_end = threading.Event(), threading.Event()
    found: list[bytes] = []

    def fetch() -> bytes:
        begun.set()
        assert may_end.wait(20)
        return b"0123456789"

    def never() -> bytes:
        raise AssertionError("a fetch was already in progress")

    threads = [threading.Thread(target=lambda: found.append(cache.get(place, fetch)))]
    threads[0].start()
    assert begun.wait(20)
    threads += [
        threading.Thread(target=lambda: found.append(cache.get(place, never))) for _ in range(3)
    ]
    for thread in threads[1:]:
        thread.start()
    may_end.set()
    for thread in threads:
        thread.join(20)
    assert found == [b"0123456789"] * 4


def test_failed_fetch_is_not_cached() -> None:
    cache, place = RangeCache(100), ("key", 0, 1)

    def fail() -> bytes:
        raise ObjectNotFound("not there")

    with pytest.raises(ObjectNotFound):
        cache.get(place, fail)
    assert cache.get(place, lambda: b"x") == b"x"


def test_cache_evicts_the_least_recently_used_range() -> None:
    cache = RangeCache(25)
    fetched: list[ByteRange] = []

    def get(number: int) -> None:
        place = ("key", 10 * number, 10)
        cache.get(place, lambda: fetched.append(place) or bytes(10))  # type: ignore[func-returns-value]

    for number in (0, 1, 0, 2, 0, 1):
        get(number)
    assert [start // 10 for _, start, _ in fetched] == [0, 1, 2, 1]
