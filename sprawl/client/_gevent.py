"""Run the client's event loop beside gevent. Imported only after ``threading`` has been patched.

The loop has an operating system thread. As a greenlet, it would count as the running loop of every
other greenlet, so Django would reject database queries, and it would continue in a forked child.
Handlers and token functions run as greenlets in the application's thread, which owns their sockets.
"""

import asyncio
import selectors
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import gevent
from gevent.event import Event
from gevent.lock import Semaphore
from gevent.monkey import get_original

_WAIT_STEP_S: Final = 3_600

current_greenlet: Final = gevent.getcurrent


class GreenletWaiter:
    """Suspends the calling greenlet until any thread wakes it."""

    def __init__(self) -> None:
        self._hub_loop = gevent.get_hub().loop
        self._event = Event()

    def wake(self) -> None:
        """End the wait."""
        self._hub_loop.run_callback_threadsafe(self._event.set)

    def wait(self, timeout_s: float | None) -> bool:
        """Return whether ``wake`` was called in time."""
        if timeout_s is not None:
            return bool(self._event.wait(max(timeout_s, 0)))
        # Without a timer, a hub that has nothing else to wait for raises LoopExit.
        while not self._event.wait(_WAIT_STEP_S):
            pass
        return True


class _NativeSelector(selectors.PollSelector):
    _selector_cls = get_original("select", "poll")


class GeventLoop(asyncio.SelectorEventLoop):
    """An event loop whose blocking calls run as greenlets in the thread that created it."""

    def __init__(self) -> None:
        super().__init__(_NativeSelector())
        self.call_in_hub: Final = gevent.get_hub().loop.run_callback_threadsafe

    def spawn(self, function: Callable[[], object]) -> None:
        """Start a greenlet in the application's thread."""
        self.call_in_hub(gevent.spawn, function)

    def kill(self, greenlet: object, error: type[BaseException]) -> None:
        """Raise ``error`` in a greenlet of the application's thread."""
        self.call_in_hub(gevent.kill, greenlet, error)

    def run_in_executor[T](  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run ``func`` in a greenlet, unless an executor is given."""
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        future: asyncio.Future[T] = self.create_future()

        def finish(setter: Callable[[Any], object], value: object) -> None:
            with suppress(RuntimeError):  # The loop has closed.
                self.call_soon_threadsafe(lambda: future.done() or setter(value))

        def run() -> None:
            try:
                finish(future.set_result, func(*args))
            except BaseException as error:  # noqa: BLE001 - the future raises it
                finish(future.set_exception, error)

        self.spawn(run)
        return future


class GreenletQueue[T]:
    """A ``SimpleQueue`` from the loop's thread to the greenlets that the loop spawns."""

    def __init__(self, loop: GeventLoop) -> None:
        self._loop = loop
        self._items: deque[T] = deque()
        self._available = Semaphore(0)

    def put(self, item: T) -> None:
        """Add an item."""
        self._items.append(item)
        self._loop.call_in_hub(self._available.release)

    def get(self) -> T:
        """Wait for the oldest item and remove it."""
        self._available.acquire()
        return self._items.popleft()

    def empty(self) -> bool:
        """Return whether every item has been removed."""
        return not self._items


def start_native_thread(target: Callable[[], None], on_exit: Callable[[], None]) -> None:
    """Run ``target`` and then ``on_exit`` in a daemon thread."""

    def run() -> None:
        try:
            target()
            gevent.get_hub().destroy(destroy_loop=True)  # Patched sockets create one per thread.
        finally:
            on_exit()

    get_original("_thread", "start_new_thread")(run, ())
