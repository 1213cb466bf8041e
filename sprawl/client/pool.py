"""The connection pool for one node.

Single publishes are pipelined over at most ``SHARED_CONNECTIONS_MAX`` connections. Long polls and
producers use dedicated connections, which avoids head-of-line blocking.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from typing import Final

from sprawl.client import bounds
from sprawl.client._stale_connection import stale_error
from sprawl.client.address import Address
from sprawl.client.http import Connection, Request, Response, connect
from sprawl.errors import BadAnswer, Closed, ConnectionFailed, SprawlError, Timeout


class Pool:
    """Connections to ``address``, opened when needed."""

    # True for a leader found in cluster metadata, False for a configured URL.
    is_discovered = False
    # The cluster that a discovered leader must belong to.
    cluster_id = ""

    def __init__(self, address: Address) -> None:
        self.address: Final = address
        self._shared_connections: list[Connection] = []
        self._idle: deque[Connection] = deque()
        self._acquired: set[Connection] = set()
        self._pipeline_limit = asyncio.Semaphore(
            bounds.SHARED_CONNECTIONS_MAX * bounds.PIPELINED_MAX
        )
        self._connect_lock = asyncio.Lock()
        self._is_closed = False
        # The start time of each pending request, oldest first.
        self._pending: dict[_Deadline, float] = {}
        self.responded_s = 0.0
        # Set by the health monitor.
        self.on_request: Callable[[Pool], None] | None = None

    @property
    def silent_since_s(self) -> float | None:
        """The time since which a response has been due, or None if no request is pending."""
        oldest_s = next(iter(self._pending.values()), None)
        return None if oldest_s is None else max(oldest_s, self.responded_s)

    def deadline(
        self, timeout_s: float | None, *, is_idempotent: bool = True, wait_s: float = 0
    ) -> _Deadline:
        """Return the scope in which to wait for this node, which may hold the request for ``wait_s``."""
        return _Deadline(self, self._pending, timeout_s, is_idempotent=is_idempotent, wait_s=wait_s)

    def silent_connections(self, since_s: float) -> set[Connection]:
        """Return the reused connections on which a response has been due since ``since_s``.

        Omit the requests that cannot be resent.
        """
        return {
            connection
            for deadline, sent_s in self._pending.items()
            for connection in deadline.used_connections
            if deadline.is_idempotent
            and (connection.received_s or connection.opened_s < sent_s - bounds.HEALTH_INTERVAL_S)
            and max(sent_s + deadline.wait_s, connection.received_s or 0) + connection.upload_s
            <= since_s
        }

    def drop_stale(self, stale: set[Connection]) -> None:
        """Close ``stale``, and the other silent connections that a retry could use."""
        since_s = asyncio.get_running_loop().time() - bounds.HEALTH_TIMEOUT_S
        shared = (
            one for one in self._shared_connections if (one.received_s or one.opened_s) < since_s
        )
        for connection in stale.union(shared):
            connection.close(stale_error(self.address))
        self.drop_idle()

    def abandon_requests(self) -> None:
        """Fail the pending idempotent requests, so that they are retried on another node."""
        for deadline in self._pending:
            deadline.abandon()
        self.drop_idle()

    async def exchange(self, request: Request, timeout_s: float, wait_s: float = 0) -> Response:
        """Send an idempotent ``request`` on a shared connection and return the response.

        Raises:
            ConnectionFailed: The connection could not be opened or was lost.
            Timeout: No response arrived in time. The outcome is unknown.
            BadAnswer: The response is invalid.
        """
        async with self.deadline(timeout_s, wait_s=wait_s) as used, self._pipeline_limit:
            await self.refresh_token()
            connection = await self._least_loaded()
            used.append(connection)
            return await connection.send(request)

    async def exchange_alone(
        self, request: Request, timeout_s: float, wait_s: float = 0
    ) -> Response:
        """Send ``request`` like ``exchange``, but on a dedicated connection."""
        is_idempotent = request.is_idempotent or request.method in {"GET", "PUT"}
        if "mode=create" in request.target:
            wait_s = math.inf  # If it is only slow, a second request would report a conflict.
        connection = await self.lend()
        try:
            async with self.deadline(timeout_s, is_idempotent=is_idempotent, wait_s=wait_s) as used:
                used.append(connection)
                return await connection.send(request)
        except asyncio.CancelledError:
            connection.close()  # The next request must not receive this response.
            raise
        finally:
            self.give_back(connection)

    async def lend(self) -> Connection:
        """Acquire a dedicated connection. Release it with ``give_back``."""
        await self.refresh_token()
        self._check_open()
        now_s = asyncio.get_running_loop().time()
        while self._idle:
            connection = self._idle.pop()
            if connection.is_open and now_s - connection.idle_since_s < bounds.IDLE_S_MAX:
                break
            connection.close()
        else:
            async with self.deadline(None):
                connection = await self.open()
            connection.idle_since_s = now_s
        self._acquired.add(connection)
        return connection

    async def refresh_token(self) -> None:
        """Renew the token if it is due. Raise ``NotAllowed`` if there is no usable one."""
        if (source := self.address.token_source) is not None and source.is_stale:
            await source.refresh()

    def give_back(self, connection: Connection) -> None:
        """Release a dedicated connection, keeping it for reuse if possible."""
        self._acquired.discard(connection)
        is_reusable = connection.is_open and not connection.pending_count
        if is_reusable and not self._is_closed and len(self._idle) < bounds.IDLE_CONNECTIONS_MAX:
            self._idle.append(connection)
        else:
            connection.close()

    async def open(self) -> Connection:
        """Open a new connection."""
        connection = await connect(self.address)
        if self._is_closed:
            connection.close()
        self._check_open()
        return connection

    def drop_idle(self) -> None:
        """Close idle connections, which are probably stale after a node failure."""
        while self._idle:
            self._idle.pop().close()

    def close(self) -> None:
        """Close every connection. Pending requests fail with ``connection_lost``."""
        self._is_closed = True
        for connection in [*self._shared_connections, *self._idle, *self._acquired]:
            connection.close()
        self._shared_connections.clear()
        self._idle.clear()
        self._acquired.clear()

    async def _least_loaded(self) -> Connection:
        """Return the least loaded shared connection, opening another if all are busy."""
        while True:
            self._check_open()
            now_s = asyncio.get_running_loop().time()
            self._drop_expired(now_s)
            best = min(self._shared_connections, key=_pending_request_count, default=None)
            is_full = len(self._shared_connections) >= bounds.SHARED_CONNECTIONS_MAX
            is_opening = self._connect_lock.locked()
            if best is not None and (is_full or is_opening or not best.pending_count):
                await best.writable()
                return best
            async with self._connect_lock:
                if len(self._shared_connections) < bounds.SHARED_CONNECTIONS_MAX:
                    opened = await self.open()
                    opened.idle_since_s = now_s
                    self._shared_connections.append(opened)
                    if not opened.is_open:
                        return opened  # Sending reports why it was closed.

    def _drop_expired(self, now_s: float) -> None:
        if all(_is_fresh(connection, now_s) for connection in self._shared_connections):
            return
        for stale in [c for c in self._shared_connections if not _is_fresh(c, now_s)]:
            self._shared_connections.remove(stale)
            stale.close()

    def _check_open(self) -> None:
        if self._is_closed:
            raise Closed(f"the client for {self.address.url} is closed")


def _pending_request_count(connection: Connection) -> int:
    return connection.pending_count


def _is_fresh(connection: Connection, now_s: float) -> bool:
    is_idle = not connection.pending_count
    return connection.is_open and not (
        is_idle and now_s - connection.idle_since_s > bounds.IDLE_S_MAX
    )


class _Deadline:
    """A timeout scope that closes the connections in use and raises ``Timeout``."""

    def __init__(
        self,
        pool: Pool,
        pending: dict[_Deadline, float],
        timeout_s: float | None,
        *,
        is_idempotent: bool,
        wait_s: float,
    ) -> None:
        self._pool = pool
        self._pending = pending
        self._timeout_s = timeout_s
        self.is_idempotent = is_idempotent
        self.wait_s: Final = wait_s
        self._is_abandoned = False
        self._loop = asyncio.get_running_loop()
        self._timeout_scope = asyncio.timeout(timeout_s)
        self.used_connections: list[Connection] = []

    def abandon(self) -> None:
        """Expire now with ``ConnectionFailed``, if the request is idempotent."""
        if self.is_idempotent and not self._timeout_scope.expired():
            self._is_abandoned = True
            self._timeout_scope.reschedule(0)

    async def __aenter__(self) -> list[Connection]:
        await self._timeout_scope.__aenter__()
        if self._pool.on_request is not None:
            self._pending[self] = self._loop.time()
            self._pool.on_request(self._pool)
        return self.used_connections

    async def __aexit__(self, *raised: object) -> None:
        if self._pending.pop(self, None) and self.used_connections and raised[0] is None:
            self._pool.responded_s = self._loop.time()
        try:
            await self._timeout_scope.__aexit__(*raised)  # type: ignore[arg-type]
        except TimeoutError as error:
            for connection in self.used_connections:
                connection.close()
            self._pool.drop_idle()
            url = self._pool.address.url
            if self._is_abandoned:
                code = "connection_lost" if self.used_connections else "connection_failed"
                raise ConnectionFailed(
                    f"{url} did not respond to a health check, or has no quorum", code=code
                ) from None
            raise Timeout(f"no response from {url} within {self._timeout_s:g} s") from error


def is_hop_error(error: SprawlError) -> bool:
    """Return whether ``error`` calls for immediate failover to another node."""
    return isinstance(error, BadAnswer) or error.status in {0, 503, 504}
