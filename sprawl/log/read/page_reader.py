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

from sprawl._native import Page
from sprawl.errors import Unavailable
from sprawl.log.index.windows import IndexCorrupted, Window
from sprawl.log.open_log import OpenLog
from sprawl.log.read.pages import (
    ColdWant,
    Parts,
    Want,
    page_of,
    read_page,
    read_parts,
)
from sprawl.log.repair.batches import BatchRepair
from sprawl.log.store.payloads import Pruned, is_corrupt

_log: Final = logging.getLogger("sprawl.log")

_Result = Page | ColdWant | Parts | None
"""A page, its location in the cloud, a partly pruned or corrupt page, or None if the read failed."""

PageCallback = Callable[[Page | None], None]
"""Receives a page on the event loop, or None if the read failed."""

ReadCloud = Callable[[ColdWant, PageCallback], None]
"""Starts reading a page from the cloud tier."""


class PageReader:
    """Reads pages of messages that were evicted from memory, from disk, peers or the cloud."""

    def __init__(
        self,
        log: OpenLog,
        batch_repair: BatchRepair,
        fetch_pruned: Callable[[Want, Parts], Awaitable[Parts | ColdWant]],
    ) -> None:
        self._log = log
        self._store = log.store
        self._windows = log.windows
        self._pool = log.pool
        self._find_cold = log.locator.find_cloud_range if log.has_cloud else None
        self._fetch_pruned = fetch_pruned
        self._report_corruption = log.corruption.record
        self._batch_repair = batch_repair
        self._loop = asyncio.get_running_loop()
        self._read_cloud: ReadCloud | None = None
        self._tasks: set[asyncio.Task[_Result]] = set()
        self._last_fetch_error = ""

    def use_cloud(self, read_cloud: ReadCloud) -> None:
        """Set the function that reads pages from the cloud tier."""
        self._read_cloud = read_cloud

    def cancel(self) -> None:
        """Cancel the reads that are waiting for a peer or for an index rebuild."""
        for task in tuple(self._tasks):
            task.cancel()

    def read(self, want: Want, done: PageCallback) -> None:
        """Start reading the page of a partition's messages that ``want`` requests.

        ``done`` is called on the event loop with the page, or with None if the read fails.
        """

        # A future keeps its callbacks. If this one referred to the future, each page would stay in
        # memory until the next garbage collection.
        def finished(future: "Future[_Result]") -> None:
            self._loop.call_soon_threadsafe(self._on_local_read, want, future, done)

        self._pool.submit(self._read_local, want, is_last=False).add_done_callback(finished)

    async def page(self, want: Want) -> Page | None:
        """Read a page from whichever tier has it. Return None if the read fails."""
        result: asyncio.Future[Page | None] = self._loop.create_future()
        self.read(want, lambda page: None if result.done() else result.set_result(page))
        return await result

    def read_unverified(self, want: Want, bytes_max: int) -> Parts | ColdWant:
        """Return raw batches from disk, or their location in the cloud. Call on a pool thread."""
        note = self._report_corruption
        return read_parts(
            self._store.payloads, self._windows, want, self._find_cold, bytes_max, note=note
        )

    def _read_local(self, want: Want, *, is_last: bool) -> _Result:
        note = self._report_corruption
        return read_page(
            self._store.payloads,
            self._windows,
            want,
            self._find_cold,
            note=note,
            is_last=is_last,
            can_repair=self._batch_repair.is_enabled,
        )

    def _on_local_read(self, want: Want, future: "Future[_Result]", done: PageCallback) -> None:
        error = None if future.cancelled() else future.exception()
        if isinstance(error, IndexCorrupted):
            self._continue_in_task(want, self._retry_after_rebuild(want, error.window), done)
        else:
            self._dispatch(want, _result_of(future), done)

    def _dispatch(self, want: Want, result: _Result, done: PageCallback) -> None:
        if isinstance(result, ColdWant):
            assert self._read_cloud is not None, "use_cloud must be called before the first read"
            self._read_cloud(result, done)
        elif isinstance(result, Parts):
            self._continue_in_task(want, self._complete_from_peers(want, result), done)
        else:
            done(result)

    def _continue_in_task(
        self, want: Want, step: Coroutine[None, None, _Result], done: PageCallback
    ) -> None:
        task = self._loop.create_task(step, name="log.read")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda finished: self._dispatch(want, _result_of(finished), done))

    async def _retry_after_rebuild(self, want: Want, window: Window) -> _Result:
        """Rebuild the index of ``window`` and repeat the read.

        If the index stays corrupt, the page reports a gap. For a pruned window the read fails
        instead, because other nodes still have the data.
        """
        await self._log.index_repair.rebuild(window)
        if self._log.scrubber.is_unrepairable(window):
            return None
        return await self._pool.run(lambda: self._read_local(want, is_last=True))

    async def _complete_from_peers(self, want: Want, parts: Parts) -> _Result:
        """Fetch from peers the batches of a page that are pruned or corrupt on this node.

        Return None on failure, which is logged only when its cause changes.
        """
        try:
            if self._batch_repair.is_enabled and any(map(is_corrupt, parts.data)):
                repaired = await self._repair(want, parts)
                if isinstance(repaired, ColdWant):
                    return repaired
                parts = repaired
            if any(isinstance(part, Pruned) for part in parts.data):
                fetched = await self._fetch_pruned(want, parts)
                if isinstance(fetched, ColdWant):
                    return fetched
                parts = fetched
        except Unavailable as error:
            if (cause := error.detail.partition(": ")[2]) != self._last_fetch_error:
                _log.warning("failed to read topic id %x: %s", want[0], error.detail)
            self._last_fetch_error = cause
            return None
        return await self._pool.run(
            lambda: page_of(self._windows, want, parts, self._report_corruption)
        )

    async def _repair(self, want: Want, parts: Parts) -> Parts | ColdWant:
        """Replace the corrupt batches of ``parts``, and end it before one that may yet be repaired.

        If that is its first batch, return the batch's location in the cloud or raise Unavailable.
        """
        topic_id, partition, *_ = want
        repairs = await self._batch_repair.repair(topic_id, partition, parts.located)
        located, data = [], []
        for batch, part in zip(parts.located, parts.data, strict=True):
            if batch.lsn not in repairs.pending:
                located.append(batch)
                data.append(repairs.found.get(batch.lsn, part))
            elif located:
                return Parts(batch.base, located, data, parts.gaps)
            else:
                if self._find_cold is not None:
                    cold = await self._pool.run(
                        partial(self._find_cold, topic_id, partition, batch.base, 0)
                    )
                    if cold is not None and cold.first <= batch.base:
                        return ColdWant(want, cold, min(cold.last + 1, want[4]))
                raise Unavailable(f"offset {batch.base} is corrupt: {repairs.why}", retry_after_s=1)
        return Parts(parts.end, located, data, parts.gaps)


def _result_of(read: "Future[_Result] | asyncio.Task[_Result]") -> _Result:
    if read.cancelled():
        return None
    if error := read.exception():
        _log.error("the disk tier cannot be read: %s", error, exc_info=error)
        return None
    return read.result()
