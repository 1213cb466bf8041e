"""Let a periodic task sleep through its idle ticks."""

import asyncio

from sprawl.system.clock import until_next_tick


class IdleTimer:
    """A long sleep that new work interrupts."""

    def __init__(self) -> None:
        self._sleep: asyncio.Future[bool] | None = None

    async def sleep(self, interval_s: float) -> bool:
        """Wait for the next tick of ``interval_s``. Return False if interrupted before it."""
        loop = asyncio.get_running_loop()
        self._sleep = loop.create_future()
        timer = loop.call_later(until_next_tick(interval_s), self._finish, True)
        try:
            return await self._sleep
        finally:
            timer.cancel()
            self._sleep = None

    def interrupt(self) -> None:
        """End the current sleep, if there is one."""
        if self._sleep is not None:
            self._finish(False)

    def _finish(self, has_elapsed: bool) -> None:
        if self._sleep is not None and not self._sleep.done():
            self._sleep.set_result(has_elapsed)
