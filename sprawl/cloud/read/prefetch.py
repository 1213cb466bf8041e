"""Download row groups before sequential readers need them, across segments.

A reader is recognized by its offsets: each page starts within the previous one or at its end. Its
read-ahead grows with the bytes that it has read, up to its share of ``COLD_PREFETCH_BYTES``.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.read.messages import ByteRange
from sprawl.limits import COLD_PREFETCH_BYTES, COLD_READER_IDLE_S, COLD_READERS_MAX
from sprawl.log.catalogue.segments import CloudRange
from sprawl.log.read.pages import CloudReadRequest
from sprawl.native_types import ReadRequest

# A reader's read-ahead is at most this multiple of the bytes that it has read.
_GROWTH_FACTOR: Final = 4
# When the budget is used up, readers that have paused for this long give up their part.
_STALLED_S: Final = 2.0


@dataclass(eq=False, slots=True)
class _Reader:
    """One sequential reader of a partition. Its last page had the offsets ``[first, end)``."""

    request: ReadRequest
    first: int
    end: int
    read_at_s: float
    read_bytes: int = 0
    requested_end: int = 0
    """The offset up to which row groups have been requested."""
    ahead: deque[tuple[int, ByteRange]] = field(default_factory=deque)
    """The requested row groups that it has not finished, each with its end offset."""
    segment: CloudRange | None = None
    """The segment of the last requested row group."""
    is_sequential: bool = False
    is_planning: bool = False


class Prefetcher:
    """Tracks sequential readers and decides what to download for them.

    ``find_segment`` returns the segment with a request's first offset, or None if that is not in the
    bucket. ``download`` starts caching a byte range, whose key is relative to the prefix.
    """

    def __init__(
        self,
        *,
        find_segment: Callable[[ReadRequest], Awaitable[CloudRange | None]],
        download: Callable[[ByteRange], None],
    ) -> None:
        self._find_segment: Final = find_segment
        self._download: Final = download
        # Least recently active first.
        self._readers: Final[list[_Reader]] = []
        # The readers that wait for each range. A row group can hold several partitions.
        self._reader_count_by_row_group: Final[Counter[ByteRange]] = Counter()
        self._ahead_bytes = 0

    async def on_page(self, cold: CloudReadRequest, end: int, size: int) -> None:
        """Record that a read of ``cold`` returned ``size`` bytes up to ``end``, and prefetch."""
        request, now_s = cold.request, asyncio.get_running_loop().time()
        first = max(request.offset, cold.found.first)
        of_partition = (
            one for one in self._readers if one.request.partition_id == request.partition_id
        )
        reader = next((one for one in of_partition if one.first < request.offset <= one.end), None)
        if reader is None:
            if len(self._readers) >= COLD_READERS_MAX:
                self._release_row_groups(self._readers.pop(0))
            self._readers.append(_Reader(request, first, end, now_s, size))
            return
        self._readers.remove(reader)
        self._readers.append(reader)
        reader.request, reader.first, reader.end, reader.read_at_s = request, first, end, now_s
        reader.read_bytes += size
        reader.is_sequential = True
        self._release_row_groups(reader, until=end)
        if not reader.is_planning:
            reader.is_planning = True
            try:
                await self._prefetch_ahead(reader)
            finally:
                reader.is_planning = False

    def expire_readers(self) -> bool:
        """Forget idle readers. Return whether any remain."""
        idle_s = asyncio.get_running_loop().time() - COLD_READER_IDLE_S
        while self._readers and self._readers[0].read_at_s <= idle_s:
            self._release_row_groups(self._readers.pop(0))
        return bool(self._readers)

    async def _prefetch_ahead(self, reader: _Reader) -> None:
        (topic_id, partition), local_first = reader.request.partition_id, reader.request.end
        while self._wants_more(reader):
            offset = max(reader.end, reader.requested_end)
            if offset >= local_first:
                return
            if reader.segment is None or not reader.segment.first <= offset <= reader.segment.last:
                reader.segment = await self._find_segment(
                    ReadRequest(topic_id, partition, offset, since_ns=0, end=local_first, records=0)
                )
                if reader.segment is None or reader not in self._readers:
                    return
            manifest = SegmentManifest(reader.segment.manifest_part)
            if not (groups := manifest.row_groups(topic_id, partition, offset)):
                return
            start, length, end = groups[0]
            group = manifest.key, start, length
            if not self._reader_count_by_row_group[group]:
                if not self._reserve_prefetch_bytes(length, reader.read_at_s):
                    return
                self._download(group)
            self._reader_count_by_row_group[group] += 1
            reader.ahead.append((end, group))
            reader.requested_end = end

    def _wants_more(self, reader: _Reader) -> bool:
        # The first row group is the one being read.
        if len(reader.ahead) < 2:
            return True
        groups = [group for _, group in reader.ahead]
        if sum(length for _, _, length in groups) >= _GROWTH_FACTOR * reader.read_bytes:
            return False
        stalled_s = reader.read_at_s - _STALLED_S
        active = sum(one.is_sequential and one.read_at_s >= stalled_s for one in self._readers)
        # Readers that need the same row group split its cost. The next one costs about the mean.
        cost = sum(group[2] / self._reader_count_by_row_group[group] for group in groups)
        return (cost + cost / len(groups)) * active <= COLD_PREFETCH_BYTES

    def _reserve_prefetch_bytes(self, length: int, now_s: float) -> bool:
        for other in self._readers:
            is_stalled = other.read_at_s < now_s - _STALLED_S
            if self._ahead_bytes + length <= COLD_PREFETCH_BYTES or not is_stalled:
                break
            self._release_row_groups(other)
            other.requested_end = 0
        if self._ahead_bytes + length > COLD_PREFETCH_BYTES:
            return False
        self._ahead_bytes += length
        return True

    def _release_row_groups(self, reader: _Reader, until: int | None = None) -> None:
        """Stop counting a reader's row groups that end by the offset ``until``, or all of them."""
        while reader.ahead and (until is None or reader.ahead[0][0] <= until):
            _, group = reader.ahead.popleft()
            self._reader_count_by_row_group[group] -= 1
            if not self._reader_count_by_row_group[group]:
                del self._reader_count_by_row_group[group]
                self._ahead_bytes -= group[2]
