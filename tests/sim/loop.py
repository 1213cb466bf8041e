"""An event loop on the virtual clock. An exception in a callback, or a panic, fails the run."""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeGuard

from sprawl.errors import SprawlError
from sprawl.system.clock import SECOND_NS

if TYPE_CHECKING:
    from tests.sim.host import Host


def is_panic(error: BaseException | None) -> TypeGuard[BaseException]:
    """Return whether an error is a Rust panic, which is no ``Exception`` and cannot be imported."""
    return type(error).__name__ == "PanicException"


class Loop(asyncio.AbstractEventLoop):
    """One process's event loop. Its pending callbacks are dropped when the process exits."""

    def __init__(self, host: Host) -> None:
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
            # A task stores its exception, which the code that awaits it may discard.
            task = getattr(handle._callback, "__self__", None)
            if isinstance(task, asyncio.Task) and is_panic(task._exception):
                task.result()

    def within(self, act: Callable[[], Any]) -> Any:
        """Call a function with this loop set as the running loop."""
        before = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            return act()
        finally:
            asyncio._set_running_loop(before)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing. ``_run`` skips cancelled handles."""

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self, coro: Any, *, name: str | None = None, context: Any = None
    ) -> asyncio.Task[Any]:
        return asyncio.Task(coro, loop=self, name=name, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        """Run the function immediately instead of on a thread."""
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except SprawlError as error:
            future.set_exception(error)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        # The tasks of a crashed process never retrieve their exceptions.
        is_running = self._host.world.hosts.get(self._host.name) is self._host
        error = context.get("exception")
        if is_panic(error) or (is_running and isinstance(error, Exception)):
            raise error
