"""A WebSocket echo server on the node's protocol stack, for conformance suites.

Run ``python echo_server.py PORT``. It prints one line once it is listening.
"""

import asyncio
import sys

import uvloop

from sprawl import limits
from sprawl._hot.interfaces import Connection, ParsedRequest
from sprawl._hot.listener import Listener
from sprawl._hot.timing import NodeTime
from sprawl._native import Engine
from sprawl.edge.transport.websocket import WebSocket
from sprawl.security.connection_limits import ConnectionCaps

PATH = "/v1/topics/echo/messages"
"""A path on which the node accepts WebSocket upgrades."""


class Echo:
    """Echoes every message unchanged."""

    def opened(self, socket: WebSocket) -> None:
        """Store the connection."""
        self.socket = socket

    def text(self, message: bytes) -> None:
        """Echo a text message."""
        self.socket.send_text(message)

    def binary(self, message: bytes) -> None:
        """Echo a binary message."""
        self.socket.send_binary(message)

    def writable(self) -> None:
        """Do nothing: the protocol applies backpressure, so no output is queued here."""

    def ended(self) -> None:
        """Do nothing: there is no state to release."""


class EchoHost:
    """Accepts only WebSocket handshakes."""

    def request(self, protocol: Connection, request: ParsedRequest) -> None:
        """Close the connection."""
        protocol.finish(True)

    def upgrade(self, protocol: Connection, request: ParsedRequest) -> None:
        """Start an echo session."""
        socket = WebSocket(protocol, Echo())
        response = socket.handshake(request)
        if response.status_code == 101:
            socket.open(response)
        else:
            protocol.finish(True)

    def disconnected(self, protocol: Connection) -> None:
        """Do nothing: there are no per-client tasks."""

    def ended(self, protocol: Connection) -> None:
        """Do nothing: there are no pending requests."""


async def serve(port: int) -> None:
    """Serve until the process is terminated."""
    loop = asyncio.get_running_loop()
    engine = Engine(
        memory_bytes_max=limits.MEMORY_BYTES_MIN,
        chunk_bytes=limits.CHUNK_BYTES,
        dedup_keys_max=1,
        topics_max=1,
        seed=1,
        node_id="echo",
        auto_create=True,
    )
    listener = Listener(
        engine, EchoHost(), loop, caps=ConnectionCaps(), is_hot=True, time=NodeTime()
    )
    server = await loop.create_server(listener.factory, "127.0.0.1", port)
    sys.stdout.write(f"listening on {server.sockets[0].getsockname()[1]}\n")
    sys.stdout.flush()
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1])))
