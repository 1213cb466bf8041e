"""The prefetcher's choice of row groups, and its memory bound."""

from functools import cache

import pytest

from sprawl._native import SegmentManifest, build_segments
from sprawl.cloud.read import prefetch
from sprawl.cloud.read.messages import ByteRange
from sprawl.limits import MIB
from sprawl.log.catalogue.segments import CloudRange
from sprawl.log.read.pages import CloudReadRequest
from sprawl.native_types import ReadRequest
from tests.models import segment

TOPIC_ID = next(iter(segment.TOPICS))
# Records of 64 KiB, so 16 make a page and 64 a row group.
RECORDS = 512


@cache
def cloud_range() -> CloudRange:
    log = segment.large_window(2 * RECORDS // 16, 16, 64 * 1024)
    _, [(encoded, _)] = build_segments([log], [(TOPIC_ID, "a", []), (7, None, [])])
    return CloudRange(SegmentManifest(encoded).key, encoded, 0, RECORDS - 1, RECORDS, 0, 0, 0)


class Reads:
    """A prefetcher, and the row groups that it has requested."""

    def __init__(self) -> None:
        self.groups: list[ByteRange] = []
        self.prefetcher = prefetch.Prefetcher(find_segment=self._find, download=self._download)

    async def page(self, offset: int) -> None:
        cold = CloudReadRequest(
            ReadRequest(TOPIC_ID, 3, offset, 0, 1 << 62, 0), cloud_range(), 1 << 62
        )
        await self.prefetcher.on_page(cold, offset + 16, MIB)

    async def _find(self, request: ReadRequest) -> CloudRange | None:
        return cloud_range() if request.offset < RECORDS else None

    def _download(self, place: ByteRange) -> None:
        if place[2] > MIB:
            self.groups.append(place)


async def test_random_reads_prefetch_nothing() -> None:
    reads = Reads()
    for offset in (300, 0, 100, 400, 200):
        await reads.page(offset)
    assert reads.groups == []


async def test_read_ahead_grows_within_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefetch, "COLD_PREFETCH_BYTES", 17 * MIB)
    reads, ahead = Reads(), []
    for offset in range(0, RECORDS, 16):
        await reads.page(offset)
        ahead.append(len(reads.groups) - (offset + 16) // 64)
    assert ahead[:2] == [0, 2] and max(ahead) == 4
    assert len(set(reads.groups)) == len(reads.groups) == RECORDS // 64


async def test_idle_reader_releases_its_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefetch, "COLD_PREFETCH_BYTES", 9 * MIB)
    reads = Reads()
    for offset in (0, 16, 256, 272):
        await reads.page(offset)
    assert len(reads.groups) == 2
    monkeypatch.setattr(prefetch, "COLD_READER_IDLE_S", 0)
    assert not reads.prefetcher.expire_readers()
    for offset in (256, 272):
        await reads.page(offset)
    assert len(reads.groups) == 4


@pytest.mark.medium
async def test_a_fast_reader_leaves_a_share_for_a_later_one(monkeypatch):
    monkeypatch.setattr(prefetch, "COLD_PREFETCH_BYTES", 17 * MIB)
    reads = Reads()
    for offset in (*range(0, 64, 16), 320, 336, *range(64, 192, 16)):
        await reads.page(offset)
    requested_count = len(reads.groups)
    await reads.page(352)
    assert len(reads.groups) == requested_count + 2
