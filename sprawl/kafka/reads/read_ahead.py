"""Read the next pages of a backlog while the consumer processes the previous response."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from sprawl._native import Page
from sprawl.errors import Unavailable
from sprawl.limits import KAFKA_READ_AHEAD_PAGES_MAX, KAFKA_READ_AHEAD_S
from sprawl.log.read.pages import ReadRequest

_Position = tuple[int, int, int]
"""Topic id, partition and offset."""


class ReadAhead:
    """A bounded set of prefetched pages for all connections. Each page is used at most once."""

    def __init__(self, read_page: Callable[[ReadRequest], Awaitable[Page]]) -> None:
        self._read_page: Final = read_page
        self._pending: dict[_Position, tuple[asyncio.Task[Page | None], asyncio.TimerHandle]] = {}

    def prefetch(self, want: ReadRequest) -> None:
        """Start reading a page, unless the limit is reached. It is discarded if not used soon."""
        position, loop = want[:3], asyncio.get_running_loop()
        if position not in self._pending and len(self._pending) < KAFKA_READ_AHEAD_PAGES_MAX:
            self._pending[position] = (
                loop.create_task(self._read(want), name="kafka.read_ahead"),
                loop.call_later(KAFKA_READ_AHEAD_S, lambda: self._take(position).cancel()),
            )

    async def page(self, want: ReadRequest) -> Page | None:
        """Return a page, or None if it cannot be read now."""
        return await (self._take(want[:3]) if want[:3] in self._pending else self._read(want))

    def _take(self, position: _Position) -> asyncio.Task[Page | None]:
        task, expiry = self._pending.pop(position)
        expiry.cancel()
        return task

    async def _read(self, want: ReadRequest) -> Page | None:
        try:
            return await self._read_page(want)
        except Unavailable:
            return None
