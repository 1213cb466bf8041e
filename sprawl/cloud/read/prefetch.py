"""Decide which chunks to download before their readers need them.

Data that waits too long is evicted unused, so a chunk is prefetched only if it should be needed
within the next ``bytes_max`` bytes that all readers consume. There are two sources:

- A sequential reader gets the next chunks of its partition, in proportion to its share of recent
  reads. It is recognized by its offsets: each page starts within the previous one or at its end.
- A consumer of many partitions returns to each too rarely for that, so it lists its next reads.

The cache cannot hold a row group of every partition, so consumers finish a chunk before they move
to the next partition.
"""

import time
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from sprawl.cloud.read.chunks import Chunk, chunks_from, plan_chunk
from sprawl.cloud.read.messages import ByteRange
from sprawl.common.native_types import ReadRequest
from sprawl.errors import SprawlError
from sprawl.limits import (
    COLD_PARTITIONS_TRACKED_MAX,
    COLD_READER_IDLE_S,
    KAFKA_TURN_BYTES_MAX,
)
from sprawl.log.read.pages import CloudReadRequest, FindCloudRange, UnverifiedPage
from sprawl.log.store.read_pool import RunInPool

# Read-ahead is at most this multiple of what a reader has read.
_GROWTH_FACTOR: Final = 4
# The weight that earlier chunks keep in a reader's share when it starts another.
_DECAY: Final = 0.8
_CHUNKS_AHEAD_MAX: Final = 16
_READERS_PER_PARTITION_MAX: Final = 16
# After this time, unused data and idle consumers no longer reduce the read-ahead of others.
_STALLED_S: Final = 2.0


class _Prefetched(NamedTuple):
    end: int
    size_bytes: int


@dataclass(eq=False, slots=True)
class _Reader:
    """One reader of a partition. Its last page had the offsets ``[first, end)``."""

    first: int
    end: int
    chunk_end: int = 0
    read_bytes: int = 0
    total_at_chunk_start: int = 0
    """The bytes that all readers had consumed when this one started its current chunk."""
    ahead: list[_Prefetched] = field(default_factory=list)
    is_planning: bool = False
    recent_own_bytes: float = 0
    recent_total_bytes: float = 0

    def window_bytes(self, bytes_max: int) -> int:
        """Return this reader's part of the ``bytes_max`` bytes that may be prefetched."""
        share = self.recent_own_bytes / max(1, self.recent_total_bytes)
        return min(int(share * bytes_max), _GROWTH_FACTOR * self.read_bytes)

    def start_chunk(self, end: int, size_bytes: int, total_bytes: int) -> None:
        """Move to a chunk, with which all readers together have consumed ``total_bytes``."""
        if self.read_bytes:
            since_bytes = total_bytes - self.total_at_chunk_start
            self.recent_own_bytes = _DECAY * self.recent_own_bytes + size_bytes
            self.recent_total_bytes = _DECAY * self.recent_total_bytes + since_bytes
        self.chunk_end, self.total_at_chunk_start = end, total_bytes
        self.read_bytes += size_bytes
        self.ahead = [one for one in self.ahead if one.end > end]


