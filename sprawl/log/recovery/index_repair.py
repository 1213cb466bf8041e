"""Rebuild a corrupt window index on demand, when an operation encounters it."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from sprawl.errors import SprawlError
from sprawl.limits import REPAIR_TIMEOUT_S
from sprawl.log.index.windows import IndexCorrupted, Window
from sprawl.log.recovery.scrub import Scrubber
from sprawl.log.store.read_pool import RunInPool

_log: Final = logging.getLogger("sprawl.log")


class IndexRepair:
    """Applies a timeout and a retry policy to the scrubber's index rebuilds."""

    def __init__(self, scrubber: Scrubber, run: RunInPool) -> None:
        self._scrubber = scrubber
        self._run_in_pool = run

    async def rebuild(self, window: Window) -> None:
        """Rebuild the index of ``window``. A failure or timeout is logged, not raised."""
        try:
            async with asyncio.timeout(REPAIR_TIMEOUT_S):
                await self._scrubber.repair_index(window)
        except (SprawlError, TimeoutError) as error:
            _log.error("failed to rebuild the index of window %d: %r", window.first_lsn, error)

    async def run[T](self, lookup: Callable[[], T]) -> T:
        """Run ``lookup`` on a pool thread. If an index is corrupt, rebuild it and retry once."""
        try:
            return await self._run_in_pool(lookup)
        except IndexCorrupted as error:
            await self.rebuild(error.window)
            return await self._run_in_pool(lookup)

    @asynccontextmanager
    async def rebuild_on_corruption(self) -> AsyncIterator[None]:
        """Catch IndexCorrupted and rebuild the index. The aborted work is not retried."""
        try:
            yield
        except IndexCorrupted as error:
            await self.rebuild(error.window)
