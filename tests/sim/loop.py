"""An event loop for those rooms of a simulated node that are the product's own tasks.

In: callbacks and their times. Out: events of the world. Invariant: what a callback raises ends the life.
"""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from sprawl.clock import SECOND_NS
from sprawl.errors import SprawlError

if TYPE_CHECKING:
    from tests.sim.host import Host


class Loop(asyncio.AbstractEventLoop):
    """The event loop of one process, on the virtual clock: what it was to do is gone with the process."""

    def __init__(self, host: "Host") -> None:
        self._host: Final = host

    def time(self) -> float:
        return self._host.world.now_ns / SECOND_NS

    def get_debug(self) -> bool:
        return False

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.TimerHandle:
        return self.call_at(self.time(), callback, *args, context=context)

    def call_later(
        self, delay: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        delay_ns = max(0, round((when - self.time()) * SECOND_NS))
        self._host.world.at(self._host, delay_ns, self._run, handle)
        return handle

    def _run(self, handle: asyncio.TimerHandle) -> None:
        if not handle.cancelled():
            self.within(handle._run)

    def within(self, act: Callable[[], Any]) -> Any:
        """Does something as a callback of this loop."""
        before = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            return act()
        finally:
            asyncio._set_running_loop(before)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """It is passed over when its time comes."""

    def create_future(self) -> "asyncio.Future[Any]":
        return asyncio.Future(loop=self)

    def create_task(
        self, coro: Any, *, name: str | None = None, context: Any = None
    ) -> "asyncio.Task[Any]":
        return asyncio.Task(coro, loop=self, name=name, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> "asyncio.Future[Any]":
        """What the product has a thread do is done at once."""
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except SprawlError as error:
            future.set_exception(error)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        # What a process was told as it ended, no task of it hears.
        is_running = self._host.world.hosts.get(self._host.name) is self._host
        if is_running and isinstance(error := context.get("exception"), Exception):
            raise error
