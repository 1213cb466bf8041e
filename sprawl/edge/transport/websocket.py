"""The server side of a WebSocket (RFC 6455), built on the sans-I/O core of ``websockets``.

Messages above ``PAYLOAD_BYTES_MAX`` are rejected from the frame header, before allocation. Text is
validated as UTF-8 while it arrives. Nothing is written after the closing handshake.

Compression (RFC 7692) is negotiated without context takeover. A compressed message may inflate to
the same size limit, and by at most 100:1 above 1 MiB. Frames shared between readers are sent
uncompressed.

The incomplete messages of a port's connections share a memory budget, and must keep growing.
"""

import asyncio
import codecs
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from websockets.datastructures import Headers
from websockets.extensions import Extension
from websockets.extensions.permessage_deflate import (
    PerMessageDeflate,
    ServerPerMessageDeflateFactory,
)
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import State
from websockets.server import ServerProtocol
from websockets.typing import ExtensionParameter, Subprotocol

from sprawl._hot.interfaces import Connection, ParsedRequest
from sprawl.errors import InvalidRequest
from sprawl.limits import (
    BODY_PROGRESS_BYTES_MIN,
    BUFFERED_BYTES_MAX,
    INFLATED_RATIO_MAX,
    KIB,
    MIB,
    PAYLOAD_BYTES_MAX,
    PENDING_INPUT_BYTES_MAX,
)

COMPRESSED_BYTES_MIN: Final = KIB
"""Smaller outgoing messages are not worth compressing."""

_RATIO_LIMIT_EXEMPT_BYTES: Final = MIB
_TIME_SLICE_S: Final = 0.005
# Input between two checks of the time. A compressed KiB may inflate to a MiB.
_STEP_BYTES: Final = 16 * KIB
_COMPRESSED_STEP_BYTES: Final = KIB
_HANDSHAKE_HEADERS: Final = frozenset(
    {
        b"host",
        b"upgrade",
        b"connection",
        b"origin",
        b"sec-websocket-key",
        b"sec-websocket-version",
        b"sec-websocket-protocol",
        b"sec-websocket-extensions",
    }
)
_log: Final = logging.getLogger("sprawl.edge.transport.websocket")
# The library logs every connection at INFO, which would let clients flood the log.
_log.setLevel(logging.WARNING)


class WebSocketApplication(Protocol):
    """The callbacks of the application on a WebSocket."""

    def opened(self, socket: WebSocket) -> None:
        """Handle a completed handshake. Messages can now be sent on ``socket``."""

    def text(self, message: bytes) -> None:
        """Handle a complete text message, which is valid UTF-8."""

    def binary(self, message: bytes) -> None:
        """Handle a complete binary message."""

    def writable(self) -> None:
        """Resume sending, because the write buffer has drained."""

    def ended(self) -> None:
        """Clean up, because the connection is closed or closing. Called once."""


@dataclass(slots=True)
class InputBudget:
    """The bytes that WebSockets may still buffer for incomplete messages."""

    left_bytes: int = BUFFERED_BYTES_MAX


