"""In-process HTTP connections from a node to itself.

They are for requests that only the native edge implements: a WebSocket's publishes to other leaders,
and the pages of a dead-letter listing. Everything else uses ``sprawl.broker.operations``. The
requests are forwarded like any client's, and count against the limits of the client they are for.
"""

import asyncio
from collections.abc import Iterable
from contextlib import closing
from http import HTTPStatus
from typing import Any, Final, Protocol

import msgspec

from sprawl._hot.interfaces import OpenStream, Stream
from sprawl._hot.listener import Listener
from sprawl.client.address import Address
from sprawl.client.http import Connection, Request, Response
from sprawl.client.problem import error_of
from sprawl.cluster.forward.forwarding import Forwarding
from sprawl.errors import ConnectionFailed, Unavailable
from sprawl.security.principal import Principal


class Connect(Protocol):
    """Opens loopback connections."""

    def __call__(self, peer: tuple[str, int], principal: Principal | None = None, /) -> Connection:
        """Connect on behalf of the client at ``peer``, with the rights of ``principal``."""


NO_CLIENT: Final = ("", 0)
"""The client address of requests that the node makes on its own behalf, with all rights."""

_FORWARDING_HOP_COUNT: Final = 1


def loopback_connector(listener: Listener, node_id: str) -> Connect:
    """Return a factory of in-process HTTP connections from this node to itself.

    Their requests are forwarded to the right leader. The factory takes the client's address and
    port.
    """
    address = Address(url=f"node {node_id}", host="localhost", port=80, prefix="", tls=None)

    def connect(peer: tuple[str, int], principal: Principal | None = None) -> Connection:
        open_stream = listener.open_stream or _standalone_stream_opener(listener, node_id)
        connection = Connection(address)
        transport = _Transport(connection)
        identity = "" if principal is None else msgspec.json.encode(principal).decode()
        transport.stream = open_stream(node_id, *peer, _FORWARDING_HOP_COUNT, transport, identity)
        connection.connection_made(transport)
        return connection

    return connect


async def request_once(connection: Connection, request: Request) -> Response:
    """Send one request, close the connection, and raise an error response as SprawlError.

    Raises Unavailable if there is no response. The outcome is then unknown.
    """
    with closing(connection):
        return await send_request(connection, request)


async def send_request(connection: Connection, request: Request) -> Response:
    """Like ``request_once``, but leave the connection open."""
    try:
        response = await connection.send(request)
    except ConnectionFailed as error:
        raise Unavailable(f"a slot leader cannot be reached: {error.detail}") from error
    if response.status >= HTTPStatus.BAD_REQUEST:
        raise error_of(response)
    return response


def _standalone_stream_opener(listener: Listener, node_id: str) -> OpenStream:
    """Return a way to open streams on a standalone node, which has no forwarder."""
    return Forwarding(node_id, lambda _peer, _frame: False, listener.factory).open


class _Transport(asyncio.Transport):
    """Adapts a forwarding stream to the transport interface of the HTTP client."""

    stream: Stream

    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self.fed = connection.data_received
        self.write_paused = connection.pause_writing
        self.write_resumed = connection.resume_writing
        self._on_connection_lost = connection.connection_lost

    # The subset of asyncio.Transport that the client uses.

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Send the buffers in one write."""
        self.stream.write(b"".join(list_of_data))

    def abort(self) -> None:
        """Reset the stream."""
        self.stream.reset()

    # The stream's Sink interface.

    def ended(self, unseen: int) -> None:  # noqa: ARG002 # required by Sink
        """Report a clean close to the client."""
        self._on_connection_lost(None)

    def cut(self, unseen: int) -> None:  # noqa: ARG002
        """Report a broken stream to the client."""
        self._on_connection_lost(None)
