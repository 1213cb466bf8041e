"""The interfaces between the compiled protocol (``sprawl._hot``) and the Python edge.

The compiled protocol parses every request. It passes those that it does not serve natively (the slow
path) to a ``RequestHandler``, one at a time per connection: the next pipelined request waits for
``finish``. Nothing may be written after ``finish`` or ``close``.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from sprawl._native import LoadedRecords, Page, Reader, RecordRead
from sprawl.cluster.reads.interfaces import Listener as ReadListener
from sprawl.edge.transport.connection_limits import ConnectionCaps
from sprawl.errors import SprawlError
from sprawl.native_types import ReadRequest
from sprawl.security.principal import Principal

Spawn = Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"]
"""Starts a named task under the node's supervision."""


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

    async def drained(self) -> None:
        """Wait until the write buffer has drained or the connection is lost."""

    def take_over(self, handler: UpgradeHandler) -> None:
        """Stop parsing HTTP and pass all further input to ``handler``.

        Reading pauses while the write buffer is full, so that responses cannot pile up for a client
        that never reads.
        """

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


class Sink(Protocol):
    """Receives the remote node's side of a forwarded stream."""

    def fed(self, data: bytes) -> None:
        """Process the next response bytes."""

    def ended(self, unseen: int) -> None:
        """Handle a clean close. The remote node did not process the last ``unseen`` bytes sent."""

    def cut(self, unseen: int) -> None:
        """Handle a broken stream. The last ``unseen`` bytes sent are known not to have arrived."""

    def write_paused(self) -> None:
        """Stop sending, because the remote node applies backpressure."""

    def write_resumed(self) -> None:
        """Resume sending to the remote node."""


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


class Watcher(Protocol):
    """Notifies readers of new messages, and writers when their data is durable."""

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        """Call ``callback`` once in each event loop iteration in which the reader has new data."""

    def suspend(self, reader: object) -> None:
        """Suspend the reader's notifications until ``resume``. Ignores unwatched readers."""

    def resume(self, reader: object) -> None:
        """Resume the reader's notifications."""

    def unwatch(self, reader: object) -> None:
        """Stop notifying the reader. Ignores unwatched readers."""

    def fetch(self, reader: object, callback: Callable[[bool], None]) -> bool:
        """Start the disk read that the reader needs. Return False if it needs none.

        If a read was started, ``callback`` receives True if it succeeds.
        """

    def when_synced(
        self, mark: int, callback: Callable[[bool], None], is_patient: bool = False
    ) -> None:
        """Call ``callback(True)`` once commit sequence ``mark`` is durable, in registration order.

        Calls it with False if leadership changes or the publish timeout passes, leaving the outcome
        unknown. ``is_patient`` disables the timeout.
        """


class Listener(Watcher, ReadListener, Protocol):
    """The compiled side of one listening port."""

    @property
    def factory(self) -> Callable[[], asyncio.Protocol]:
        """The asyncio protocol factory for new connections."""

    def use_disk(
        self,
        wake_committer: Callable[[], None],
        read_disk: Callable[
            [ReadRequest | RecordRead, Callable[[Page | LoadedRecords | None], None]], None
        ],
    ) -> None:
        """Attach the disk tier's callbacks for committing pending writes and reading pages."""

    def pattern_readers(self) -> dict[str, Reader]:
        """Return one open stream or waiting read for each pattern that is being read."""

    def use_key_lookups(self, start: Callable[[], None]) -> None:
        """Add a callback that starts the lookups or checks of idempotency keys."""

    def after_key_lookup(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the next lookup of idempotency keys has finished."""

    def key_lookup_finished(self) -> None:
        """Retry the publishes that wait for a lookup of idempotency keys."""

    def use_reserve(self, take: Callable[[asyncio.Transport], None]) -> None:
        """Pass connections that exceed the limits to ``take`` instead of rejecting them."""

    def use_client_address(self, client_address: Callable[[str, int], str]) -> None:
        """Identify each direct client by ``client_address(socket_address, now_ns)``."""

    def use_trusted_proxies(self, is_trusted_proxy: Callable[[str], bool]) -> None:
        """Use ``X-Forwarded-For`` on the connections for which ``is_trusted_proxy(socket_address)``."""

    def use_guards(self, new_guard: Callable[..., Guard | None]) -> None:
        """Restrict connections. ``new_guard`` has the signature of ``GuardFactory.new_guard``."""

    def use_forwarder(self, open_stream: OpenStream) -> None:
        """Set the function that opens forwarding streams to other nodes."""

    @property
    def open_stream(self) -> OpenStream | None:
        """The function set by ``use_forwarder``, or None until the node has a cluster."""

    def schedule_tick(self) -> None:
        """End the current tick soon, to commit and deliver what another listener has appended."""

    def synced(self, end_lsn: int, mark: int) -> None:
        """Report an fsync up to log position ``end_lsn`` and commit sequence ``mark``.

        Releases the responses and readers that were waiting for those writes.
        """

    def on_replicated(self, woken: list[int]) -> None:
        """Handle replication progress: send unblocked responses and wake readers.

        ``woken`` lists the partitions that have newly readable messages.
        """

    def fail_pending_commits(self) -> None:
        """Fail all requests that are waiting for durability, with an unknown outcome."""

    def read_page(self, want: ReadRequest, done: Callable[[Page | None], None]) -> None:
        """Read the batches that ``want`` describes. Pass them to ``done``, or None on failure."""

    def histograms(self) -> dict[str, tuple[list[int], int]]:
        """Return the latency of each stage as power-of-two bucket counts and a sum in ns."""

    @property
    def connections_count(self) -> int:
        """The number of open connections, including forwarded ones."""

    def tick(self) -> None:
        """Run periodic work: heartbeats, long-poll timeouts and slow-request deadlines."""

    def drain(self) -> None:
        """Close idle connections now and busy ones after their current response.

        Long polls and streams end with the messages they already have.
        """

    def abort(self) -> None:
        """Close all connections immediately."""


class NewListener(Protocol):
    """The constructor of ``sprawl._hot.listener.Listener``.

    ``caps`` admits and counts connections. If ``is_hot`` is false, as on the health port,
    no request is served natively.
    """

    def __call__(
        self,
        engine: object,
        host: RequestHandler,
        loop: asyncio.AbstractEventLoop,
        *,
        caps: ConnectionCaps,
        is_hot: bool,
    ) -> Listener:
        """Create a listener that passes non-native requests to ``host``."""
