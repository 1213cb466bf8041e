"""A client's connection to another node, as the protocol of this node's edge sees it.

In: a stream of a link. Out: an asyncio transport over it. Invariants: those of a transport; the
client's address is its peer's name.
"""

import asyncio
from collections.abc import Iterable
from typing import Any, Final

from sprawl._hot.streams import Stream
from sprawl.cluster.forward.sink import Client


class VirtualTransport(asyncio.Transport):
    """The transport of one forwarded connection, and the sink of its stream."""

    def __init__(
        self,
        client: Client,
        stream: Stream,
        protocol: asyncio.Protocol,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._about: Final = {"peername": (client.address, client.port), "hops": client.hops}
        super().__init__(self._about)
        self._stream = stream
        self._protocol = protocol
        self._loop = loop
        self._is_closing = False
        self.fed = protocol.data_received
        self.write_paused = protocol.pause_writing
        self.write_resumed = protocol.resume_writing
        stream.sink = self

    # --- asyncio.Transport ---

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Sends bytes to the client's node."""
        if not self._is_closing:
            self._stream.write(data if type(data) is bytes else bytes(data))

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Sends pieces as one."""
        self.write(b"".join(list_of_data))

    def get_write_buffer_size(self) -> int:
        """Bytes that wait for the client's node to take them."""
        return self._stream.backlog_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Above ``high`` the protocol is paused, at ``low`` it goes on."""
        assert high is not None
        assert low is not None
        self._stream.high, self._stream.low = high, low

    def pause_reading(self) -> None:
        """No credit for the client's node: what is on its way still comes, one window at most."""
        self._stream.pause()

    def resume_reading(self) -> None:
        """Goes on reading."""
        self._stream.resume()

    def is_closing(self) -> bool:
        """Whether nothing more can be written."""
        return self._is_closing

    def close(self) -> None:
        """Closes when everything was sent."""
        if self._is_closing:
            return
        self._is_closing = True
        self._stream.end()

    def abort(self, *, dismisses: bool = False) -> None:
        """Closes now; with ``dismisses`` the client's node asks nobody else for the rest."""
        if self._stream.is_open:
            self._is_closing = True
            self._stream.reset(dismisses=dismisses)
            self._loop.call_soon(self._protocol.connection_lost, None)

    # --- Sink of the stream ---

    def closed(self) -> None:
        """Everything was sent."""
        self._loop.call_soon(self._protocol.connection_lost, None)

    def ended(self, unseen: int) -> None:  # noqa: ARG002 # an answer was or was not given
        """The client has sent everything."""
        if not self._is_closing and not self._protocol.eof_received():
            self.close()

    def cut(self, unseen: int) -> None:  # noqa: ARG002
        """The client, or the way to it, is gone."""
        self._is_closing = True
        self._protocol.connection_lost(None)
