"""The interfaces between the compiled protocol and its Python callers.

The compiled protocol parses every request. It passes those that it does not serve natively (the slow
path) to a ``RequestHandler``, one at a time per connection: the next pipelined request waits for
``finish``. Nothing may be written after ``finish`` or ``close``.
"""

from typing import Literal, NamedTuple, Protocol

from sprawl.errors import SprawlError
from sprawl.security.principal import Principal

type Permit = tuple[Literal["consume", "reply"], int] | tuple[Literal["publish"], str]
"""An action, and the id of the consumer queue or the topic that it applies to."""


class ParsedRequest(Protocol):
    """A parsed request for Python to handle. Its body is complete and within the size limits."""

    @property
    def method(self) -> str:
        """The method, as sent."""

    @property
    def path(self) -> str:
        """The raw target path, still percent-encoded."""

    @property
    def query(self) -> bytes:
        """The raw query string, without the question mark."""

    @property
    def headers(self) -> list[tuple[bytes, bytes]]:
        """Names in lower case, values as sent."""

    @property
    def body(self) -> bytes:
        """The whole body."""

    @property
    def http_version(self) -> str:
        """``1.1`` or ``1.0``."""

    @property
    def keep_alive(self) -> bool:
        """Whether the connection stays open after the response."""

    @property
    def consumer_call(self) -> tuple[str, str] | None:
        """The subscription name and operation of a plain JSON request such as a pull, else None."""

    @property
    def has_remote_owner(self) -> bool:
        """Whether it is a pull or ack for another node. Serve it, or call ``forward_request``."""

    @property
    def is_sqs(self) -> bool:
        """Whether it is a request of the SQS API."""


class UpgradeHandler(Protocol):
    """Receives a connection's events after ``Connection.take_over``."""

    def feed(self, data: bytes) -> None:
        """Process the next bytes from the client."""

    def closed(self) -> None:
        """Handle the loss of the connection. Called once."""

    def write_paused(self) -> None:
        """Stop producing output, because the write buffer is full."""

    def write_resumed(self) -> None:
        """Resume output, because the write buffer has drained."""


class Body(Protocol):
    """A streaming response body that callbacks can write to from outside the request's task."""

    @property
    def is_open(self) -> bool:
        """Whether the client can accept more data now."""

    def write(self, data: bytes) -> None:
        """Append non-empty ``data`` to the body."""

    def prepare_end(self, data: bytes) -> None:
        """Set the final bytes with which to end the body cleanly if its task is cancelled."""

    def mark_interrupted(self) -> None:
        """Mark the stream as interrupted, so that a forwarding node resumes it elsewhere."""


class Guard(Protocol):
    """The caller of a connection's current request."""

    principal: Principal
    error: SprawlError | None
    """The reason that the caller is not authenticated. It may then only use public routes."""
    permits: dict[Permit, Principal]
    """Cached access checks. Each is valid only while its value is the object in ``principal``."""

    @property
    def identity(self) -> str:
        """The principal, encoded for a forwarding stream."""

    def record_denial(self, method: str, path: str, error: SprawlError) -> None:
        """Write a denial to the audit log."""


class Connection(Protocol):
    """A client connection, as seen by Python request handlers."""

    @property
    def guard(self) -> Guard | None:
        """The caller, or None if authentication is off."""

    @property
    def peer(self) -> tuple[str, int]:
        """Address and port of the client."""

    @property
    def is_forwarded(self) -> bool:
        """Whether another node is proxying this connection for the client."""

    @property
    def is_closing(self) -> bool:
        """Whether the connection is closed or closing."""

    @property
    def is_paused(self) -> bool:
        """Whether the write buffer is full."""

    @property
    def is_output_throttled(self) -> bool:
        """Whether a stream must wait for the client's read quota."""

    def write(self, data: bytes) -> None:
        """Queue bytes of the current response. They are dropped if the connection is closing."""

    def finish(self, close: bool) -> None:
        """Complete the current response, then close the connection if ``close`` is true."""

    def forward_request(self, request: bytes, node_id: str | None) -> None:
        """Replace a request that ``has_remote_owner``, and forward it to a node or else the owner."""

    async def drained(self) -> None:
        """Wait until the write buffer has drained or the connection is lost."""

    def take_over(self, handler: UpgradeHandler) -> None:
        """Stop parsing HTTP and pass all further input to ``handler``.

        Reading pauses while the write buffer is full, so that responses cannot pile up for a client
        that never reads.
        """

    def data_received(self, data: bytes) -> None:
        """Process input as if it came from the socket."""

    def set_backpressure(self, is_backpressured: bool) -> None:
        """Pause reading from the client if ``is_backpressured`` is true, else resume it."""

    def close(self) -> None:
        """Close the connection after sending the queued data."""

    def abort(self) -> None:
        """Close the connection immediately, discarding queued data."""

    def dismiss(self) -> None:
        """Abort an unresponsive client's connection, including at a node that forwards for it."""


class RequestHandler(Protocol):
    """Handles the requests that the compiled protocol does not serve natively."""

    def request(self, protocol: Connection, request: ParsedRequest) -> None:
        """Handle a request by calling ``write`` and ``finish``, now or later."""

    def upgrade(self, protocol: Connection, request: ParsedRequest) -> None:
        """Handle a WebSocket handshake by calling ``take_over`` or sending an HTTP response."""

    def disconnected(self, protocol: Connection) -> None:
        """Cancel any work for a client that has disconnected."""

    def ended(self, protocol: Connection) -> None:
        """Handle end of input during a request. The client has half-closed or disconnected."""


class Client(NamedTuple):
    """The client whose connection a stream carries."""

    address: str
    port: int
    hops: int
    """How many times its requests have been forwarded on arrival."""
    identity: str = ""
    """Its encoded principal, or empty if the forwarding node does not authenticate clients."""


class Sink(Protocol):
    """Receives a stream's data and state changes.

    It gets no calls after ``cut`` or, on a stream that its own side opened, after ``ended``.
    """

    def fed(self, data: bytes) -> None:
        """Receive the next bytes of the stream."""

    def ended(self, unseen: int) -> None:
        """Handle the peer's end of stream. It did not process our last ``unseen`` bytes."""

    def cut(self, unseen: int) -> None:
        """Handle the loss of the stream. The last ``unseen`` bytes definitely did not arrive."""

    def write_paused(self) -> None:
        """Stop writing: the bytes waiting for flow-control credit exceed the high-water mark."""

    def write_resumed(self) -> None:
        """Resume writing: the bytes waiting for credit have fallen to the low-water mark."""


class Stream(Protocol):
    """A byte stream that forwards one client's requests to another node."""

    def write(self, data: bytes) -> None:
        """Send request bytes, in order."""

    def end(self) -> None:
        """Signal the end of the client's input."""

    def reset(self) -> None:
        """Abort the stream. Its sink receives no further calls."""

    def pause(self) -> None:
        """Pause responses while the client is not reading."""

    def resume(self) -> None:
        """Resume responses."""


class OpenStream(Protocol):
    """Opens a forwarding stream to another node or to this one."""

    def __call__(
        self, node_id: str, address: str, port: int, hops: int, sink: Sink, identity: str = ""
    ) -> Stream:
        """Open a stream for the client at ``address``. ``hops`` is the hop count on arrival."""
