"""Serve reads of data that exists only in the bucket, as pages like those read from disk.

``chunks.py`` selects the row groups of a page. The worker process (``worker.py``) downloads, caches,
verifies and decodes them, so only decoded batches reach this process. ``prefetch.py`` reads ahead.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import msgspec

from sprawl._native import Page
from sprawl.cloud.read.chunks import Chunk, plan_chunk
from sprawl.cloud.read.messages import (
    ByteRange,
    DownloadCounts,
    PageRequest,
    PageResponse,
    PrefetchRequest,
)
from sprawl.cloud.read.prefetch import Prefetcher
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.hidden_rows import Ranges
from sprawl.cloud.store.prefix import Prefix
from sprawl.common.native_types import ReadRequest
from sprawl.errors import (
    LogDamaged,
    ObjectArchived,
    ObjectNotFound,
    SprawlError,
    StoreRefused,
    Unavailable,
)
from sprawl.limits import (
    COLD_CACHE_BYTES,
    COLD_FETCHES_MAX,
    COLD_FIRST_SEGMENTS_MAX,
    COLD_PREFETCH_BYTES,
    COLD_READER_IDLE_S,
    COLD_SEGMENTS_MAX,
    CORRUPT_RANGES_LISTED_MAX,
    DISK_PAGE_BYTES,
)
from sprawl.log.index.corruption import CorruptRange
from sprawl.log.read.pages import CloudReadRequest, FindCloudRange, UnverifiedPage
from sprawl.log.store.read_pool import RunInPool
from sprawl.util.decoding import prepared
from sprawl.worker.frames import Body
from sprawl.worker.host import URGENT
from sprawl.worker.work import Response

_log: Final = logging.getLogger("sprawl.log")


class ReadStats(msgspec.Struct):
    """Read counters since startup. ``kept_reads`` counts cache hits."""

    reads: int = 0
    requests: int = 0
    fetched_bytes: int = 0
    kept_reads: int = 0
    failed: int = 0


class CloudReader:
    """Reads pages from the bucket. Use it on the event loop only.

    ``locate`` finds the data that follows an offset, in the bucket or on disk. ``check_store``
    returns why the store is unusable, or "". ``skip_expired`` skips a missing range and returns
    True if that range had expired. ``require_current`` raises if its segment has been replaced.
    ``load_hidden`` returns the offsets that a restore has hidden. ``on_unreadable`` gets each read
    whose segment is missing, corrupt or archived.
    """

    def __init__(
        self,
        store: RemoteStore,
        prefix: Prefix,
        *,
        run: RunInPool,
        locate: Callable[[ReadRequest, int], CloudReadRequest | UnverifiedPage],
        find_range: FindCloudRange,
        load_hidden: Callable[[CloudReadRequest, int], Ranges],
        check_store: Callable[[], Awaitable[str]],
        skip_expired: Callable[[CloudReadRequest], bool],
        cache_bytes: int,
        require_current: Callable[[CloudReadRequest], Awaitable[None]] | None = None,
        on_unreadable: Callable[[CloudReadRequest, SprawlError], None] = lambda *_: None,
    ) -> None:
        self._on_unreadable = on_unreadable
        self.stats: Final = ReadStats()
        self.corrupt_count = 0
        self._corrupt_ranges: dict[tuple[int, int, int], CorruptRange] = {}
        self._object_store = store
        self._prefix = prefix
        self._run_in_pool = run
        self._locate_next_data = locate
        self._find_range = find_range
        self._load_hidden = load_hidden
        self._check_store = check_store
        self._skip_expired = skip_expired
        self._require_current_segment = require_current
        self._fetch_limit = asyncio.Semaphore(COLD_FETCHES_MAX)
        self._cache_bytes = cache_bytes
        self._prefetcher = Prefetcher(
            run=run,
            locate=locate,
            find_range=find_range,
            download=self._prefetch,
            bytes_max=cache_bytes * COLD_PREFETCH_BYTES // COLD_CACHE_BYTES,
        )
        self._has_cached_ranges = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_stopped = False

    @property
    def corrupt(self) -> tuple[CorruptRange, ...]:
        """The corrupt ranges found since startup, at most ``CORRUPT_RANGES_LISTED_MAX``."""
        return tuple(self._corrupt_ranges.values())

    def read(self, want: CloudReadRequest, done: Callable[[Page | None], None]) -> None:
        """Read a page of messages from the bucket in the background, and pass it to ``done``.

        ``want`` has the offset range and its first segment. ``done`` gets None if the read fails.
        """

        async def act() -> None:
            page = None
            try:
                page = await self.page(want)
            except SprawlError as error:
                self.stats.failed += 1
                if not self._is_stopped:
                    _log.error("the cloud tier cannot be read: %s", error.detail)
            finally:
                # Always notify the caller, even on cancellation.
                done(page)

        self._start_task(act())

    def expect_reads(self, consumer: Hashable, requests: Sequence[ReadRequest]) -> None:
        """Start prefetching for the reads that a consumer of many partitions will make next."""
        if not self._is_stopped:
            self._start_task(self._prefetcher.expect_reads(consumer, requests))

    async def stop(self) -> None:
        """Cancel pending reads, whose callbacks get None, and stop logging read failures."""
        self._is_stopped = True
        tasks = tuple(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def page(self, cold: CloudReadRequest) -> Page:
        """Read one page of the offset range in ``cold``, across segments and on to the disk.

        The offsets of a missing or corrupt segment become a gap. Raises StoreUnreachable,
        StoreRefused, Timeout or WorkerLost.
        """
        self.stats.reads += 1
        if not self._has_cached_ranges:
            self._has_cached_ranges = True
            self._start_task(self._clear_cache_when_idle())
        want, found = cold.request, _PageBuilder([], [], 0)
        following: CloudReadRequest | UnverifiedPage = cold
        for _ in range(COLD_SEGMENTS_MAX):
            if isinstance(following, UnverifiedPage):
                found.add_disk_parts(following)
                break
            is_cut = not await self._read_or_skip(following, found)
            is_enough = 0 < want.records <= found.records
            if is_cut or is_enough or found.end >= want.end or found.size >= DISK_PAGE_BYTES:
                break
            records_left = want.records and want.records - found.records
            rest = want._replace(offset=found.end, since_ns=0, records=records_left)
            left = DISK_PAGE_BYTES - found.size
            following = await self._run_in_pool(partial(self._locate_next_data, rest, left))
        return await self._run_in_pool(partial(_page_of, want, found))

    async def _read_or_skip(self, cold: CloudReadRequest, found: _PageBuilder) -> bool:
        """Add a chunk to a page, or skip an unreadable range. Return whether more may be added."""
        bypass_cache = False
        while True:
            try:
                return await self._read_chunk(cold, found, bypass_cache)
            except ObjectArchived as error:
                if replacement := await self._find_replacement(cold):
                    cold = replacement
                    continue
                # The messages still exist, so they do not become a gap.
                self._on_unreadable(cold, error)
                if found.parts:
                    return False
                raise
            except StoreRefused:
                # Make the failure visible in the tier's status too.
                await self._check_store()
                raise
            except (LogDamaged, ObjectNotFound) as error:
                if not bypass_cache:
                    # The download may have been corrupted in transit.
                    bypass_cache = True
                elif replacement := await self._replace_or_skip(cold, found, error):
                    cold, bypass_cache = replacement, False
                else:
                    return True

    async def _replace_or_skip(
        self, cold: CloudReadRequest, found: _PageBuilder, error: SprawlError
    ) -> CloudReadRequest | None:
        """Return the read of the segment that has replaced an unreadable one, or skip its range."""
        if replacement := await self._find_replacement(cold):
            return replacement
        # A wrong or missing bucket is no evidence that this log's data is corrupt.
        if why := await self._check_store():
            raise StoreRefused(why) from error
        if isinstance(error, ObjectNotFound):
            if await self._run_in_pool(partial(self._skip_expired, cold)):
                found.end = min(cold.found.last + 1, cold.end)
                return None
            try:
                if self._require_current_segment is not None:
                    await self._require_current_segment(cold)
            except Unavailable:
                if replacement := await self._find_replacement(cold):
                    return replacement
                raise
        # The catalogue may have changed during these checks.
        if replacement := await self._find_replacement(cold):
            return replacement
        gap = _report_corrupt_range(cold, error)
        found.add_gap(gap.first, gap.end)
        self._record_corruption(cold, gap)
        self._on_unreadable(cold, error)
        return None

    async def _find_replacement(self, cold: CloudReadRequest) -> CloudReadRequest | None:
        want = cold.request
        find = partial(self._find_range, want.topic_id, want.partition, want.offset, want.since_ns)
        current = await self._run_in_pool(find)
        if current is None or current.key == cold.found.key or current.first >= cold.end:
            return None
        return CloudReadRequest(want, current, cold.end)

    def _record_corruption(self, cold: CloudReadRequest, gap: CorruptRange) -> None:
        """Record a corrupt range, counting it once per segment and partition."""
        place = (gap.topic_id, gap.partition, cold.found.first)
        known = self._corrupt_ranges.get(place)
        if known is not None:
            first, end = min(known.first, gap.first), max(known.end, gap.end)
            self._corrupt_ranges[place] = replace(gap, first=first, end=end)
            return
        self.corrupt_count += 1
        if len(self._corrupt_ranges) < CORRUPT_RANGES_LISTED_MAX:
            self._corrupt_ranges[place] = gap

    async def _read_chunk(
        self, cold: CloudReadRequest, found: _PageBuilder, bypass_cache: bool
    ) -> bool:
        """Add entries of one chunk to a page. Return whether a gap or the disk may follow them."""
        want, end, groups_max = cold.request, None, COLD_SEGMENTS_MAX
        if not want.records:
            end = self._prefetcher.cached_end(want)
            if not self._prefetcher.is_sequential(want):
                groups_max = COLD_FIRST_SEGMENTS_MAX

        def plan() -> tuple[Chunk, Ranges]:
            chunk = plan_chunk(cold, self._find_range, end=end, groups_max=groups_max)
            return chunk, self._load_hidden(cold, chunk.end)

        async with self._fetch_limit:
            chunk, hidden_ranges = await self._run_in_pool(plan)
            request = PageRequest(
                prefix=self._prefix.path,
                topic_id=want.topic_id,
                partition=want.partition,
                groups=chunk.groups,
                since_ns=want.since_ns,
                records_max=want.records,
                bytes_max=DISK_PAGE_BYTES - found.size,
                bypass_cache=bypass_cache,
                hidden_ranges=list(hidden_ranges),
                cache_bytes=self._cache_bytes,
            )
            response = await self._call_worker("segments.page", request)
        page = msgspec.convert(response.members, prepared(PageResponse))
        self.stats.kept_reads += page.is_cached
        found.add_entries(response.body, page.end, page.records)
        found.cached_end = chunk.end
        self._start_task(self._prefetcher.on_page(cold, chunk, page.end))
        return page.is_next_unreadable or (chunk.is_last and page.end >= chunk.end)

    def _prefetch(self, ranges: list[ByteRange]) -> None:
        async def request() -> None:
            # A reader that needs one of the ranges downloads it and gets the error.
            with suppress(SprawlError):
                await self._call_worker(
                    "segments.prefetch",
                    PrefetchRequest(self._prefix.path, ranges, self._cache_bytes),
                )

        if not self._is_stopped:
            self._start_task(request())

    async def _clear_cache_when_idle(self) -> None:
        await asyncio.sleep(COLD_READER_IDLE_S)
        while not self._prefetcher.reset_if_idle():  # noqa: ASYNC110 # readers expire by time
            await asyncio.sleep(COLD_READER_IDLE_S)
        self._has_cached_ranges = False
        with suppress(SprawlError):
            await self._call_worker("segments.clear", None)

    async def _call_worker(self, name: str, request: object) -> Response:
        body = msgspec.msgpack.encode(request)
        response = await self._object_store.call(name, {}, body, urgency=URGENT)
        counts = msgspec.convert(response.members, prepared(DownloadCounts))
        self.stats.requests += counts.requests
        self.stats.fetched_bytes += counts.fetched_bytes
        return response

    def _start_task[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work, name="log.cold-read")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


class _PageBuilder(msgspec.Struct):
    """Accumulates the entries and gaps of a page, up to the offset ``end``."""

    parts: list[Body]
    gaps: list[tuple[int, int]]
    end: int
    size: int = 0
    records: int = 0
    cached_end: int = 0
    disk: UnverifiedPage | None = None

    def add_entries(self, envelopes: Body, end: int, records: int) -> None:
        """Append log entries read from a segment."""
        self.parts.append(envelopes)
        self.records += records
        self.size += len(envelopes)
        self.end = end

    def add_gap(self, first: int, end: int) -> None:
        """Append a range of unreadable offsets."""
        self.gaps.append((first, end))
        self.end = end

    def add_disk_parts(self, parts: UnverifiedPage) -> None:
        """End with entries read from disk. If any is absent, leave them all to the next read."""
        # A segment can end inside a batch, which the disk then has whole.
        is_aligned = not parts.located or parts.located[0].base >= self.end
        if is_aligned and len(parts.present) == len(parts.data) and not parts.gaps:
            self.disk = parts


def _page_of(want: ReadRequest, found: _PageBuilder) -> Page:
    def build(bodies: list[Body], end: int) -> Page:
        parts = [memoryview(part).toreadonly() for part in bodies]
        return Page(want, end, parts, found.gaps, is_cold=True, cached_end=found.cached_end)

    if found.disk is not None:
        # If an entry is corrupt, the next read starts on disk, and repairs it or reports a gap.
        with suppress(ValueError):
            return build([*found.parts, *found.disk.present], found.disk.end)
    try:
        return build(found.parts, found.end)
    except ValueError as error:
        # Row groups are verified before decoding, so this is a bug.
        raise LogDamaged(
            f"topic id {want.topic_id:x}, partition {want.partition}: {error}"
        ) from error


def _report_corrupt_range(cold: CloudReadRequest, error: SprawlError) -> CorruptRange:
    topic_id, partition = cold.request.partition_id
    end = min(cold.found.last + 1, cold.end)
    first = max(cold.request.offset, cold.found.first)
    _log.error(
        "corrupt segment: topic id %x, partition %d, offsets %d to %d cannot be read: %s",
        topic_id,
        partition,
        first,
        end,
        error.detail,
    )
    return CorruptRange(topic_id, partition, first, end, error.detail)
