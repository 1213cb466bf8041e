"""The base class of the layers between a socket and the HTTP protocol."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, cast

from sprawl._native import Connection


class Layer(asyncio.Protocol, ABC):
    """Rewrites a connection's output. It is the socket's protocol and the server's transport."""

    def __init__(self, factory: Callable[[], asyncio.Protocol]) -> None:
        # A placeholder, because the loop looks up optional methods before it connects.
        self._transport = asyncio.Transport()
        self._protocol = factory()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the HTTP protocol."""
        self._transport = cast("asyncio.Transport", transport)
        # The server calls this for each response, and ``__getattr__`` is slow.
        self.is_closing = transport.is_closing
        self._protocol.connection_made(cast("asyncio.Transport", self))

    def on_admitted(self, native: Connection) -> None:
        """Prepare the engine's state of a connection that is within the limits."""

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the HTTP protocol and break the reference cycle with it."""
        protocol, self._protocol = self._protocol, asyncio.Protocol()
        protocol.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Forward input."""
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        """Forward a half-close."""
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        """Forward backpressure."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Forward the end of backpressure."""
        self._protocol.resume_writing()

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        """Replace the HTTP protocol."""
        self._protocol = protocol

    @abstractmethod
    def write(self, data: bytes) -> None:
        """Rewrite response bytes and send them."""

    def writelines(self, parts: Iterable[bytes]) -> None:
        """Send several buffers."""
        self.write(b"".join(parts))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)
