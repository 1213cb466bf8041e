"""Detect a node or a connection that has stopped responding without a reset.

A short response timeout would also fail requests that are only slow. Instead, a node that has been
silent with requests pending gets a health check on a separate connection. The client fails over only
if that check times out and another node then passes one, which rules out a stall of the client.
It also fails over if the node reports that it has no quorum and another node is ready, because a
node holds long polls until the quorum returns or their wait ends.

A load balancer can also drop connections silently. If a reused connection stays silent after the node
has passed a check on a new one, its idempotent requests are resent once.

The clients of a process share their checks of a node. Otherwise each waiting worker would send
far more checks than polls.

A check starts after 1.5 s of silence and times out after another 1.5 s. If a shared one has not
passed after 0.25 s, each client sends its own. Only requests that are safe to repeat are resent,
and none if ``tries_max`` is 1. A pull without explicit acks is not, because its messages would be
lost.
"""

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Final, cast
from weakref import WeakValueDictionary

from sprawl.client import bounds
from sprawl.client.http import Connection, Request, Response, connect
from sprawl.client.pool import Pool
from sprawl.client.problem import error_of
from sprawl.errors import SprawlError

_HEALTH_REQUEST: Final = Request("GET", "/healthz")
_READY_REQUEST: Final = Request("GET", "/ready")
# Covers a timer that fires early, and the upload of a small request.
_TIMER_SLACK_S: Final = 0.1
# The time for which a client waits for another client's check before it sends its own.
_SHARED_CHECK_WAIT_S: Final = 0.25


@dataclass
class _SharedChecks:
    """When a node last responded to a check of this process, and when the first check since then began."""

    responded_s: float = -math.inf
    began_s: float = -math.inf

    def claim(self) -> float:
        """Return the time until the next check is due, or 0 if the caller must send it now."""
        now_s = time.monotonic()
        if self.began_s > self.responded_s:
            return max(self.began_s + _SHARED_CHECK_WAIT_S - now_s, 0)
        if (left_s := self.responded_s + bounds.HEALTH_INTERVAL_S - now_s) <= 0:
            self.began_s = now_s
        return max(left_s, 0)


# By the node's URL and the proxy. A race between threads causes only an additional check.
_shared_checks: Final[WeakValueDictionary[tuple[str, str], _SharedChecks]] = WeakValueDictionary()


