"""Present a forwarded connection to the HTTP protocol as an asyncio transport.

Its ``peername`` is the address of the original client.
"""

import asyncio
from collections.abc import Iterable
from typing import Any, Final

from sprawl._hot.interfaces import Client
from sprawl._hot.streams import Stream


class VirtualTransport(asyncio.Transport):
    """The transport of one forwarded connection, and the sink of its stream."""

    def __init__(
        self,
        client: Client,
        stream: Stream,
        protocol: asyncio.Protocol,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._extra_info: Final = {
            "peername": (client.address, client.port),
            "hops": client.hops,
            "identity": client.identity,
        }
        super().__init__(self._extra_info)
        self._stream = stream
        self._protocol = protocol
        self._loop = loop
        self._is_closing = False
        # A closing stream ignores writes, so they need no Python frame.
        self.write = stream.write  # type: ignore[method-assign, assignment]
        self.fed = protocol.data_received
        self.write_paused = protocol.pause_writing
        self.write_resumed = protocol.resume_writing
        stream.sink = self

    # --- asyncio.Transport ---

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Send several buffers in one write."""
        self.write(b"".join(list_of_data))

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes waiting for credit from the forwarding node."""
        return self._stream.backlog_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Pause the protocol's writes above ``high`` buffered bytes, and resume them at ``low``."""
        assert high is not None
        assert low is not None
        self._stream.high, self._stream.low = high, low

    def pause_reading(self) -> None:
        """Stop granting flow-control credit. Data covered by earlier credit may still arrive."""
        self._stream.pause()

    def resume_reading(self) -> None:
        """Grant flow-control credit again, so that the forwarding node resumes sending."""
        self._stream.resume()

    def is_closing(self) -> bool:
        """Return True if the transport accepts no more writes."""
        return self._is_closing

    def close(self) -> None:
        """Close the stream once buffered data has been sent."""
        if self._is_closing:
            return
        self._is_closing = True
        self._stream.end()

    def abort(self, *, dismisses: bool = False) -> None:
        """Reset the stream. With ``dismisses``, the forwarding node does not retry elsewhere."""
        if self._stream.is_open:
            self._is_closing = True
            self._stream.reset(dismisses=dismisses)
            self._loop.call_soon(self._protocol.connection_lost, None)

    # --- Sink of the stream ---

    def closed(self) -> None:
        """Notify the protocol that the close has completed."""
        self._loop.call_soon(self._protocol.connection_lost, None)

    def ended(self, unseen: int) -> None:  # noqa: ARG002 # only the forwarding side retries
        """Pass the client's end of stream to the protocol.

        ``unseen``, the number of written bytes that the peer did not process, is ignored.
        """
        if not self._is_closing and not self._protocol.eof_received():
            self.close()

    def cut(self, unseen: int) -> None:  # noqa: ARG002
        """Notify the protocol that the client or the link was lost.

        ``unseen``, the number of written bytes that the peer did not process, is ignored.
        """
        self._is_closing = True
        self._protocol.connection_lost(None)
