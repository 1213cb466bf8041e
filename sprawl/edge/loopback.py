"""Requests of a node to itself: what it publishes for others goes the way of all publishes.

In: for whom. Out: a connection like that of a client, whose requests are served by whoever leads what
they are about. Invariants: those of a connection; rates and limits are those of the client that it is
for. Source: docs/design/forwarding.md.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

from sprawl.client.address import Address
from sprawl.client.http import Connection
from sprawl.edge.interfaces import Listener, Stream
from sprawl.errors import Unavailable

Connect = Callable[[tuple[str, int]], Connection]
"""Opens a connection of this node to itself, for a client with this address and port."""

NOBODY: Final = ("", 0)
"""The address of the node itself."""

_HOPS: Final = 1


def own_connections(listener: Listener, node_id: str) -> Connect:
    """Connections to a node that has a way to others."""
    address = Address(url=f"node {node_id}", host="sprawl", port=80, prefix="", tls=None)

    def connect(peer: tuple[str, int]) -> Connection:
        open_stream = listener.open_stream
        if open_stream is None:
            raise Unavailable("this node has no cluster yet", code="no_leader", retry_after_s=1)
        connection = Connection(address)
        transport = _Transport(connection)
        transport.stream = open_stream(node_id, *peer, _HOPS, transport)
        connection.connection_made(transport)
        return connection

    return connect


class _Transport(asyncio.Transport):
    """The client's end of a stream that leads to this node."""

    stream: Stream

    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self.fed = connection.data_received
        self.write_paused = connection.pause_writing
        self.write_resumed = connection.resume_writing
        self._lost = connection.connection_lost

    # --- asyncio.Transport, as far as the connection uses it ---

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Sends pieces as one."""
        self.stream.write(b"".join(list_of_data))

    def abort(self) -> None:
        """Closes now."""
        self.stream.reset()

    # --- Sink of the stream ---

    def ended(self, unseen: int) -> None:  # noqa: ARG002 # an answer came or did not
        """The node closed it."""
        self._lost(None)

    def cut(self, unseen: int) -> None:  # noqa: ARG002
        """The same, at once."""
        self._lost(None)
