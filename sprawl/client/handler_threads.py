"""Run a worker's plain (blocking) handler in threads.

``ThreadPoolExecutor`` joins its threads at exit, so a stuck handler would keep the process alive
after the drain timeout. These are daemon threads. They are reused, so thread-local state persists.
"""

import asyncio
import contextvars
import inspect
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Any

from sprawl.client.lease import LeasedMessage
from sprawl.client.sync_subscription import LeasedMessage as BlockingMessage
from sprawl.client.sync_subscription import to_blocking
from sprawl.errors import Closed


class HandlerThreads:
    """Adapts a plain handler to the running loop, with one thread per concurrent call."""

    def __init__(self, handler: Callable[[BlockingMessage], object]) -> None:
        self._handler = handler
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.current_thread()
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._threads_count = 0
        self._busy_count = 0
        self._is_closed = False

    async def handle(self, message: LeasedMessage) -> None:
        """Call the handler in a thread and wait for it."""
        if self._busy_count == self._threads_count:
            threading.Thread(target=self._serve, name="sprawl handler", daemon=True).start()
            self._threads_count += 1
        future: Future[object] = Future()
        self._jobs.put(partial(contextvars.copy_context().run, self._invoke, message, future))
        self._busy_count += 1
        try:
            result = await asyncio.wrap_future(future)
        finally:
            self._busy_count -= 1
        # A lambda or a decorator can hide a coroutine function, whose work has not started yet.
        if inspect.isawaitable(result):
            await result

    def call(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a message operation, such as ``term``, on the worker's loop."""
        if self._is_closed:
            work.close()
            raise Closed("the worker has stopped")
        if threading.current_thread() is self._loop_thread:
            return self._loop.create_task(work)  # The caller is a coroutine and awaits the task.
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def close(self) -> None:
        """Let each thread exit after its current call."""
        self._is_closed = True
        for _ in range(self._threads_count):
            self._jobs.put(None)

    def _serve(self) -> None:
        for job in iter(self._jobs.get, None):
            job()

    def _invoke(self, message: LeasedMessage, future: Future[object]) -> None:
        if not future.set_running_or_notify_cancel():
            return
        try:
            try:
                future.set_result(self._handler(to_blocking(message, self)))
            except StopIteration as error:  # An asyncio future cannot carry this exception.
                raise RuntimeError("handler raised StopIteration") from error
        except BaseException as error:  # noqa: BLE001 - handle() raises it
            future.set_exception(error)
