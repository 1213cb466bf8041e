"""Read and verify the batches of a page in one native call, and prefetch what follows them."""

import resource
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from sprawl._native import (
    ExtentReader,
    LoadedRecords,
    Page,
    PageLoader,
    PageSet,
    ReadPlan,
    RecordRead,
)
from sprawl.common.native_types import ReadRequest
from sprawl.errors import SprawlError
from sprawl.limits import DISK_PAGE_BUFFER_BYTES, DISK_PAGE_BYTES, DISK_PAGE_POOL_BYTES_MAX, KIB
from sprawl.log.index.windows import IndexedBatch, Windows
from sprawl.log.read.planning import fill_plan
from sprawl.log.read.read_policy import LogRange, ReadPolicy
from sprawl.log.read.window_cache import WindowCache
from sprawl.log.store.payloads import PayloadStore

# Only Linux has it, and only Linux is asked to prefetch.
_RUSAGE_THREAD: Final[int | None] = getattr(resource, "RUSAGE_THREAD", None)
# Passing over the extents of this many log bytes costs about as much as seeking past them.
_GAP_BYTES_MAX: Final = 128 * KIB
# The device reads the bytes of a smaller gap between two batches anyway.
_BLOCK_BYTES: Final = 4 * KIB
# The unit of ``ru_inblock``.
_SECTOR_BYTES: Final = 512


class LoadedPlan(NamedTuple):
    """The result of a read that serves many partitions."""

    page_set: PageSet
    is_cheap: bool
    """Whether it found plenty of large batches in the page cache, where order matters little."""


class DiskLoader:
    """Loads intact pages from the log files. Runs on pool threads."""

    def __init__(self, store: PayloadStore, windows: Windows) -> None:
        self._store: Final = store
        self._windows: Final = windows
        self._cache: Final = WindowCache(store, windows)
        self._native: Final = PageLoader(DISK_PAGE_BUFFER_BYTES, DISK_PAGE_POOL_BYTES_MAX)
        self._policy: Final = ReadPolicy()

    def load(
        self,
        request: ReadRequest,
        end: int,
        batches: Sequence[IndexedBatch],
        following: Callable[[], Sequence[LogRange]] | None,
    ) -> Page | None:
        """Return the page of ``batches``, or None if any of them is absent, corrupt or shortened.

        ``following`` locates the next page, if the consumer is likely to want it.
        """
        entries = [(batch.lsn, batch.length) for batch in batches]
        blocks_before, now_s = _device_blocks_read(), time.monotonic()
        is_direct = following is not None and self._policy.should_bypass_cache(entries, now_s)
        ahead = [] if is_direct else self._policy.plan(entries, following, now_s)
        base_offsets = [batch.base for batch in batches]

        def read(reader: ExtentReader) -> Page | None:
            if ahead:
                PageLoader.prefetch(ahead, reader)
            return self._native.load(
                request, end, entries, base_offsets, reader, is_direct=is_direct
            )

        page = None
        if entries and following is not None:
            page = self._read_cached(entries[0][0], sum((ahead or entries)[-1]), read)
        if page is None:
            page = self._store.with_extents(_join_nearby(sorted({*entries, *ahead})), read)
        if _device_blocks_read() > blocks_before:
            self._policy.record_device_read(now_s)
        return page

    def load_plan(self, plan: ReadPlan) -> LoadedPlan | None:
        """Select and read the batches of many partitions.

        Return None if there are none or any cannot be read. A page read then finds the cause.
        """
        with suppress(SprawlError):
            if entry_bytes := fill_plan(plan, self._windows):
                return self._read_planned(plan, entry_bytes)
        return None

    def load_records(self, request: RecordRead) -> LoadedRecords:
        """Read single records. Those that cannot be read are left to a page read, which says why."""
        with suppress(SprawlError):
            return self._store.with_extents(request.ranges(), request.load)
        return request.load(None)

    def release_buffers(self) -> None:
        """Free the buffers that are kept for reuse, and the cached windows."""
        self._native.release_buffers()
        self._cache.clear()

    def _read_planned(self, plan: ReadPlan, entry_bytes: int) -> LoadedPlan | None:
        ranges = plan.ranges(_BLOCK_BYTES)
        blocks_before, now_s = _device_blocks_read(), time.monotonic()
        is_direct = self._policy.should_bypass_cache(ranges, now_s)
        ahead = [] if is_direct else self._policy.plan(ranges, list, now_s)

        def read(reader: ExtentReader) -> PageSet | None:
            if ahead:
                PageLoader.prefetch(ahead, reader)
            return self._native.load_plan(plan, reader, is_direct=is_direct)

        if (pages := self._read_cached(ranges[0][0], sum(ranges[-1]), read)) is None:
            pages = self._store.with_extents(plan.ranges(_GAP_BYTES_MAX), read)
        if device_bytes := (_device_blocks_read() - blocks_before) * _SECTOR_BYTES:
            self._policy.record_device_read(now_s)
        size = sum(length for _, length in ranges)
        is_cheap = entry_bytes >= _BLOCK_BYTES and size > max(DISK_PAGE_BYTES, 4 * device_bytes)
        return None if pages is None else LoadedPlan(pages, is_cheap)

    def _read_cached[T](
        self, lsn: int, end_lsn: int, read: Callable[[ExtentReader], T | None]
    ) -> T | None:
        """Read with cached extents. Return None if there are none, or they may be out of date."""
        if (reader := self._cache.reader(lsn, end_lsn)) is None:
            return None
        with suppress(OSError):
            if (page := read(reader)) is not None:
                return page
        self._cache.discard(reader)
        return None


def _join_nearby(ranges: Sequence[LogRange]) -> list[LogRange]:
    """Return fewer ranges that cover the sorted ``ranges``."""
    joined: list[LogRange] = []
    start, end = ranges[0][0] if ranges else 0, 0
    for lsn, length in ranges:
        if end and lsn > end + _GAP_BYTES_MAX:
            joined.append((start, end - start))
            start = lsn
        end = max(end, lsn + length)
    return [*joined, (start, end - start)] if end else []


def _device_blocks_read() -> int:
    """Return the number of blocks that this thread has requested from block devices."""
    return 0 if _RUSAGE_THREAD is None else resource.getrusage(_RUSAGE_THREAD).ru_inblock
