"""Serve consumer reads of messages that were evicted from memory.

A read starts on a pool thread. Depending on the result, it completes from disk, continues in the
cloud tier, fetches pruned or corrupt batches from peers, or waits for an index to be rebuilt.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from typing import Final

from msgspec import Struct

from sprawl._native import LoadedRecords, Page, ReadPlan, RecordRead
from sprawl.common.native_types import ReadRequest
from sprawl.errors import Unavailable
from sprawl.limits import DISK_PAGE_BUFFERS_IDLE_S
from sprawl.log.checkpoint.lost_batches import LostBatch, find_lost_batch
from sprawl.log.index.windows import IndexCorrupted, Window
from sprawl.log.open_log import OpenLog
from sprawl.log.read.disk_loader import DiskLoader, LoadedPlan
from sprawl.log.read.pages import CloudReadRequest, UnverifiedPage, page_of, read_page, read_parts
from sprawl.log.repair.batches import BatchRepair
from sprawl.log.store.payloads import Pruned, is_corrupt

_log: Final = logging.getLogger("sprawl.log")


class _LostBatchRead(Struct, frozen=True):
    """A request for the offsets of a batch that an upload has omitted."""

    request: ReadRequest


_Result = Page | CloudReadRequest | UnverifiedPage | _LostBatchRead | None
"""A page, its location in the cloud, a partly pruned or corrupt page, or None if the read failed."""

PageCallback = Callable[[Page | None], None]
"""Receives a page on the event loop, or None if the read failed."""


ReadCloud = Callable[[CloudReadRequest, PageCallback], None]
"""Starts reading a page from the cloud tier."""

ResolveStart = Callable[[ReadRequest], Coroutine[None, None, Page | None]]
"""Finds the offset at which a read by record time starts."""


class PageReader:
    """Reads pages of messages that were evicted from memory, from disk, peers or the cloud."""

    def __init__(
        self,
        log: OpenLog,
        batch_repair: BatchRepair,
        fetch_pruned: Callable[
            [ReadRequest, UnverifiedPage], Awaitable[UnverifiedPage | CloudReadRequest]
        ],
    ) -> None:
        self._log = log
        self._store = log.store
        self._windows = log.windows
        self._pool = log.pool
        self._find_cloud_range = log.locator.find_cloud_range if log.has_cloud else None
        self._fetch_pruned = fetch_pruned
        self._report_corruption = log.corruption.record
        self._batch_repair = batch_repair
        self._loop = asyncio.get_running_loop()
        self._read_cloud: ReadCloud | None = None
        self._resolve_start: ResolveStart | None = None
        self._tasks: set[asyncio.Task[_Result]] = set()
        self._last_fetch_error = ""
        self._loader = DiskLoader(log.store.payloads, log.windows)
        self._idle_check: asyncio.TimerHandle | None = None
        self._has_read_since_check = False

    def use_cloud(self, read_cloud: ReadCloud) -> None:
        """Set the function that reads pages from the cloud tier."""
        self._read_cloud = read_cloud

    def use_time_index(self, resolve_start: ResolveStart) -> None:
        """Set the function that serves the requests with a record time."""
        self._resolve_start = resolve_start

    def cancel(self) -> None:
        """Cancel the reads that are waiting for a peer or for an index rebuild."""
        for task in tuple(self._tasks):
            task.cancel()
        if self._idle_check is not None:
            self._idle_check.cancel()

    def read(self, request: ReadRequest, done: PageCallback) -> None:
        """Start reading the page of a partition's messages that ``request`` asks for.

        ``done`` is called on the event loop with the page, or with None if the read fails.
        """
        if request.since_ns < 0 and self._resolve_start is not None:
            self._continue_in_task(request, self._resolve_start(request), done)
            return

        # A future keeps its callbacks. If this one referred to the future, each page would stay in
        # memory until the next garbage collection.
        def finished(future: Future[_Result]) -> None:
            self._loop.call_soon_threadsafe(self._on_local_read, request, future, done)

        self._pool.submit(self._read_local, request, is_last=False).add_done_callback(finished)
        self._keep_buffers()

    def read_plan(self, plan: ReadPlan) -> asyncio.Future[LoadedPlan | None]:
        """Start reading many partitions from disk. If the result is None, use ``read`` for each."""
        self._keep_buffers()
        return self._pool.run(partial(self._loader.load_plan, plan))

    def read_any(
        self, request: ReadRequest | RecordRead, done: Callable[[Page | LoadedRecords | None], None]
    ) -> None:
        """Like ``read``, but also serves a subscription's request for single records."""
        if not isinstance(request, RecordRead):
            self.read(request, done)
            return

        def finished(future: Future[LoadedRecords]) -> None:
            self._loop.call_soon_threadsafe(done, _result_of(future))

        self._pool.submit(self._loader.load_records, request).add_done_callback(finished)

    async def page(self, request: ReadRequest) -> Page | None:
        """Read a page from whichever tier has it. Return None if the read fails."""
        result: asyncio.Future[Page | None] = self._loop.create_future()
        self.read(request, lambda page: None if result.done() else result.set_result(page))
        return await result

    async def stored_page(self, request: ReadRequest) -> Page | None:
        """Like ``page``, but a lost batch that no tier stores any more is not a gap."""
        lost = await self._pool.run(partial(self._find_lost_batch, request))
        if lost is None or lost.first > request.offset:
            return await self.page(request)
        return await self._read_remains(request._replace(end=min(lost.end, request.end)))

    def read_unverified(
        self, request: ReadRequest, bytes_max: int
    ) -> UnverifiedPage | CloudReadRequest:
        """Return raw batches from disk, or their location in the cloud. Call on a pool thread."""
        report = self._report_corruption
        return read_parts(
            self._store.payloads,
            self._windows,
            request,
            self._find_cloud_range,
            bytes_max,
            report=report,
        )

    def _keep_buffers(self) -> None:
        self._has_read_since_check = True
        if self._idle_check is None:
            self._release_buffers_if_idle()

    def _release_buffers_if_idle(self) -> None:
        if self._has_read_since_check:
            self._has_read_since_check = False
            self._idle_check = self._loop.call_later(
                DISK_PAGE_BUFFERS_IDLE_S, self._release_buffers_if_idle
            )
        else:
            self._idle_check = None
            self._loader.release_buffers()

    def _read_local(self, request: ReadRequest, *, is_last: bool) -> _Result:
        if (lost := self._find_lost_batch(request)) is not None:
            if lost.first <= request.offset:
                return _LostBatchRead(request._replace(end=min(lost.end, request.end)))
            request = request._replace(end=lost.first)
        return self._read_stored(request, is_last=is_last)

    def _find_lost_batch(self, request: ReadRequest) -> LostBatch | None:
        log = self._log
        slot = log.locator.slot(*request.partition_id) if log.has_cloud else None
        return None if slot is None else find_lost_batch(self._store.state, slot, request)

    async def _read_lost_batch(self, request: ReadRequest) -> _Result:
        """Return a gap, unless the batch was repaired before its upload was repeated."""
        if (page := await self._read_remains(request)) is None or page.first_record < page.end:
            return page
        return Page(request, page.end, [], [(request.offset, page.end)])

    async def _read_remains(self, request: ReadRequest) -> Page | None:
        """Read what the tiers have at the offsets of a lost batch."""
        stored = await self._pool.run(partial(self._read_stored, request, is_last=True))
        result: asyncio.Future[Page | None] = self._loop.create_future()
        self._dispatch(
            request, stored, lambda page: None if result.done() else result.set_result(page)
        )
        return await result

    def _read_stored(self, request: ReadRequest, *, is_last: bool) -> _Result:
        report = self._report_corruption
        return read_page(
            self._store.payloads,
            self._windows,
            request,
            self._find_cloud_range,
            self._loader,
            report=report,
            is_last=is_last,
            can_repair=self._batch_repair.is_enabled,
        )

    def _on_local_read(
        self, request: ReadRequest, future: Future[_Result], done: PageCallback
    ) -> None:
        error = None if future.cancelled() else future.exception()
        if isinstance(error, IndexCorrupted):
            self._continue_in_task(request, self._retry_after_rebuild(request, error.window), done)
        else:
            self._dispatch(request, _result_of(future), done)

    def _dispatch(self, request: ReadRequest, result: _Result, done: PageCallback) -> None:
        if isinstance(result, CloudReadRequest):
            assert self._read_cloud is not None, "use_cloud must be called before the first read"
            self._read_cloud(result, done)
        elif isinstance(result, UnverifiedPage):
            self._continue_in_task(request, self._complete_from_peers(request, result), done)
        elif isinstance(result, _LostBatchRead):
            self._continue_in_task(request, self._read_lost_batch(result.request), done)
        else:
            done(result)

    def _continue_in_task(
        self, request: ReadRequest, step: Coroutine[None, None, _Result], done: PageCallback
    ) -> None:
        task = self._loop.create_task(step, name="log.read")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda finished: self._dispatch(request, _result_of(finished), done))

    async def _retry_after_rebuild(self, request: ReadRequest, window: Window) -> _Result:
        """Rebuild the index of ``window`` and repeat the read.

        If the index stays corrupt, the page reports a gap. For a pruned window the read fails
        instead, because other nodes still have the data.
        """
        await self._log.index_repair.rebuild(window)
        if self._log.scrubber.is_unrepairable(window):
            return None
        return await self._pool.run(lambda: self._read_local(request, is_last=True))

    async def _complete_from_peers(self, request: ReadRequest, parts: UnverifiedPage) -> _Result:
        """Fetch from peers the batches of a page that are pruned or corrupt on this node.

        Return None on failure, which is logged only when its cause changes.
        """
        try:
            if self._batch_repair.is_enabled and any(map(is_corrupt, parts.data)):
                repaired = await self._repair(request, parts)
                if isinstance(repaired, CloudReadRequest):
                    return repaired
                parts = repaired
            if any(isinstance(part, Pruned) for part in parts.data):
                fetched = await self._fetch_pruned(request, parts)
                if isinstance(fetched, CloudReadRequest):
                    return fetched
                parts = fetched
        except Unavailable as error:
            if (cause := error.detail.partition(": ")[2]) != self._last_fetch_error:
                _log.warning("failed to read topic id %x: %s", request.topic_id, error.detail)
            self._last_fetch_error = cause
            return None
        return await self._pool.run(
            lambda: page_of(self._windows, request, parts, self._report_corruption)
        )

    async def _repair(
        self, request: ReadRequest, parts: UnverifiedPage
    ) -> UnverifiedPage | CloudReadRequest:
        """Replace the corrupt batches of ``parts``, and end it before one that may yet be repaired.

        If that is its first batch, return the batch's location in the cloud or raise Unavailable.
        """
        topic_id, partition = request.partition_id
        repairs = await self._batch_repair.repair(topic_id, partition, parts.located)
        located, data = [], []
        for batch, part in zip(parts.located, parts.data, strict=True):
            if batch.lsn not in repairs.pending:
                located.append(batch)
                data.append(repairs.found.get(batch.lsn, part))
            elif located:
                return UnverifiedPage(batch.base, located, data, parts.gaps)
            else:
                if self._find_cloud_range is not None:
                    in_cloud = await self._pool.run(
                        partial(self._find_cloud_range, topic_id, partition, batch.base, 0)
                    )
                    if in_cloud is not None and in_cloud.first <= batch.base:
                        return CloudReadRequest(
                            request, in_cloud, min(in_cloud.last + 1, request.end)
                        )
                raise Unavailable(f"offset {batch.base} is corrupt: {repairs.why}", retry_after_s=1)
        return UnverifiedPage(parts.end, located, data, parts.gaps)


def _result_of[T](read: Future[T] | asyncio.Task[T]) -> T | None:
    if read.cancelled():
        return None
    if error := read.exception():
        _log.error("the disk tier cannot be read: %s", error, exc_info=error)
        return None
    return read.result()
