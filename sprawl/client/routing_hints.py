"""Fetch partition counts in the background, so that single publishes find their leaders."""

import asyncio
from collections.abc import Awaitable, Callable

from sprawl.client import bounds
from sprawl.errors import SprawlError


class HintFetcher:
    """Runs one paced lookup at a time. A publish never waits for it or fails because of it."""

    def __init__(self) -> None:
        self._task: asyncio.Task[None] | None = None

    def request(self, look_up: Callable[[str], Awaitable[object]], topic: str) -> None:
        """Start a lookup, unless another is running. The topic's next publish asks again."""
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(look_up, topic), name="client.routing_hint")

    def close(self) -> None:
        """Cancel the running lookup."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self, look_up: Callable[[str], Awaitable[object]], topic: str) -> None:
        try:
            await look_up(topic)
        except SprawlError:
            await asyncio.sleep(bounds.LEADERS_LOST_S)
        await asyncio.sleep(bounds.ROUTING_HINT_INTERVAL_S)
