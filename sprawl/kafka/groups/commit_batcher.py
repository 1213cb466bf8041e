"""Delay the offset commits of many consumers briefly, so that they share one sync."""

import asyncio
from collections import deque
from itertools import islice
from math import inf
from typing import Final

from sprawl.limits import OFFSET_COMMIT_BATCH_REQUESTS, OFFSET_COMMIT_LINGER_S

_RECENT_COMMITS: Final = 2 * OFFSET_COMMIT_BATCH_REQUESTS
# If the recent commits took longer than this, a delayed commit would often stay alone.
_RECENT_S: Final = _RECENT_COMMITS * OFFSET_COMMIT_LINGER_S / 2


class CommitBatcher:
    """Releases commits together, when a batch is full or its first commit has lingered.

    A batch starts only if enough different connections have just committed to fill one. A
    connection that commits again within a batch's worth of requests ends it. The delay therefore
    does not limit the rate of clients that commit in a loop.
    """

    def __init__(self) -> None:
        self._loop: Final = asyncio.get_running_loop()
        self._recent_connections: Final = deque[int](maxlen=_RECENT_COMMITS)
        self._recent_times_s: Final = deque([-inf] * _RECENT_COMMITS, maxlen=_RECENT_COMMITS)
        self._waiters: Final[list[asyncio.Future[None]]] = []
        self._timer: asyncio.TimerHandle | None = None

    async def wait(self, connection_id: int) -> None:
        """Return when a commit may proceed. Validate it afterwards: its group may have changed."""
        is_repeat = connection_id in islice(self._recent_connections, OFFSET_COMMIT_BATCH_REQUESTS)
        self._recent_connections.appendleft(connection_id)
        self._recent_times_s.append(now_s := self._loop.time())
        may_wait = (
            not is_repeat
            and now_s - self._recent_times_s[0] < _RECENT_S
            and len(set(self._recent_connections)) >= OFFSET_COMMIT_BATCH_REQUESTS
        )
        if not self._waiters:
            if not may_wait:
                return
            self._timer = self._loop.call_later(OFFSET_COMMIT_LINGER_S, self._release)
        self._waiters.append(waiter := self._loop.create_future())
        if not may_wait or len(self._waiters) == OFFSET_COMMIT_BATCH_REQUESTS:
            self._release()
        await waiter

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for waiter in self._waiters:
            # A client that disconnects cancels its waiter.
            if not waiter.done():
                waiter.set_result(None)
        self._waiters.clear()
