"""Keep bulk work from delaying the node, without lowering its CPU priority.

A thread with a low priority starves on a busy host, possibly while it holds the GIL, and an
unprivileged process cannot raise the priority again. Paced work instead runs in short bursts and
sleeps between them, so it can return to full speed at any moment.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from sprawl._native import set_time_slice
from sprawl.limits import WORKER_BULK_SLICE_NS, WORKER_PACED_BURST_NS


class _ThreadState(threading.local):
    pause: Callable[[], None] | None = None


_thread: Final = _ThreadState()


def yield_point() -> None:
    """Sleep if this thread is paced and has used up its burst. Call it between chunks of work."""
    if _thread.pause is not None:
        _thread.pause()


def native_yield_point() -> Callable[[], None] | None:
    """Return a yield point for native code, or None if this thread is not paced."""
    return _thread.pause


class Pacer:
    """Limits all paced threads together to a share of one CPU.

    Paced work has an ascending generation number. ``expedite`` therefore also applies to a request
    that it overtakes in the queue. Generation 0 is never paced.
    """

    def __init__(self) -> None:
        self._condition: Final = threading.Condition(threading.Lock())
        self._expedited_generation = 0
        self._resume_at_ns = 0

    def expedite(self, generation: int) -> None:
        """Run the work of ``generation`` and all earlier ones at full speed."""
        with self._condition:
            self._expedited_generation = max(self._expedited_generation, generation)
            self._resume_at_ns = 0
            self._condition.notify_all()

    @contextmanager
    def bulk_work(self, generation: int = 0, cpu_percent: int = 100) -> Iterator[None]:
        """Let waking threads preempt this one, and pace it until ``generation`` is expedited."""
        if generation > self._expedited_generation:
            _thread.pause = self._create_pause(generation, cpu_percent)
        set_time_slice(WORKER_BULK_SLICE_NS)
        try:
            yield
        finally:
            _thread.pause = None
            set_time_slice(0)

    def _create_pause(self, generation: int, cpu_percent: int) -> Callable[[], None]:
        started_ns, charged_ns = time.monotonic_ns(), time.thread_time_ns()

        def pause() -> None:
            nonlocal started_ns, charged_ns
            now_ns = time.monotonic_ns()
            if now_ns - started_ns < WORKER_PACED_BURST_NS:
                return
            used_ns = time.thread_time_ns() - charged_ns
            charged_ns += used_ns
            with self._condition:
                if generation > self._expedited_generation:
                    # Time spent waiting for a CPU or for I/O shortens the sleep.
                    period_ns = used_ns * 100 // cpu_percent
                    self._resume_at_ns = max(self._resume_at_ns, started_ns) + period_ns
                    self._condition.wait((self._resume_at_ns - now_ns) / 1e9)
            started_ns = time.monotonic_ns()

        return pause