class HealthMonitor:
    """Checks the nodes of one client on one event loop.

    Args:
        pools: The configured nodes.
        prefer: Called with the index of the node to fail over to.
        may_resend: Whether the client retries at all. If not, no connection is given up as stale.
    """

    def __init__(
        self, pools: list[Pool], prefer: Callable[[int], None], *, may_resend: bool
    ) -> None:
        self._may_resend = may_resend
        self._pools = pools
        self._prefer = prefer
        self._loop = asyncio.get_running_loop()
        self._timers: dict[Pool, asyncio.Handle] = {}
        self._checks: dict[Pool, asyncio.Task[bool]] = {}
        self._connection_checks: dict[Pool, asyncio.Task[None]] = {}
        self._idle_connections: dict[Pool, Connection] = {}
        self._shared_checks: dict[Pool, _SharedChecks] = {}
        self._is_closed = False
        for pool in pools:
            pool.on_request = self.watch

    def watch(self, pool: Pool) -> None:
        """Monitor a node until it has no pending requests."""
        if pool not in self._timers and not self._is_closed:
            self._schedule(pool, bounds.HEALTH_INTERVAL_S)

    async def is_unresponsive(self, pool: Pool) -> bool:
        """Check a node now, and return whether the client has failed over from it."""
        return not self._is_closed and await asyncio.shield(self._start_check(pool))

    async def can_resend(self, pool: Pool) -> bool:
        """Return whether retries are on, and a node passes a health check on a new connection."""
        if not self._may_resend:
            return False
        try:
            async with asyncio.timeout(bounds.HEALTH_TIMEOUT_S):
                with closing(await _connect(pool)) as connection:
                    return (await connection.send(_HEALTH_REQUEST)).status < 500
        except TimeoutError, SprawlError:
            return False

    def close(self) -> None:
        """Stop all checks and close their connections."""
        self._is_closed = True
        for timer in self._timers.values():
            timer.cancel()
        for check in (*self._checks.values(), *self._connection_checks.values()):
            check.cancel()
        for connection in self._idle_connections.values():
            connection.close()

    def _schedule(self, pool: Pool, delay_s: float) -> None:
        self._timers[pool] = self._loop.call_later(delay_s, self._on_timer, pool)

    def _on_timer(self, pool: Pool) -> None:
        due_s = self._loop.time() - bounds.HEALTH_INTERVAL_S + _TIMER_SLACK_S
        if pool not in self._connection_checks and pool.silent_connections(due_s):
            check = self._check_connections(pool, due_s)
            self._connection_checks[pool] = self._loop.create_task(check, name="connection check")
        if (since_s := pool.silent_since_s) is None:
            del self._timers[pool]
        elif (left_s := since_s + bounds.HEALTH_INTERVAL_S - self._loop.time()) > 0:
            self._schedule(pool, left_s)
        elif self._pools == [pool]:  # There is no node to fail over to.
            self._schedule(pool, bounds.HEALTH_INTERVAL_S)
        elif left_s := self._checks_of(pool).claim():
            self._schedule(pool, left_s)
        else:
            self._start_check(pool)
            self._schedule(pool, bounds.HEALTH_INTERVAL_S)

    def _checks_of(self, pool: Pool) -> _SharedChecks:
        if pool not in self._shared_checks:
            key = pool.address.url, repr(pool.address.proxy)
            self._shared_checks[pool] = _shared_checks.setdefault(key, _SharedChecks())
        return self._shared_checks[pool]

    def _start_check(self, pool: Pool) -> asyncio.Task[bool]:
        if pool not in self._checks or self._checks[pool].done():
            self._checks[pool] = self._loop.create_task(self._check(pool), name="health check")
        return self._checks[pool]

    async def _check_connections(self, pool: Pool, since_s: float) -> None:
        try:
            if await self.can_resend(pool):
                await asyncio.sleep(bounds.HEALTH_TIMEOUT_S)
                if stale := pool.silent_connections(since_s):
                    pool.drop_stale(stale)
        finally:
            del self._connection_checks[pool]

    async def _check(self, pool: Pool) -> bool:
        if self._pools == [pool]:
            return False  # There is no node to fail over to.
        responded_s = pool.responded_s
        probe = self._loop.create_task(self._probe(pool, _READY_REQUEST))
        try:
            await asyncio.wait([probe], timeout=bounds.HEALTH_TIMEOUT_S)
            if not probe.done():
                # The survivor of two nodes is not ready, but it serves reads.
                healthy = await self._find_healthy(_HEALTH_REQUEST, excluded=pool)
                if probe.done() or pool.responded_s != responded_s:
                    return False
            elif (response := probe.result()) is not None and _lacks_quorum(response):
                healthy = await self._find_healthy(_READY_REQUEST, excluded=pool)
            else:
                return False  # A node that is shutting down refuses connections but still responds.
            if healthy is None:
                return False
        finally:
            probe.cancel()
        self._prefer(self._pools.index(healthy))
        pool.abandon_requests()
        return True

    async def _find_healthy(self, request: Request, excluded: Pool) -> Pool | None:
        """Return the first configured node that passes a health check."""
        probes = {
            self._loop.create_task(self._probe(pool, request)): pool
            for pool in self._pools
            if pool is not excluded
        }
        try:
            async for probe in asyncio.as_completed(probes, timeout=bounds.HEALTH_TIMEOUT_S):
                if (response := probe.result()) is not None and response.status < 500:
                    return probes[cast("asyncio.Task[Response | None]", probe)]
        except TimeoutError:
            pass
        finally:
            for task in probes:
                task.cancel()
        return None

    async def _probe(self, pool: Pool, request: Request) -> Response | None:
        """Send a health check, and return its response, or None if the connection fails."""
        connection = self._idle_connections.pop(pool, None)
        try:
            if connection is None or not connection.is_open:
                connection = await _connect(pool)
            response = await connection.send(request)
            if not _lacks_quorum(response):  # Otherwise each client must send its own check.
                self._checks_of(pool).responded_s = time.monotonic()
            if not self._is_closed and pool not in self._idle_connections:
                self._idle_connections[pool], connection = connection, None
        except SprawlError:
            return None
        finally:
            if connection is not None:
                connection.close()
        return response


def _lacks_quorum(response: Response) -> bool:
    return response.status == 503 and error_of(response).code == "no_quorum"


async def _connect(pool: Pool) -> Connection:
    # Without a token, a health check does not count against the token's quotas.
    return await connect(replace(pool.address, token="", token_source=None))
