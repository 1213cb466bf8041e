"""The event loop thread behind the synchronous client."""

import asyncio
import concurrent.futures
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Protocol

from sprawl.client import forking
from sprawl.client._logging import get_logger
from sprawl.client._threads import Latch, is_gevent_patched, native_lock, submit
from sprawl.client.exit_flush import InlineExecutor
from sprawl.client.exit_suspension import suspend_at_exit
from sprawl.errors import Closed

try:
    from uvloop import new_event_loop
except ModuleNotFoundError:  # sprawl-client does not depend on uvloop, because of its size.
    from asyncio import new_event_loop  # type: ignore[assignment]

__all__ = ["BackgroundLoop", "LoopCaller", "new_event_loop"]


class _ResolverExecutor(concurrent.futures.ThreadPoolExecutor):
    """Resolves host names for an asyncio loop, also during the flush at interpreter exit."""

    def submit[T](
        self, fn: Callable[..., T], /, *args: Any, **kwargs: Any
    ) -> concurrent.futures.Future[T]:
        try:
            return super().submit(fn, *args, **kwargs)
        except RuntimeError:  # Thread pools reject work once the interpreter is shutting down.
            return InlineExecutor().submit(fn, *args, **kwargs)


class LoopCaller(Protocol):
    """Runs coroutines on the event loop of another thread."""

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run ``work`` and return its result."""


def _run(loop: asyncio.AbstractEventLoop, _keep_alive: object) -> None:
    # Leaving the runner cancels the remaining tasks, which wakes the threads that wait for them.
    with asyncio.Runner(loop_factory=lambda: loop):
        loop.run_forever()


class BackgroundLoop:
    """A private event loop in a daemon thread. A forked child starts its own on first use.

    The thread references ``keep_alive`` until the loop has closed. Otherwise an abandoned client
    could be garbage collected during the loop's shutdown, which would leave its sockets open.
    """

    def __init__(self, keep_alive: object = None) -> None:
        self._keep_alive = keep_alive
        self.is_stopped = False
        # Reentrant, because a signal handler may call the client.
        self._lock = native_lock()
        self._loop: asyncio.AbstractEventLoop | None = self._start()
        forking.register(self)

    def _start(self) -> asyncio.AbstractEventLoop:
        loop: asyncio.AbstractEventLoop
        if is_gevent_patched():
            from sprawl.client._gevent import GeventLoop, start_native_thread

            loop = GeventLoop()
            get_logger("asyncio")  # Adds the filter that defers this loop's own error reports.
            exited = Latch()
            start_native_thread(partial(_run, loop, self._keep_alive), exited.set)
            self._join_thread: Callable[[], None] = exited.wait
        else:
            loop = new_event_loop()
            if isinstance(loop, asyncio.BaseEventLoop):  # uvloop has its own resolver threads.
                loop.set_default_executor(_ResolverExecutor())
            thread = threading.Thread(
                target=_run, args=(loop, self._keep_alive), name="sprawl client", daemon=True
            )
            thread.start()
            suspend_at_exit(thread, loop)
            self._join_thread = thread.join
        self._finalizer = weakref.finalize(self, loop.call_soon_threadsafe, loop.stop)
        self._finalizer.atexit = False  # The flush at exit needs the loop.
        return loop

    def _ensure_started(self) -> asyncio.AbstractEventLoop:
        if self.is_stopped:
            raise Closed("the client is closed")
        if self._loop is None:
            self._loop = self._start()
        return self._loop

    def reset_after_fork(self) -> None:
        """Forget the parent's loop, whose thread does not exist in the child."""
        self._finalizer.detach()
        self._lock = native_lock()
        self._loop = None

    def call[T](self, work: Coroutine[Any, Any, T], timeout_s: float | None = None) -> T:
        """Run ``work`` on the loop and return its result. An interrupt cancels it."""
        with self._lock:
            if self.is_stopped:
                work.close()
            wait_for_result = submit(self._ensure_started(), work)
        return wait_for_result(timeout_s)

    def next[T](self, source: AsyncIterator[T]) -> T | None:
        """Return the next item of ``source``, or None when it is exhausted."""

        async def step() -> T | None:
            return await anext(source, None)

        return self.call(step())

    def each[T](self, source: AsyncIterator[T]) -> Iterator[T]:
        """Iterate lazily over ``source``."""
        while (item := self.next(source)) is not None:
            yield item

    def soon(self, callback: Callable[[], None]) -> None:
        """Schedule ``callback`` on the loop's thread."""
        with self._lock:
            self._ensure_started().call_soon_threadsafe(callback)

    def stop(self) -> None:
        """Stop the loop and join its thread. Calls in progress raise ``Closed``."""
        with self._lock:
            self.is_stopped = True
            loop, self._loop = self._loop, None
        if loop is not None:
            self._finalizer.detach()
            loop.call_soon_threadsafe(loop.stop)
            self._join_thread()
