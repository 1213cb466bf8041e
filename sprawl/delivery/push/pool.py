"""The node's webhook connections, and their division among subscriptions.

Every subscription may always have one request in flight. Further requests use shared connections.
A subscription may take any free one up to its fair share, which is equal for all busy ones.
Beyond that, it must leave the headroom free. A subscription that becomes busy therefore starts with
the headroom, and those above their fair share refill it as their requests finish.

Idle connections count against no share. The least recently used one is evicted at the limit.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from sprawl.delivery.push.connector import ReusableConnection
from sprawl.limits import PUSH_IDLE_S


class ConnectionPool:
    """Limits a node to one connection per subscription plus ``shared_max``."""

    def __init__(self, shared_max: int) -> None:
        self.shared_max: Final = shared_max
        self.headroom: Final = shared_max // 16
        self.shared_reserved = 0
        self.shares_count = 0
        self.busy: Final[set[PoolShare]] = set()
        """The subscriptions with a request in flight."""
        self.active_count = 0
        """The number of connections with a request in flight."""
        self.idle: Final[dict[ReusableConnection, PoolShare]] = {}
        """The idle connections and their owners, least recently used first."""

    def evict_excess(self) -> None:
        """Close idle connections while the node has too many connections."""
        while self.active_count + len(self.idle) > self.shared_max + self.shares_count:
            assert self.idle, "a request was sent without a reservation"
            connection, share = next(iter(self.idle.items()))
            share.close_idle(connection)


class PoolShare:
    """One subscription's reservations and idle connections. It must be closed."""

    def __init__(self, pool: ConnectionPool, create: Callable[[], ReusableConnection]) -> None:
        self._pool: Final = pool
        self._create: Final = create
        self._idle_timers: Final[dict[ReusableConnection, asyncio.TimerHandle]] = {}
        self._active_count = 0
        self.reserved = 0
        pool.shares_count += 1

    @property
    def available(self) -> int:
        """The number of additional connections that may be reserved now."""
        pool, held = self._pool, self._shared
        obtainable = pool.shared_max - pool.shared_reserved + held
        fair_share = (pool.shared_max - pool.headroom) // (len(pool.busy) + (self not in pool.busy))
        limit = max(min(fair_share, obtainable), obtainable - pool.headroom)
        return max(0, 1 + limit - self.reserved)

    @property
    def _shared(self) -> int:
        return max(0, self.reserved - 1)

    def reserve(self, count: int) -> None:
        """Reserve connections for ``count`` requests."""
        assert count <= self.available, "the reservation exceeds the share"
        self._set_reserved(self.reserved + count)

    def release(self, count: int) -> None:
        """Return ``count`` reservations."""
        self._set_reserved(self.reserved - count)

    def _set_reserved(self, count: int) -> None:
        before, self.reserved = self._shared, count
        self._pool.shared_reserved += self._shared - before

    @contextmanager
    def borrow_connection(self) -> Iterator[ReusableConnection]:
        """Yield a connection for one reserved request.

        The most recently used one is preferred, so that surplus connections time out.
        """
        pool = self._pool
        pool.active_count += 1
        self._active_count += 1
        pool.busy.add(self)
        if self._idle_timers:
            connection, timer = self._idle_timers.popitem()
            timer.cancel()
            del pool.idle[connection]
        else:
            pool.evict_excess()
            connection = self._create()
        try:
            yield connection
        finally:
            pool.active_count -= 1
            self._active_count -= 1
            if not self._active_count:
                pool.busy.remove(self)
        pool.idle[connection] = self
        loop = asyncio.get_running_loop()
        self._idle_timers[connection] = loop.call_later(PUSH_IDLE_S, self.close_idle, connection)

    def close_idle(self, connection: ReusableConnection) -> None:
        """Close one idle connection."""
        self._idle_timers.pop(connection).cancel()
        del self._pool.idle[connection]
        connection.close()

    def close(self) -> None:
        """Close the idle connections and leave the pool."""
        for connection in tuple(self._idle_timers):
            self.close_idle(connection)
        self._pool.shares_count -= 1
