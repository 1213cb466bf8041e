"""Wake the requests that wait for jobs, with one long poll for each subscription's history."""

import asyncio
from collections import Counter, deque
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Final, Self
from urllib.parse import quote

from sprawl._hot.waiters import Waiters
from sprawl._native import ended_job_ids
from sprawl.client.http import Request
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.state.config import history_topic
from sprawl.edge.transport.loopback import NO_CLIENT, Connect, send_request
from sprawl.errors import RateLimited, SprawlError
from sprawl.limits import JOB_WAITS_MAX, READ_LIMIT_MAX

_ACCEPT: Final = (("Accept", "application/x-sprawl-batch"),)
# A watch outlasts its last waiter by at least this time, so that the next one need not start it again.
_POLL_S: Final = 2
# A history does not exist until its first record.
_RETRY_S: Final = 0.1
# Each woken request looks up its job, so they take turns with other work.
_WAKES_AT_ONCE: Final = 32


class JobWait:
    """One wait for a change of a job. Enter it before reading the job's state, so that none is missed."""

    def __init__(self, watches: HistoryWatches, job_id: str) -> None:
        self._watches: Final = watches
        self._keys: Final[list[Hashable]] = [job_id]
        self._changes_count: Final = watches.changes_count
        self._woken: Final[asyncio.Future[None]] = asyncio.get_running_loop().create_future()

    def __enter__(self) -> Self:
        self._watches.waiters.add(self._keys[0], self._woken)
        return self

    def __exit__(self, *_: object) -> None:
        for key in self._keys:
            self._watches.waiters.remove(key, self._woken)

    async def wait(self, subscription: str | None) -> None:
        """Return when the job may have ended in a subscription. None waits for a new subscription."""
        watches = self._watches
        if self._changes_count == watches.changes_count:
            self._keys.append((subscription,))
            watches.waiters.add((subscription,), self._woken)
            if subscription is not None:
                watches.follow(subscription)
            await self._woken


class HistoryWatches:
    """Follows the histories that requests wait for. Their waiters are also listed under ``(name,)``."""

    def __init__(self, waiters: Waiters, connect: Connect, spawn: Spawn) -> None:
        self.waiters: Final = waiters
        self.changes_count = 0
        """Grows whenever a waiter that is not listed under its subscription yet may miss a change."""
        self.is_draining = False
        self._connect: Final = connect
        self._spawn: Final = spawn
        self._tasks: Final = waiters.histories
        self._due: Final[deque[asyncio.Future[None]]] = deque()
        self._counts_by_client: Final = Counter[str]()
        self._count = 0

    def check_capacity(self, client: str, count: int) -> None:
        """Raise RateLimited unless a client may wait for ``count`` more jobs."""
        own_count = self._counts_by_client[client]
        if self._count + count > JOB_WAITS_MAX or own_count + count > JOB_WAITS_MAX // 2:
            raise RateLimited(
                f"this node has {self._count} waits for jobs, {own_count} of them for this client, "
                f"which may have half of job_waits_max {JOB_WAITS_MAX}; retry, or use another node",
                retry_after_s=1,
            )

    @contextmanager
    def counting(self, client: str, count: int) -> Iterator[None]:
        """Count the waits of a request while it runs."""
        self._count += count
        self._counts_by_client[client] += count
        try:
            yield
        finally:
            self._count -= count
            self._counts_by_client[client] -= count
            if not self._counts_by_client[client]:
                del self._counts_by_client[client]

    def follow(self, subscription: str) -> None:
        """Watch a subscription's history. A new watch wakes all of its waiters once it has a position."""
        if subscription not in self._tasks:
            self._tasks[subscription] = self._spawn("edge.history", self._watch(subscription))

    def note_subscription(self, name: str, *_: object) -> None:
        """Wake the waiters that a new, changed or deleted subscription can concern."""
        self._wake_subscription(name)
        self._wake((None,))

    def drain(self) -> None:
        """End all waits, for a shutdown."""
        self.is_draining = True
        for name, task in self._tasks.items():
            task.cancel()
            self._wake((name,))
        self._wake_subscription(None)

    async def _watch(self, subscription: str) -> None:
        path, cursor = f"/v1/topics/{history_topic(subscription)}/messages", None
        loop, key = asyncio.get_running_loop(), (subscription,)
        used_s, connection = loop.time(), self._connect(NO_CLIENT)
        try:
            while loop.time() < used_s + _POLL_S or key in self.waiters.by_key:
                start = f"cursor:{quote(cursor)}&wait={_POLL_S}" if cursor else "latest&wait=0"
                request = Request("GET", f"{path}?limit={READ_LIMIT_MAX}&from={start}", _ACCEPT)
                if not connection.is_open:
                    connection = self._connect(NO_CLIENT)
                try:
                    response = await send_request(connection, request)
                    for job_id in ended_job_ids(response.body, self.waiters.by_key):
                        self._wake(job_id)
                except SprawlError:
                    cursor = None
                    connection.close()
                    await asyncio.sleep(_RETRY_S)
                    continue
                if cursor is None:
                    self._wake_subscription(subscription)
                if key in self.waiters.by_key:
                    used_s = loop.time()
                cursor = response.headers["sprawl-cursor"]
        finally:
            connection.close()
            del self._tasks[subscription]

    def _wake_subscription(self, subscription: str | None) -> None:
        self.changes_count += 1
        self._wake((subscription,))

    def _wake(self, key: Hashable) -> None:
        was_idle = not self._due
        self._due.extend(self.waiters.waiting_for(key))
        if was_idle and self._due:
            asyncio.get_running_loop().call_soon(self._wake_some)

    def _wake_some(self) -> None:
        for _ in range(min(_WAKES_AT_ONCE, len(self._due))):
            if not (waiter := self._due.popleft()).done():
                waiter.set_result(None)
        if self._due:
            asyncio.get_running_loop().call_soon(self._wake_some)