class Prefetcher:
    """Tracks readers on the event loop, and calls ``download`` with the ranges to cache.

    It keeps no manifests, so every page is read from the segments that are current at that time.
    """

    def __init__(
        self,
        *,
        run: RunInPool,
        locate: Callable[[ReadRequest, int], CloudReadRequest | UnverifiedPage],
        find_range: FindCloudRange,
        download: Callable[[list[ByteRange]], None],
        bytes_max: int,
    ) -> None:
        self._bytes_max: Final = bytes_max
        self._run_in_pool: Final = run
        self._locate: Final = locate
        self._find_range: Final = find_range
        self._download: Final = download
        # These three have their oldest entries first.
        self._readers: Final[OrderedDict[tuple[int, int], deque[_Reader]]] = OrderedDict()
        self._unused_since_s: Final[OrderedDict[ByteRange, float]] = OrderedDict()
        # The time of each consumer's latest list of reads, and the number of its lists.
        self._consumers: Final[OrderedDict[Hashable, tuple[float, int]]] = OrderedDict()
        self._unused_bytes = 0
        self._consumed_bytes = 0
        self._read_at_s = 0.0

    def is_sequential(self, request: ReadRequest) -> bool:
        """Return whether a request continues an earlier one, or was expected."""
        return self._find_reader(request) is not None

    def cached_end(self, request: ReadRequest) -> int | None:
        """Return the end of the chunk in which a request starts, if that has been requested."""
        if (reader := self._find_reader(request)) is None:
            return None
        ends = (reader.chunk_end, *(chunk.end for chunk in reader.ahead))
        return next((end for end in ends if end > request.offset), None)

    async def on_page(self, read: CloudReadRequest, chunk: Chunk, end: int) -> None:
        """Record that ``chunk`` served ``read`` up to the offset ``end``, and prefetch."""
        self._read_at_s = time.monotonic()
        for group in chunk.groups:
            self._release(group.byte_range)
        reader = self._track_reader(read.request)
        is_sequential = reader.first < read.request.offset
        reader.first, reader.end = chunk.groups[0].first, end
        if chunk.end <= reader.chunk_end:
            return
        size = chunk.size_bytes
        self._consumed_bytes += size
        reader.start_chunk(chunk.end, size, self._consumed_bytes)
        ahead_bytes = sum(one.size_bytes for one in reader.ahead)
        free_bytes = reader.window_bytes(self._bytes_max) - ahead_bytes
        offset = reader.ahead[-1].end if reader.ahead else chunk.end
        if is_sequential and free_bytes >= size and offset < read.end and not reader.is_planning:
            count = max(0, _CHUNKS_AHEAD_MAX - len(reader.ahead))
            chunks = islice(chunks_from(read, offset, self._find_range), count)
            await self._prefetch([reader], ((reader, one) for one in chunks), free_bytes)

    async def expect_reads(self, consumer: Hashable, requests: Sequence[ReadRequest]) -> None:
        """Prefetch the first chunks of the reads that a consumer will make next, in their order."""
        free_bytes = window = self._consumer_window(consumer)
        missing: dict[_Reader, ReadRequest] = {}
        for request in requests:
            reader = self._track_reader(request)
            if request.offset < reader.chunk_end:
                continue
            if reader.ahead:
                free_bytes -= reader.ahead[0].size_bytes
            elif reader.is_planning:
                break
            else:
                missing[reader] = request

        def plan() -> Iterator[tuple[_Reader, Chunk]]:
            for reader, request in missing.items():
                if isinstance(read := self._locate(request, 1), CloudReadRequest):
                    yield reader, plan_chunk(read, self._find_range)
                else:
                    # Do not look for this offset again.
                    reader.chunk_end = request.offset + 1

        # Plan many partitions at once, so that their adjacent row groups share requests.
        if missing and 2 * free_bytes >= window:
            await self._prefetch(list(missing), plan(), free_bytes)

    def reset_if_idle(self) -> bool:
        """Forget all readers and return True if there has been no read for a while."""
        if time.monotonic() - self._read_at_s < COLD_READER_IDLE_S:
            return False
        self._readers.clear()
        self._consumers.clear()
        self._unused_since_s.clear()
        self._unused_bytes = 0
        return True

    async def _prefetch(
        self, readers: list[_Reader], chunks: Iterable[tuple[_Reader, Chunk]], bytes_max: int
    ) -> None:
        """Download up to ``bytes_max`` bytes of ``chunks``, which are planned on a pool thread."""

        def take(left_bytes: int) -> list[tuple[_Reader, Chunk]]:
            taken = []
            # A reader gets the error when it reaches that offset.
            with suppress(SprawlError):
                for reader, chunk in chunks:
                    if (left_bytes := left_bytes - chunk.size_bytes) >= 0:
                        taken.append((reader, chunk))
                    # The next chunk probably has a similar size.
                    if left_bytes < chunk.size_bytes:
                        break
            return taken

        if (bytes_max := min(bytes_max, self._free_bytes())) <= 0:
            return
        for reader in readers:
            reader.is_planning = True
        try:
            planned = await self._run_in_pool(lambda: take(bytes_max))
        finally:
            for reader in readers:
                reader.is_planning = False
        ranges: list[ByteRange] = []
        for reader, chunk in planned:
            if chunk.size_bytes > self._free_bytes():
                break
            if chunk.end > reader.chunk_end:
                reader.ahead.append(_Prefetched(chunk.end, chunk.size_bytes))
                ranges += filter(self._reserve, (group.byte_range for group in chunk.groups))
        if ranges:
            self._download(ranges)

    def _consumer_window(self, consumer: Hashable) -> int:
        """Record a consumer's activity, and return the bytes that it may have prefetched."""
        now_s, count = time.monotonic(), self._consumers.pop(consumer, (0.0, 0))[1] + 1
        self._consumers[consumer] = now_s, count
        while next(iter(self._consumers.values()))[0] < now_s - _STALLED_S:
            self._consumers.popitem(last=False)
        share_bytes = self._bytes_max // len(self._consumers)
        return min(share_bytes, _GROWTH_FACTOR * count * KAFKA_TURN_BYTES_MAX)

    def _find_reader(self, request: ReadRequest) -> _Reader | None:
        readers = () if request.since_ns else self._readers.get(request.partition_id, ())
        return next((one for one in readers if one.first <= request.offset <= one.end), None)

    def _track_reader(self, request: ReadRequest) -> _Reader:
        """Return the reader of a request, or a new one, and make it the most recent."""
        reader = self._find_reader(request)
        readers = self._readers.pop(request.partition_id, deque(maxlen=_READERS_PER_PARTITION_MAX))
        if reader is None:
            reader = _Reader(request.offset, request.offset)
        else:
            readers.remove(reader)
        readers.appendleft(reader)
        self._readers[request.partition_id] = readers
        if len(self._readers) > COLD_PARTITIONS_TRACKED_MAX:
            self._readers.popitem(last=False)
        return reader

    def _free_bytes(self) -> int:
        stalled_s, unused = time.monotonic() - _STALLED_S, self._unused_since_s
        while unused and next(iter(unused.values())) < stalled_s:
            self._release(next(iter(unused)))
        return self._bytes_max - self._unused_bytes

    def _reserve(self, byte_range: ByteRange) -> bool:
        """Count a range as prefetched. Return False if it already was."""
        if byte_range in self._unused_since_s:
            return False
        self._unused_since_s[byte_range] = time.monotonic()
        self._unused_bytes += byte_range.length
        return True

    def _release(self, byte_range: ByteRange) -> None:
        if self._unused_since_s.pop(byte_range, None) is not None:
            self._unused_bytes -= byte_range.length