class WebSocket:
    """One WebSocket connection. Implements ``UpgradeHandler`` for the compiled protocol."""

    def __init__(
        self,
        connection: Connection,
        application: WebSocketApplication,
        *,
        subprotocols: Sequence[str] = (),
        on_closed: Callable[[WebSocket], object] | None = None,
        budget: InputBudget | None = None,
    ) -> None:
        self.direct_write: Callable[[bytes], None] | None = None
        """A faster ``send_frames``. It is None while the socket is closed, paused or buffering."""
        self._input_budget = budget or InputBudget()
        self._buffered_bytes = 0
        # Input since the last ``keep_alive``, and whether a large message was incomplete then.
        self._received_bytes = 0
        self._was_buffering = False
        self._is_backpressured = False
        # Input that waits for the next iteration of the event loop.
        self._unparsed = b""
        self._is_parsing_deferred = False
        self._connection = connection
        self._application = application
        self._on_closed = on_closed
        self._protocol = _FrameProtocol(self._receive, subprotocols)
        self._message = bytearray()
        self._is_text = False
        self._utf8_validator: codecs.IncrementalDecoder | None = None
        self._is_processing_input = False
        self._has_ended = False
        self._is_input_discarded = False
        self._is_write_paused = False
        self._has_received = True
        self._has_pinged = False

    @property
    def is_open(self) -> bool:
        """Whether messages can be sent."""
        return self._protocol.state is State.OPEN and not self._has_ended

    @property
    def is_paused(self) -> bool:
        """Whether the write buffer is full because the client reads slowly."""
        return self._is_write_paused

    @property
    def is_forwarded(self) -> bool:
        """Whether another node is proxying this connection for the client."""
        return self._connection.is_forwarded

    def handshake(self, request: ParsedRequest) -> Response:
        """Build the handshake response, 101 or an error, without sending it.

        Raises InvalidRequest for headers that the library cannot parse, such as one above 8 KiB.
        """
        headers = Headers()
        for name, value in request.headers:
            if name in _HANDSHAKE_HEADERS:
                headers[name.decode("latin-1")] = value.decode("latin-1")
        # Pass only the handshake headers. The HTTP parser has already validated the request.
        self._protocol.receive_data(Request("/", headers).serialize())
        for parsed in self._protocol.events_received():
            assert isinstance(parsed, Request)
            return self._protocol.accept(parsed)
        raise InvalidRequest(
            f"the WebSocket handshake cannot be read: {self._protocol.handshake_exc}"
        )

    def open(self, response: Response) -> None:
        """Take over the connection and send the 101 response from ``handshake``."""
        assert response.status_code == 101, response.status_code
        self._connection.take_over(self)
        self._protocol.send_response(response)
        self._flush()
        self._application.opened(self)

    def feed(self, data: bytes) -> None:
        """Process bytes from the client and send all resulting output in one write.

        After a time slice, reading pauses and the rest is processed in the next iteration.
        """
        if self._is_input_discarded:
            return
        if self._unparsed:
            data = self._unparsed + data
            if self._is_parsing_deferred:
                self._unparsed = data
                return
        # Keep reading while closing: the client's close frame completes the handshake.
        self._has_received = True
        self._is_processing_input, self.direct_write = True, None
        rest, due_s = memoryview(data), time.monotonic() + _TIME_SLICE_S
        step = _COMPRESSED_STEP_BYTES if self._protocol.extensions else _STEP_BYTES
        while rest:
            self._protocol.receive_data(bytes(rest[:step]))
            self._protocol.events_received()
            rest = rest[step:]
            if time.monotonic() >= due_s:
                break
        self._is_processing_input = False
        self._unparsed = bytes(rest)
        if rest:
            self._is_parsing_deferred = True
            self._connection.set_backpressure(True)
            asyncio.get_running_loop().call_soon(self._resume_parsing)
        self._flush()
        self._received_bytes += len(data) - len(rest)
        buffers = self._message, self._protocol.reader.buffer, self._unparsed
        self._update_input_budget(sum(map(len, buffers)))
        if self._input_budget.left_bytes < 0 and self._buffered_bytes > PENDING_INPUT_BYTES_MAX:
            self._protocol.fail(
                CloseCode.TRY_AGAIN_LATER, "incomplete messages exceed buffered_bytes_max"
            )
            self._flush()

    def _resume_parsing(self) -> None:
        self._is_parsing_deferred = False
        # The connection calls ``feed``, and then schedules the commit of what was published.
        self._connection.data_received(b"")
        if not self._is_parsing_deferred:
            self._connection.set_backpressure(self._is_backpressured)

    def closed(self) -> None:
        """Notify the application and ``on_closed`` that the connection is lost."""
        self._discard_input()
        self._end()
        if self._on_closed is not None:
            self._on_closed(self)

    def write_paused(self) -> None:
        """Record that the write buffer is full."""
        self._is_write_paused, self.direct_write = True, None

    def write_resumed(self) -> None:
        """Tell the application that the write buffer has drained."""
        self._is_write_paused = False
        self._update_direct_write()
        if self.is_open:
            self._application.writable()

    def send_text(self, message: bytes) -> None:
        """Send a UTF-8 text message. It is dropped if the connection is closing."""
        self._send(Frame(Opcode.TEXT, message))

    def send_binary(self, message: bytes) -> None:
        """Send a binary message. It is dropped if the connection is closing."""
        self._send(Frame(Opcode.BINARY, message))

    def send_frames(self, frames: bytes) -> None:
        """Send already encoded, unmasked frames, which other connections may share."""
        if not self.is_open:
            return
        if self._is_processing_input or self._protocol.writes:
            # Keep the order with output that the library has not flushed yet.
            self._protocol.writes.append(frames)
            self._flush()
        else:
            self._connection.write(frames)

    def set_backpressure(self, is_backpressured: bool) -> None:
        """Pause reading from the client if ``is_backpressured`` is true, else resume it."""
        self._is_backpressured = is_backpressured
        self._connection.set_backpressure(is_backpressured or self._is_parsing_deferred)

    def keep_alive(self) -> None:
        """Ping an idle client, or disconnect an unresponsive one. Call this periodically.

        A client is unresponsive if it sends nothing for a whole interval after a ping or close
        frame, or if a large message hardly grows in an interval.
        """
        is_trickle = self._was_buffering and self._received_bytes < BODY_PROGRESS_BYTES_MIN
        is_large = self._buffered_bytes > PENDING_INPUT_BYTES_MAX
        is_reading = not (self._is_write_paused or self._is_backpressured)
        self._was_buffering, self._received_bytes = is_large and is_reading, 0
        is_silent = not self._has_received and (self._has_pinged or not self.is_open)
        if is_silent or (is_trickle and self._was_buffering):
            self._connection.dismiss()
            return
        self._has_pinged = not self._has_received
        self._has_received = False
        if self._has_pinged:
            self._protocol.send_ping(b"")
            self._flush()

    def close(self, code: int, reason: str = "") -> None:
        """Start the closing handshake, truncating ``reason`` to fit a close frame."""
        if self.is_open:
            truncated = reason.encode()[:120].decode("utf-8", "ignore")
            self._protocol.send_close(code, truncated)
            self._flush()

    def leave(self, code: int, reason: str) -> None:
        """Close because this node can no longer serve the connection.

        A forwarded connection gets no close frame, which makes the proxy resume it on another node.
        """
        if self.is_forwarded:
            self._connection.close()
        else:
            self.close(code, reason)

    def _send(self, frame: Frame) -> None:
        if self.is_open:
            is_large = len(frame.data) >= COMPRESSED_BYTES_MIN
            extensions = self._protocol.extensions if is_large else []
            self._protocol.writes.append(frame.serialize(mask=False, extensions=extensions))
            self._flush()

    def _receive(self, frame: Frame) -> None:
        """Add a data frame to the current message. Invalid UTF-8 closes with code 1007."""
        if frame.opcode is not Opcode.CONT:
            self._is_text = frame.opcode is Opcode.TEXT
            self._message.clear()
            self._utf8_validator = (
                codecs.getincrementaldecoder("utf-8")() if self._is_text else None
            )
        if self._utf8_validator is not None:
            self._utf8_validator.decode(bytes(frame.data), frame.fin)
        self._message += frame.data
        if frame.fin:
            message = bytes(self._message)
            self._message = bytearray()
            if self.is_open:
                deliver = self._application.text if self._is_text else self._application.binary
                deliver(message)

    def _flush(self) -> None:
        if self._is_processing_input:
            return
        pending = self._protocol.data_to_send()
        if data := b"".join(pending):
            self._connection.write(data)
        self._update_direct_write()
        if b"" in pending:
            self._discard_input()
            self._connection.close()
        if self._protocol.state in (State.CLOSING, State.CLOSED):
            self._end()

    def _update_direct_write(self) -> None:
        is_buffering = self._is_processing_input or self._protocol.writes
        is_ready = self.is_open and not (self._is_write_paused or is_buffering)
        self.direct_write = self._connection.write if is_ready else None

    def _update_input_budget(self, buffered_bytes: int) -> None:
        self._input_budget.left_bytes += self._buffered_bytes - buffered_bytes
        self._buffered_bytes = buffered_bytes

    def _discard_input(self) -> None:
        self._is_input_discarded = True
        self._message, self._unparsed = bytearray(), b""
        self._protocol.reader.discard()
        self._update_input_budget(0)

    def _end(self) -> None:
        if not self._has_ended:
            self._has_ended, self.direct_write = True, None
            self._application.ended()


