"""Limit the number of tasks that share a process with a suspect of an earlier crash."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from sprawl.client.stopping import JobStopped


class _Waiter(NamedTuple):
    number: int
    limit: float
    since_s: float
    admitted: asyncio.Future[None]


class Gate:
    """Admits runs in order of arrival. While one with a limit runs, at most that many do.

    Args:
        on_limit: Called with the lowest limit of the running and waiting runs, or with None.
    """

    def __init__(self, on_limit: Callable[[int | None], None]) -> None:
        self._on_limit = on_limit
        self._running_count = 0
        self._limits: dict[int, float] = {}
        self._waiters: deque[_Waiter] = deque()
        self._is_closed = False

    @property
    def wait_s(self) -> float:
        """How long the first waiting run has waited."""
        return time.monotonic() - self._waiters[0].since_s if self._waiters else 0

    def try_enter(self) -> bool:
        """Admit a run without a limit, unless any other has one."""
        if self._limits or self._waiters:
            return False
        self._running_count += 1
        return True

    async def enter(self, number: int, limit: float) -> None:
        """Wait until a run may start.

        Raises:
            JobStopped: The gate has closed.
        """
        admitted = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter := _Waiter(number, limit, time.monotonic(), admitted))
        self._admit()
        try:
            await admitted
        except asyncio.CancelledError:
            if waiter in self._waiters:
                self._waiters.remove(waiter)
                self._admit()
            elif not admitted.cancelled() and admitted.exception() is None:
                self.leave(number)
            raise

    def restrict(self, number: int, limit: int) -> None:
        """Give an admitted run a limit."""
        self._limits[number] = limit
        self._admit()

    def leave(self, number: int) -> None:
        """Record the end of an admitted run."""
        self._running_count -= 1
        if self._limits or self._waiters:
            self._limits.pop(number, None)
            self._admit()

    def close(self) -> None:
        """Reject the runs that are waiting, and any that would have to."""
        self._is_closed = True
        self._admit()

    def _admit(self) -> None:
        waiters, limits = self._waiters, self._limits
        while waiters:
            number, limit, _, admitted = waiters[0]
            if admitted.cancelled():
                pass
            elif self._is_closed:
                admitted.set_exception(JobStopped("the worker is stopping"))
            elif self._running_count < min([limit, *limits.values()]):
                self._running_count += 1
                if limit < math.inf:
                    limits[number] = limit
                admitted.set_result(None)
            else:
                break
            waiters.popleft()
        lowest = min([math.inf, *limits.values(), *(waiter.limit for waiter in waiters)])
        self._on_limit(None if lowest == math.inf else int(lowest))
