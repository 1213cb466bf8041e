"""Pass callbacks from the client's event loop to the thread that drains a connection."""

import os
import select
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress

Event = Callable[[], bool]
"""Delivers a message or raises an error. Returns False if there was nothing left to deliver."""


class Inbox:
    """A queue with a descriptor that is readable while it has events.

    Unlike a lock, a pipe can be awaited by threads, greenlets and Celery's event loop alike.
    """

    def __init__(self) -> None:
        self.is_registered = False
        """Whether Celery's event loop polls the descriptor."""
        self.waiters_count = 0
        self._events: deque[Event] = deque()
        self._reader, self._writer = os.pipe()
        for descriptor in (self._reader, self._writer):
            os.set_blocking(descriptor, False)
            # Closing it any earlier could race with a write from the event loop.
            weakref.finalize(self, os.close, descriptor).atexit = False

    def fileno(self) -> int:
        """Return the descriptor to poll."""
        return self._reader

    def put(self, events: Iterable[Event]) -> None:
        """Add events, from any thread."""
        self._events.extend(events)
        self._signal()

    def put_first(self, event: Event) -> None:
        """Add an event ahead of the others, from any thread."""
        self._events.appendleft(event)
        self._signal()

    def run_next(self, timeout_s: float | None, set_waiting: Callable[[bool], None]) -> None:
        """Wait for one message and deliver it, or raise ``TimeoutError``."""
        deadline_s = None if timeout_s is None else time.monotonic() + timeout_s
        while True:
            while self._events:
                if self._events.popleft()():
                    return
            self._reset_signal()
            poll = select.poll()
            poll.register(self._reader, select.POLLIN)
            left_ms = None if deadline_s is None else max(deadline_s - time.monotonic(), 0) * 1000
            self.waiters_count += 1
            try:
                set_waiting(True)
                if not poll.poll(left_ms):
                    raise TimeoutError(f"no message arrived within {timeout_s} s")
            finally:
                self.waiters_count -= 1
                set_waiting(False)

    def run_pending(self) -> None:
        """Deliver the messages that have already arrived."""
        for _ in range(len(self._events)):
            if self._events:  # A callback may have drained the connection itself.
                self._events.popleft()()
        self._reset_signal()

    def _reset_signal(self) -> None:
        with suppress(BlockingIOError):
            os.read(self._reader, 4096)
        self._signal()

    def _signal(self) -> None:
        if self._events:
            with suppress(BlockingIOError):
                os.write(self._writer, b"\0")
