"""Synchronization between operating system threads, with or without gevent.

gevent's monkey patching replaces the primitives of ``threading`` with ones that are meant for the
greenlets of one thread. The client's event loop always has its own thread, so it uses these instead.
"""

import _thread
import asyncio
import sys
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, suppress
from typing import Any

from sprawl.errors import Closed


def is_gevent_patched() -> bool:
    """Return whether ``threading.Thread`` starts a greenlet."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def native_lock() -> AbstractContextManager[object]:
    """Return a reentrant lock that gevent does not patch. Do not wait while holding it."""
    return _thread.RLock()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop of the calling thread, if one is running."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class Latch:
    """An event that is set once. Under gevent, waiting suspends only the calling greenlet."""

    __slots__ = ("_wakers", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        self._wakers: list[Callable[[], object]] = []

    def set(self) -> None:
        """Wake all waiters."""
        self.is_set = True
        for wake in self._wakers.copy():
            wake()

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the latch is set, or raise ``TimeoutError``."""
        if self.is_set:
            return
        wake, wait = _create_waiter()
        self._wakers.append(wake)
        try:
            # ``set`` may have run before the waker was added.
            if not (self.is_set or wait(timeout_s)):
                raise TimeoutError
        finally:
            self._wakers.remove(wake)


def _create_waiter() -> tuple[Callable[[], object], Callable[[float | None], bool]]:
    if is_gevent_patched():
        from sprawl.client._gevent import GreenletWaiter

        waiter = GreenletWaiter()
        return waiter.wake, waiter.wait
    lock = _thread.allocate_lock()
    lock.acquire()
    return lock.release, lambda s: lock.acquire(timeout=-1 if s is None else max(s, 0))


def submit[T](
    loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]
) -> Callable[[float | None], T]:
    """Start ``work`` on another thread's loop.

    Returns:
        A function that takes a timeout and waits for the result. A timeout or an interrupt cancels
        ``work``. If the loop cancels it, the function raises ``Closed``.
    """
    finished = Latch()
    tasks: list[asyncio.Task[T]] = []

    def start() -> None:
        tasks.append(loop.create_task(work))
        tasks[0].add_done_callback(lambda _: finished.set())

    def result(timeout_s: float | None) -> T:
        try:
            finished.wait(timeout_s)
        except BaseException:
            with suppress(RuntimeError):  # The loop has closed.
                loop.call_soon_threadsafe(lambda: tasks.pop().cancel())
            raise
        if tasks[0].cancelled():
            error = Closed("the client was closed during the call")
            error.may_be_done = True
            raise error
        return tasks.pop().result()

    loop.call_soon_threadsafe(start)
    return result
