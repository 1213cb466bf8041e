"""Limit the number of open connections, in total and per client address.

At a limit, a new connection replaces an idle one. If there is none, it gets a 503 and is closed,
unless it is a liveness probe (see ``reserve``).
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Final, Protocol

import orjson

from sprawl.errors import Unavailable
from sprawl.limits import CONNECTION_EVICTABLE_S, CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX
from sprawl.metrics.limit_usage import Usage
from sprawl.system.descriptors import has_spare_descriptor


class Evictable(Protocol):
    """A client connection of any protocol."""

    @property
    def client_address(self) -> str:
        """The address that the connection counts against."""

    @property
    def idle_s(self) -> float:
        """Seconds since its last input, or a negative value if it cannot be evicted now."""

    def abort(self) -> None:
        """Close immediately."""


class IdleConnections:
    """Evicts connections that have been idle for ``idle_s_min``, those of the busiest address first.

    Connections are not tracked while they work. They are scanned only at a limit, and at most every
    tenth of ``idle_s_min``.
    """

    def __init__(self, idle_s_min: float) -> None:
        self._idle_s_min: Final = idle_s_min
        self._connection_collections: Final[list[Iterable[Evictable]]] = []
        # The busiest address comes first, and each address's longest idle connection last.
        self._eviction_candidates: dict[str, list[Evictable]] = {}
        self._next_scan_s = 0.0

    def add_source(self, connections: Iterable[Evictable]) -> None:
        """Include a listener's live collection of open connections in future scans."""
        self._connection_collections.append(connections)

    def evict(self, address: str | None = None) -> bool:
        """Close one connection of ``address``, or of any address. Return False if none is idle."""
        if (now_s := time.monotonic()) >= self._next_scan_s:
            self._next_scan_s = now_s + self._idle_s_min / 10
            self._scan_idle_connections()
        while self._eviction_candidates:
            source = next(iter(self._eviction_candidates)) if address is None else address
            if (connections := self._eviction_candidates.get(source)) is None:
                break
            connection = connections.pop()
            if not connections:
                del self._eviction_candidates[source]
            if connection.idle_s >= self._idle_s_min:
                connection.abort()
                return True
        return False

    def _scan_idle_connections(self) -> None:
        by_address: dict[str, list[Evictable]] = {}
        for connections in self._connection_collections:
            for connection in connections:
                if connection.idle_s >= self._idle_s_min:
                    by_address.setdefault(connection.client_address, []).append(connection)
        for idle in by_address.values():
            idle.sort(key=lambda connection: connection.idle_s)
        self._eviction_candidates = dict(sorted(by_address.items(), key=lambda item: -len(item[1])))


def _busy_response() -> bytes:
    error = Unavailable("too many connections; close some first", code="busy", retry_after_s=1)
    body = orjson.dumps(error.problem) + b"\n"
    return (
        b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/problem+json\r\n"
        b"Retry-After: 1\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    )


BUSY_RESPONSE: Final = _busy_response()
"""The complete HTTP response for a connection that exceeds a limit."""


class ConnectionCaps:
    """Counts and limits the open connections of one port."""

    refusal: Final = BUSY_RESPONSE

    def __init__(
        self,
        connections_max: int = CONNECTIONS_MAX,
        per_address_max: int = CONNECTIONS_PER_ADDRESS_MAX,
        evictable_s: float = CONNECTION_EVICTABLE_S,
    ) -> None:
        self.idle: Final = IdleConnections(evictable_s)
        self.is_trusted_proxy: Callable[[str], bool] = lambda _: False
        """Exempts an address from the per-address limit, which applies to its clients instead."""
        self._connections_max = connections_max
        self._per_address_max = per_address_max
        self._by_address: dict[str, int] = {}
        self._connection_count = 0
        self._all_closed = asyncio.Event()
        self._all_closed.set()

    @property
    def count(self) -> int:
        """Open connections."""
        return self._connection_count

    def usage(self) -> Usage:
        """Return the number of open connections, and the address with the most."""
        count, address = self.address_usage()
        return self._connection_count, address and f"{address}, with {count}"

    def address_usage(self) -> Usage:
        """Return the most open connections of one address, and that address."""
        for address in sorted(self._by_address, key=self._by_address.__getitem__, reverse=True):
            if not self.is_trusted_proxy(address):
                return self._by_address[address], f"address {address}"
        return 0, ""

    def admit(self, address: str, is_forwarded: bool = False, *, is_http: bool = True) -> bool:
        """Count a new connection. Return False, without counting it, if a limit is reached.

        The per-address limit of a forwarded connection is enforced by the forwarding node. A trusted
        proxy is exempt only with HTTP, because no other protocol names its clients.
        """
        count = 0 if is_forwarded else self._by_address.get(address, 0)
        is_address_full = count >= self._per_address_max and not (
            is_http and self.is_trusted_proxy(address)
        )
        is_full = is_address_full or self._connection_count >= self._connections_max
        is_full = is_full or not (is_forwarded or has_spare_descriptor())
        # An evicted connection stays counted until the next iteration of the event loop.
        if is_full and not self.idle.evict(address if is_address_full else None):
            return False
        if not is_forwarded:
            self._by_address[address] = count + 1
        self._connection_count += 1
        self._all_closed.clear()
        return True

    def transfer(self, previous: str, address: str) -> bool:
        """Count an admitted connection against another address. Return False if that is at its limit."""
        count = self._by_address.get(address, 0)
        is_full = count >= self._per_address_max and not self.is_trusted_proxy(address)
        if is_full and not self.idle.evict(address):
            return False
        self._by_address[address] = count + 1
        self._release_address(previous)
        return True

    def release(self, address: str, is_forwarded: bool = False) -> None:
        """Stop counting an admitted connection that has closed."""
        assert self._connection_count > 0
        if not is_forwarded:
            self._release_address(address)
        self._connection_count -= 1
        if not self._connection_count:
            self._all_closed.set()

    def _release_address(self, address: str) -> None:
        count = self._by_address[address] - 1
        assert count >= 0
        if count:
            self._by_address[address] = count
        else:
            del self._by_address[address]

    async def wait_until_empty(self) -> None:
        """Wait until no connection is open."""
        await self._all_closed.wait()
