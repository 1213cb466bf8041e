"""Retry the job batches whose work has failed, with one timer for each cause.

Job batches that failed in the same way take turns, and each success starts a few more of them.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field
from typing import Final

from sprawl.system.clock import backoff

_RETRY_S_MIN: Final = 0.1
_RETRY_S_MAX: Final = 5.0
# A success does not prove that the cause is gone: a full topic may have room for only one job.
_RETRIES_PER_SUCCESS: Final = 16


@dataclass(slots=True)
class _Waiters:
    """The job batches that share a cause, in the order of their turns."""

    ids: OrderedDict[str, None] = field(default_factory=OrderedDict)
    pauses_s: Iterator[float] = field(default_factory=lambda: backoff(_RETRY_S_MIN, _RETRY_S_MAX))
    timer: asyncio.TimerHandle | None = None


class SharedRetries:
    """Calls ``retry`` with the id of each job batch that should make another attempt."""

    def __init__(self, retry: Callable[[str], None]) -> None:
        self._retry: Final = retry
        self._waiters: Final[dict[Hashable, _Waiters]] = {}
        self._causes: Final[dict[str, Hashable]] = {}

    def record_failure(self, batch_id: str, cause: Hashable) -> bool:
        """Make a job batch wait for its turn. Return whether the cause is new."""
        if self._causes.get(batch_id) == cause:
            return False
        self._remove(batch_id)
        if is_new := cause not in self._waiters:
            self._waiters[cause] = _Waiters()
            self._start_timer(self._waiters[cause])
        self._causes[batch_id] = cause
        self._waiters[cause].ids[batch_id] = None
        return is_new

    def record_success(self, batch_id: str) -> None:
        """Retry the next job batches that had the same cause as this one."""
        if (waiters := self._remove(batch_id)) is not None:
            for _ in range(min(len(waiters.ids), _RETRIES_PER_SUCCESS)):
                self._retry_next(waiters)

    def forget(self, batch_id: str) -> None:
        """Pass on the turn of a job batch that has no work left, as it was cancelled or has moved."""
        if (waiters := self._remove(batch_id)) is not None and waiters.ids:
            self._retry_next(waiters)

    def clear(self) -> None:
        """Cancel all retries."""
        for batch_id in list(self._causes):
            self._remove(batch_id)

    def _remove(self, batch_id: str) -> _Waiters | None:
        if (cause := self._causes.pop(batch_id, None)) is None:
            return None
        waiters = self._waiters[cause]
        del waiters.ids[batch_id]
        if not waiters.ids:
            assert waiters.timer is not None, "it starts with the first job batch"
            waiters.timer.cancel()
            del self._waiters[cause]
        return waiters

    def _start_timer(self, waiters: _Waiters) -> None:
        def expire() -> None:
            self._start_timer(waiters)
            self._retry_next(waiters)

        waiters.timer = asyncio.get_running_loop().call_later(next(waiters.pauses_s), expire)

    def _retry_next(self, waiters: _Waiters) -> None:
        batch_id = next(iter(waiters.ids))
        waiters.ids.move_to_end(batch_id)
        self._retry(batch_id)
