"""Limit the number of open connections, in total and per client address.

At a limit, a new connection replaces an idle one. If there is none, it gets a 503 and is closed,
unless it is a liveness probe (see ``reserve``).
"""

import asyncio
from typing import Final

import orjson

from sprawl.edge.transport.idle_connections import IdleConnections
from sprawl.errors import Unavailable
from sprawl.limits import CONNECTION_EVICTABLE_S, CONNECTIONS_MAX, CONNECTIONS_PER_ADDRESS_MAX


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
        self._connections_max = connections_max
        self._per_address_max = per_address_max
        self._by_address: dict[str, int] = {}
        self._count = 0
        self._empty = asyncio.Event()
        self._empty.set()

    @property
    def count(self) -> int:
        """Open connections."""
        return self._count

    def admit(self, address: str, is_forwarded: bool = False) -> bool:
        """Count a new connection. Return False, without counting it, if a limit is reached.

        The per-address limit of a forwarded connection is enforced by the forwarding node.
        """
        count = 0 if is_forwarded else self._by_address.get(address, 0)
        is_address_full = count >= self._per_address_max
        is_full = is_address_full or self._count >= self._connections_max
        # An evicted connection stays counted until the next iteration of the event loop.
        if is_full and not self.idle.evict(address if is_address_full else None):
            return False
        if not is_forwarded:
            self._by_address[address] = count + 1
        self._count += 1
        self._empty.clear()
        return True

    def release(self, address: str, is_forwarded: bool = False) -> None:
        """Stop counting an admitted connection that has closed."""
        assert self._count > 0
        if not is_forwarded:
            count = self._by_address[address] - 1
            assert count >= 0
            if count:
                self._by_address[address] = count
            else:
                del self._by_address[address]
        self._count -= 1
        if not self._count:
            self._empty.set()

    async def until_empty(self) -> None:
        """Wait until no connection is open."""
        await self._empty.wait()
