"""The worker handlers that download, cache and decode segments."""

from pathlib import Path

import msgspec
import pytest

from sprawl._native import Page, SegmentManifest
from sprawl.cloud.read.messages import ByteRange, PageRequest, PageResponse, RowGroup
from sprawl.common.native_types import ReadRequest
from sprawl.errors import LogDamaged
from tests.models import segment
from tests.models.segment import rows_from
from tests.unit.cloud.worker_handlers import PREFIX, Work

MIB = 1 << 20


class Segment:
    """A segment in a folder, and reads of its largest partition."""

    def __init__(self, folder: Path) -> None:
        self.requests = 0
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
        [(at, length, group_end)] = self.manifest.row_groups(topic_id, partition, 0)
        group = RowGroup(
            ByteRange(self.manifest.key, at, length), self.piece, offset, end or group_end
        )
        request = PageRequest(
            PREFIX, topic_id, partition, [group], 0, records_max, bytes_max, bypass_cache
        )
        response = self.work.call("segments.page", {}, msgspec.msgpack.encode(request))
        self.requests += response.members["requests"]
        return msgspec.convert(response.members, PageResponse), bytes(response.body)

    def decoded(self, offset: int, bytes_max: int) -> tuple[bytes, int, int] | None:
        data, footer_at = self.file.read_bytes(), self.manifest.footer_at
        request = rows_from(*self.range.partition_id, offset)
        return self.manifest.page(0, data[:footer_at], request, bytes_max)


def test_sequential_pages_share_one_download(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    first, last = made.range[3:5]
    offset, pages = first, 0
    while offset <= last:
        found, envelopes = made.page(offset, 1_000)
        assert (envelopes, found.end, found.records) == made.decoded(offset, 1_000)
        offset, pages = found.end, pages + 1
    assert pages > 2
    assert made.requests == 1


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


def test_missing_offset_is_reported_as_corruption(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    with pytest.raises(LogDamaged, match="lacks offset"):
        made.page(made.range[4] + 1)


def test_corrupt_bytes_stay_cached_until_the_cache_is_bypassed(tmp_path: Path) -> None:
    made = Segment(tmp_path)
    intact = made.file.read_bytes()
    [(at, _, _)] = made.manifest.row_groups(*made.range.partition_id, 0)
    made.file.write_bytes(intact[:at] + b"x" * 60 + intact[at + 60 :])
    with pytest.raises(LogDamaged):
        made.page(made.range[3])
    made.file.write_bytes(intact)
    with pytest.raises(LogDamaged):
        made.page(made.range[3])
    assert made.page(made.range[3], bypass_cache=True)[0].records == made.range.records