class _FrameProtocol(ServerProtocol):
    """The library's protocol, changed to deliver each data frame before parsing the next.

    It also accepts a close frame between the fragments of a message, as RFC 6455 allows, and
    discards the partial message.
    """

    def __init__(self, deliver: Callable[[Frame], None], subprotocols: Sequence[str]) -> None:
        offered = [Subprotocol(name) for name in subprotocols]

        def select(_: ServerProtocol, wanted: Sequence[Subprotocol]) -> Subprotocol | None:
            return next((name for name in wanted if name in offered), None)

        super().__init__(
            extensions=[_BoundedDeflateFactory()],
            select_subprotocol=select,
            max_size=PAYLOAD_BYTES_MAX,
            logger=_log,
        )
        self._deliver = deliver

    def recv_frame(self, frame: Frame) -> None:
        if frame.opcode is Opcode.CLOSE:
            self.current_size = None
        super().recv_frame(frame)
        if frame.opcode in (Opcode.TEXT, Opcode.BINARY, Opcode.CONT):
            self._deliver(frame)


class _BoundedDeflate(PerMessageDeflate):
    """Per-message deflate that also limits each frame's compression ratio."""

    def decode(self, frame: Frame, *, max_size: int | None = None) -> Frame:
        by_ratio = max(_RATIO_LIMIT_EXEMPT_BYTES, INFLATED_RATIO_MAX * len(frame.data))
        bound = by_ratio if max_size is None else min(max_size, by_ratio)
        return super().decode(frame, max_size=bound)


class _BoundedDeflateFactory(ServerPerMessageDeflateFactory):
    """Negotiates ``_BoundedDeflate`` without context takeover."""

    def __init__(self) -> None:
        super().__init__(
            server_no_context_takeover=True,
            client_no_context_takeover=True,
            compress_settings={"memLevel": 5, "level": 1},
        )

    def process_request_params(
        self,
        params: Sequence[ExtensionParameter],
        accepted_extensions: Sequence[Extension],
    ) -> tuple[list[ExtensionParameter], PerMessageDeflate]:
        response, agreed = super().process_request_params(params, accepted_extensions)
        bounded = _BoundedDeflate(
            agreed.remote_no_context_takeover,
            agreed.local_no_context_takeover,
            agreed.remote_max_window_bits,
            agreed.local_max_window_bits,
            self.compress_settings,
        )
        return response, bounded
