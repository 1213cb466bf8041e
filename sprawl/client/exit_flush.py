"""Flush producers that still have pending messages when the process exits."""

import atexit
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, Protocol

from sprawl.client import bounds, forking


class Flushable(Protocol):
    """A producer that can be flushed from outside its event loop."""

    def flush_at_exit(self, timeout_s: float) -> None:
        """Send pending messages, and log a warning for any that remain after the timeout."""


class InlineExecutor(ThreadPoolExecutor):
    """Lets asyncio resolve host names at exit, when thread pools no longer accept work."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Run ``fn`` in the calling thread. Its exceptions propagate directly."""
        future: Future[Any] = Future()
        future.set_result(fn(*args, **kwargs))
        return future


class _Registry:
    """Producers with pending messages. Strong references keep an abandoned producer sending."""

    def __init__(self) -> None:
        self._producers: set[Flushable] = set()
        self._finalizer: Any = None
        atexit.register(self._flush_all)
        forking.register(self)

    def add(self, producer: Flushable) -> None:
        """Flush ``producer`` at exit unless it is discarded first."""
        self._producers.add(producer)
        # A multiprocessing child skips atexit handlers and clears inherited finalizers.
        # It has already imported this module, which other processes do not need.
        if self._finalizer is None or not self._finalizer.still_active():
            finalize = getattr(sys.modules.get("multiprocessing.util"), "Finalize", None)
            self._finalizer = finalize and finalize(None, self._flush_all, exitpriority=0)

    def discard(self, producer: Flushable) -> None:
        """Stop tracking ``producer``."""
        self._producers.discard(producer)

    def reset_after_fork(self) -> None:
        """Leave inherited messages for the parent to flush."""
        self._producers = set()
        self._finalizer = None

    def _flush_all(self) -> None:
        deadline_s = time.monotonic() + bounds.SHUTDOWN_FLUSH_S
        for producer in list(self._producers):
            self.discard(producer)
            # An unreachable cluster must not use up the time of producers for other clusters.
            producer.flush_at_exit(max(deadline_s - time.monotonic(), 1.0))


UNFLUSHED: Final = _Registry()
