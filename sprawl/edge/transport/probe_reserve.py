"""Serve liveness probes on a node that has reached its connection limit.

Up to ``RESERVE_CONNECTIONS_MAX`` excess connections are kept for at most ``RESERVE_TIMEOUT_S``.
``GET /status`` gets its normal response and anything else gets a 503. Their requests never reach
the engine.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Final

from sprawl.edge.transport.response_headers import DateCache, head
from sprawl.limits import HEAD_BYTES_MAX, RESERVE_CONNECTIONS_MAX, RESERVE_TIMEOUT_S
from sprawl.security.connection_limits import BUSY_RESPONSE

_PROBE_REQUEST_PREFIX: Final = b"GET /status HTTP/1."
_HEAD_END: Final = b"\r\n\r\n"


class ProbeReserve:
    """Briefly holds connections above a port's limit, so that liveness probes still succeed.

    ``GET /status`` gets the body that ``status()`` returns. Any other request gets a 503.
    """

    def __init__(self, status: Callable[[], bytes], now_ns: Callable[[], int]) -> None:
        self._get_status_body: Final = status
        self._now_ns: Final = now_ns
        self._date_header_cache: Final = DateCache()
        # Maps each connection to its client address, oldest first.
        self._connections: Final[dict[_ExcessConnection, str]] = {}

    def take(self, transport: asyncio.Transport) -> None:
        """Take over a new connection.

        If the reserve is full, first evict the oldest connection of the address that has the most.
        """
        if len(self._connections) >= RESERVE_CONNECTIONS_MAX:
            # A client that keeps reconnecting evicts itself, not a probe from another address.
            counts = Counter(self._connections.values())
            max(
                self._connections, key=lambda connection: counts[self._connections[connection]]
            ).end()
        connection = _ExcessConnection(
            transport, self._probe_response, lambda gone: self._connections.pop(gone, None)
        )
        self._connections[connection] = (transport.get_extra_info("peername") or ("",))[0]
        transport.set_protocol(connection)

    def clear(self) -> None:
        """Reject all connections in the reserve."""
        for connection in tuple(self._connections):
            connection.end()

    def _probe_response(self) -> bytes:
        body = self._get_status_body()
        headers = (
            (b"Content-Length", b"%d" % len(body)),
            (b"Content-Type", b"application/json"),
            (b"Connection", b"close"),
        )
        return head(200, headers, self._date_header_cache.at(self._now_ns())) + body


class _ExcessConnection(asyncio.Protocol):
    """A connection above the port's limit, kept only to serve a liveness probe.

    Calls ``leave`` when it no longer counts against the reserve of such connections.
    """

    def __init__(
        self,
        transport: asyncio.Transport,
        response: Callable[[], bytes],
        leave: Callable[[_ExcessConnection], object],
    ) -> None:
        self._transport: Final = transport
        self._probe_response: Final = response
        self._remove_from_reserve: Final = leave
        self._received: Final = bytearray()
        self._timer: Final = asyncio.get_running_loop().call_later(RESERVE_TIMEOUT_S, self.end)

    def data_received(self, data: bytes) -> None:
        """Respond as soon as it is clear whether the request is a ``GET /status`` probe."""
        received = self._received
        received += data[: HEAD_BYTES_MAX - len(received)]
        if not _PROBE_REQUEST_PREFIX.startswith(received[: len(_PROBE_REQUEST_PREFIX)]):
            self._respond(BUSY_RESPONSE)
        elif _HEAD_END in received:
            self._respond(self._probe_response())
        elif len(received) == HEAD_BYTES_MAX:
            self._respond(BUSY_RESPONSE)

    def eof_received(self) -> None:
        """Reject a client that closed without completing a request."""
        self._respond(BUSY_RESPONSE)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 # required by asyncio
        """Remove the connection from the reserve."""
        self._timer.cancel()
        self._remove_from_reserve(self)

    def end(self) -> None:
        """Evict the connection: reject it, or abort it if a response is still being sent."""
        self._remove_from_reserve(self)
        if self._transport.is_closing():
            self._transport.abort()
        else:
            self._respond(BUSY_RESPONSE)

    def _respond(self, response: bytes) -> None:
        self._transport.write(response)
        self._transport.close()
