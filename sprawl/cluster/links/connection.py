"""The asyncio protocol of one peer connection: it runs the handshake, then drives a ``Link``.

Frames sent in one event loop iteration are written as one record. An unauthenticated peer can use
only a few kilobytes for a few seconds. Every call ends with a response, an error or a timeout.
Input after an error is ignored.

A handshake fits in small packets, so it succeeds on a path with a wrong MTU. A connection is therefore
up only once a full-sized packet has passed in each direction.
"""

import asyncio
import math
import os
import socket
import ssl
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import IntEnum
from typing import Annotated, Any, Final, Protocol, cast

import msgspec
import orjson
from msgspec import Meta

from sprawl._hot.link import LinkProtocol, TrafficCounter
from sprawl._native import Link
from sprawl.cluster.links.handshake import (
    PRIVATE_BYTES,
    Acceptor,
    Dialer,
    KeyMaterial,
    Keys,
    decode_rejection,
    rejection_error,
    take_greeting,
)
from sprawl.cluster.links.heartbeats import PONG, RECEIVED
from sprawl.cluster.links.hello import (
    NONCE_BYTES,
    Greeting,
    Hello,
    Identity,
    Rejection,
    encode_rejection,
)
from sprawl.errors import (
    REGISTRY,
    ConnectionFailed,
    InternalError,
    LinkBroken,
    LinkRefused,
    SprawlError,
    Timeout,
    TooLarge,
    Unavailable,
    error_for,
)
from sprawl.limits import (
    KERNEL_UNSENT_BYTES_MAX,
    LINK_HANDSHAKE_S,
    LINK_MTU_PROBE_BYTES_MAX,
    LINK_REQUESTS_MAX,
    LINK_RETRANSMISSIONS_MAX,
    LINK_SILENT_HEARTBEATS_MAX,
    LINK_STALL_S,
    LINK_WRITE_BYTES_MAX,
)
from sprawl.rpc.channels import Channel
from sprawl.system.portable import TCP_NOTSENT_LOWAT, tcp_retransmissions

_REJECTION_LINGER_S: Final = 1.0
"""How long a rejected peer has to read the reason before the socket is reset."""


# Hints for a peer that closes the connection without responding.
_NEEDS_TLS: Final = "if it has a SPRAWL_CLUSTER_TLS_DIR, this node needs one, too"
_UNTRUSTED: Final = (
    "its ca.crt may lack the issuer of this node's certificate, or that certificate "
    "has expired or does not allow client authentication"
)
MTU_HINT: Final = "small packets arrive but full-sized ones do not: check the MTU of the network"
_RESET_AT_CLOSE: Final = struct.pack("ii", 1, 0)
_PING_BYTES: Final = 16
# An MTU probe counts as lost if its connection closes after waiting this long.
_PROBE_LOST_S: Final = 1.0

# The frame kinds that ``Link.receive`` returns. The first is a message, and the fourth an error response.
_FRAME_REQUEST: Final = 2
_FRAME_RESPONSE: Final = 3


class Stage(IntEnum):
    """The lifecycle stage of a connection."""

    HANDSHAKE = 0
    AUTHENTICATED = 1
    """The peer is authenticated but has not responded to the MTU probe yet."""
    UP = 2
    CLOSED = 3


class Handlers(Protocol):
    """Serves the frames that a connection receives."""

    @property
    def message_handlers(self) -> dict[int, Callable[[str, bytes], None]]:
        """The handler of each channel's one-way messages."""

    def request(self, connection: Connection, channel: int, request_id: int, body: bytes) -> None:
        """Handle a request, and respond through ``reply`` or ``fail``."""


class Owner(Protocol):
    """The callbacks that a connection needs from ``Links``."""

    traffic: TrafficCounter

    @property
    def handlers(self) -> Handlers: ...

    def identity(self) -> Identity:
        """Return the local node's identity."""

    def keys(self) -> Sequence[bytes]:
        """Return the handshake keys. The first is used for dialing."""

    def register(self, connection: Connection) -> None:
        """Register a new socket. Raises LinkRefused to reject it before the handshake."""

    def admit(self, connection: Connection, peer: Hello) -> None:
        """Check the identity in a peer's handshake message. Raises LinkRefused to reject it."""

    def proved(self, connection: Connection, peer: Hello) -> None:
        """Handle the successful authentication of an incoming connection."""

    def on_authenticated(self, connection: Connection) -> None:
        """Handle a connection that both sides have authenticated."""

    def credited(self, connection: Connection) -> None:
        """Handle new flow-control credit, after a send had failed for lack of it."""

    def ended(self, connection: Connection, error: SprawlError) -> None:
        """Handle the close of a connection."""


class Connection(LinkProtocol, asyncio.BufferedProtocol):
    """One end of a peer connection. Send on it only while it is up.

    ``expected`` is the id of the dialed node, or "" to accept any. With ``is_one_shot`` the
    connection carries a single join request and does not become a link.
    """

    def __init__(
        self, owner: Owner, *, is_dialer: bool, expected: str = "", is_one_shot: bool = False
    ) -> None:
        super().__init__(asyncio.get_running_loop(), owner.traffic)
        self.is_dialer: Final = is_dialer
        self.is_one_shot = is_one_shot
        self.expected: Final = expected
        self.stage = Stage.HANDSHAKE
        self.peer: Identity | None = None
        self.host = ""
        self.handshake_key = b""
        """The key of the cluster secret that authenticated the peer."""
        self.authorities: frozenset[bytes] = frozenset()
        """The CAs that this node trusted when the connection began."""
        self.certificate_end_s = math.inf
        """The Unix time at which the peer's certificate expires."""
        self.error: SprawlError | None = None
        self.has_lost_probe = False
        """Whether the connection closed after its handshake, but before the MTU probe returned."""
        self.up: Final[asyncio.Future[None]] = asyncio.get_running_loop().create_future()
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._received = bytearray()
        self._dialer: Dialer | None = None
        self._acceptor: Acceptor | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._calls: dict[int, tuple[asyncio.Future[bytes], float]] = {}
        self._call_timer: asyncio.TimerHandle | None = None
        self._silent_heartbeats = 0
        self._authenticated_s = 0.0

    # --- Transport events ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Configure the socket and start the handshake."""
        # uvloop's transports implement the interface without inheriting from it.
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=LINK_WRITE_BYTES_MAX)
        self._timer = self._loop.call_later(LINK_HANDSHAKE_S, self._on_handshake_timeout)
        # Keep the kernel's send queue short, because urgent frames cannot overtake it.
        transport.get_extra_info("socket").setsockopt(
            socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, KERNEL_UNSENT_BYTES_MAX
        )
        name = transport.get_extra_info("peername")
        if not name:
            # The peer gave up while the connection waited to be accepted. Its address is unknown,
            # so no check can say why it should be rejected.
            self.close(ConnectionFailed("the peer disconnected before the handshake", code=_LOST))
            return
        self.host = str(name[0])
        if certificate := transport.get_extra_info("peercert"):
            self.certificate_end_s = ssl.cert_time_to_seconds(certificate["notAfter"])
        if name == transport.get_extra_info("sockname"):
            self._reset_self_connection(transport)
            return
        try:
            self._owner.register(self)
            if self.is_dialer:
                self._dialer = Dialer(
                    self._owner.identity(),
                    self._owner.keys(),
                    _new_key_material(),
                    is_one_shot=self.is_one_shot,
                )
                self._transport.write(self._dialer.dial())
        except LinkRefused as error:
            self._reject(error)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all pending calls and notify the owner."""
        why = f"connection lost: {exc or 'closed by the peer'}"
        if exc is None and self._dialer is not None:
            is_tls = self._transport and self._transport.get_extra_info("ssl_object")
            why += f" without a handshake response: {_UNTRUSTED if is_tls else _NEEDS_TLS}"
        self._end(ConnectionFailed(why, code=_LOST))
        if self._timer:
            self._timer.cancel()
        self._transport = None

    # --- Operations ---

    def call(self, channel: int, body: bytes, timeout_s: float) -> asyncio.Future[bytes]:
        """Send a request and return a future of its response. Raises Unavailable if busy."""
        if self._link is None or self.stage is not Stage.UP:
            raise ConnectionFailed("there is no link to the node")
        request_id = self._link.request(channel, body)
        if not request_id:
            self._is_blocked = True
            raise Unavailable(
                f"the peer is busy: no credit on channel "
                f"{Channel(channel).name.lower()}, or link_requests_max {LINK_REQUESTS_MAX} reached",
                code="busy",
            )
        response: asyncio.Future[bytes] = self._loop.create_future()
        deadline = self._loop.time() + timeout_s
        self._calls[request_id] = response, deadline
        if self._call_timer is None or deadline < self._call_timer.when():
            self._set_call_timer(deadline)
        self._flush_soon()
        return response

    def reply(self, request_id: int, body: bytes) -> None:
        """Respond to a request. Do nothing if the connection has closed."""
        if self.stage is not Stage.UP or self._link is None:
            return
        try:
            self._link.respond(request_id, body)
        except TooLarge as error:
            self.fail(request_id, error)
        self._flush_soon()

    def fail(self, request_id: int, error: SprawlError) -> None:
        """Respond to a request with an error, which is raised in the caller."""
        if self.stage is not Stage.UP or self._link is None:
            return
        fields = (
            error.code,
            error.detail,
            error.location,
            error.retry_after_s,
            dict(error.members),
        )
        self._link.respond(request_id, orjson.dumps(fields, default=str), is_error=True)
        self._flush_soon()

    def take_activity(self) -> int:
        """Return the activity flags since the last heartbeat, and shrink unused buffers."""
        assert self._link is not None, "the handshake is complete"
        self._shrink_buffer()
        return self._link.take_activity()

    def ping(self) -> None:
        """Ping the peer now."""
        assert self._link is not None, "the handshake is complete"
        self._link.ping()
        self._flush_and_check()

    def probe_mtu(self) -> None:
        """Send enough pings to fill a packet. The pongs fill one in the other direction."""
        assert self._link is not None, "the handshake is complete"
        size = LINK_MTU_PROBE_BYTES_MAX
        with suppress(OSError):
            size = min(size, self._socket().getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))
        for _ in range(size // _PING_BYTES):
            self._link.ping()
        self.ping()

    def check_packet_loss(self) -> bool:
        """Return whether TCP is retransmitting, and close the connection if that keeps failing.

        The peer's kernel acknowledges packets however slow its process is, and the retransmission
        timeout adapts to a slow network.
        """
        try:
            count = tcp_retransmissions(self._socket())
        except OSError:
            return False
        if count >= LINK_RETRANSMISSIONS_MAX:
            self.time_out("the network drops packets to the peer")
        return count > 0

    def time_out(self, reason: str = "the peer does not respond to heartbeats") -> None:
        """Reset the connection. A normal close would wait behind the data that is being lost."""
        with suppress(OSError):
            self._socket().setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)
        self.close(ConnectionFailed(reason, code=_LOST))

    def keep_alive(self) -> None:
        """Run one heartbeat of a connection that is not a link, such as that of a join request."""
        if self._link is None or self.stage is Stage.CLOSED:
            return
        has_received = self.take_activity() & RECEIVED
        self._silent_heartbeats = 0 if has_received else self._silent_heartbeats + 1
        if self._silent_heartbeats < LINK_SILENT_HEARTBEATS_MAX:
            self.ping()
            self.check_packet_loss()
        else:
            self.time_out()

    def close(self, error: SprawlError) -> None:
        """Abort the connection immediately."""
        if self._transport:
            self._transport.abort()
        self._end(error)

    # --- Callbacks for ``LinkProtocol`` ---

    def _on_handshake_data(self, data: bytes) -> int:
        """Continue the handshake. Return how many bytes at the end of ``data`` follow it."""
        self._received += data
        try:
            self._continue_handshake()
        except LinkRefused as error:
            self._reject(error)
        except LinkBroken as error:
            self.close(error)
        return 0 if self._link is None or self.stage is Stage.CLOSED else len(self._received)

    def _on_probe_input(self, has_frames: bool) -> bool:
        """Bring the connection up and return True once the peer has responded to the MTU probe.

        The probe shares a record with the peer's first credit, so no message precedes the response.
        """
        assert self._link is not None, "the handshake is complete"
        self._silent_heartbeats = 0
        if not (self._link.take_activity() & PONG or has_frames):
            return False
        self.stage = Stage.UP
        self._received.clear()
        if self._timer:
            self._timer.cancel()
        self._owner.on_authenticated(self)
        if not self.up.done():
            self.up.set_result(None)
        return True

    def _on_call_frame(self, kind: int, channel: int, frame_id: int, body: bytes) -> None:
        if kind == _FRAME_REQUEST:
            self._owner.handlers.request(self, channel, frame_id, body)
            return
        # The call is gone if it has timed out.
        response = self._calls.pop(frame_id, None)
        if response is not None and not response[0].done():
            if kind == _FRAME_RESPONSE:
                response[0].set_result(body)
            else:
                response[0].set_exception(_decode_error(body))

    def _on_credit(self) -> None:
        self._owner.credited(self)

    def _on_stalled(self) -> None:
        self.close(ConnectionFailed("the peer is not reading", code=_LOST))

    # --- Internals ---

    def _socket(self) -> socket.socket:
        """Return the transport's socket. Raises OSError if it is closing."""
        transport = self._transport
        found = transport and not transport.is_closing() and transport.get_extra_info("socket")
        if not found:
            raise ConnectionError("the connection is closed")
        return cast(socket.socket, found)

    def _reset_self_connection(self, transport: asyncio.BaseTransport) -> None:
        """Reset a TCP self-connection: the kernel chose the dialed, unused port as our source.

        A normal close would hold the port in TIME_WAIT for a minute, and its node could not start.
        """
        transport.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE
        )
        error = ConnectionFailed("nothing is listening at that address")
        error.__cause__ = ConnectionRefusedError()
        self.close(error)

    def _continue_handshake(self) -> None:
        """Process all complete handshake messages in the buffer."""
        assert self._transport is not None
        while self._link is None:
            message = take_greeting(self._received)
            if message is None:
                return
            kind, body = message
            if kind is Greeting.REFUSAL:
                self.close(decode_rejection(body))
                return
            if kind is Greeting.DIAL and not self.is_dialer and self._acceptor is None:
                self._acceptor = Acceptor(self._owner.keys(), body)
                self.is_one_shot = self._acceptor.peer.is_one_shot
                self._owner.admit(self, self._acceptor.peer)
                response = self._acceptor.accept(self._owner.identity(), _new_key_material())
                self._transport.write(response)
            elif kind is Greeting.PROOF and self._acceptor is not None:
                keys = self._acceptor.proved(body)
                self._owner.proved(self, self._acceptor.peer)
                self._start_link(self._acceptor.peer, keys)
            elif kind is Greeting.ACCEPT and self._dialer is not None:
                peer, keys, proof = self._dialer.accepted(body)
                if self.expected and peer.identity.node_id != self.expected:
                    raise rejection_error(Rejection.WRONG_NODE)
                self._owner.admit(self, peer)
                self._transport.write(proof)
                self._start_link(peer, keys)
            else:
                raise LinkBroken(f"unexpected {kind.name} message in the handshake")

    def _start_link(self, peer: Hello, keys: Keys) -> None:
        self.peer, self.handshake_key = peer.identity, keys.handshake
        self.stage = Stage.AUTHENTICATED
        self._link = Link(keys.sealing, keys.opening, peer.channel_max)
        if not self.is_one_shot:
            self._accept_messages(peer.identity.node_id, self._owner.handlers.message_handlers)
        self._dialer = self._acceptor = None
        self._authenticated_s = self._loop.time()
        self.probe_mtu()

    def _set_call_timer(self, deadline: float) -> None:
        if self._call_timer:
            self._call_timer.cancel()
        self._call_timer = self._loop.call_at(deadline, self._on_call_timer, deadline)

    def _on_call_timer(self, deadline: float) -> None:
        if self._calls and self._loop.time() - deadline > LINK_STALL_S:
            # This node was stalled. Read the responses that arrived meanwhile.
            self._call_timer = self._loop.call_later(LINK_STALL_S, self._fail_expired_calls)
        else:
            self._fail_expired_calls()

    def _fail_expired_calls(self) -> None:
        """Fail the calls that have timed out, and set the timer for the next deadline."""
        self._call_timer = None
        now = self._loop.time()
        for request_id in [i for i, (_, deadline) in self._calls.items() if deadline <= now]:
            response, _ = self._calls.pop(request_id)
            if not response.done():
                response.set_exception(Timeout("the request to the peer timed out"))
        if self._calls:
            self._set_call_timer(min(deadline for _, deadline in self._calls.values()))

    def _on_handshake_timeout(self) -> None:
        if self.stage is not Stage.UP:
            self.close(
                ConnectionFailed(f"no handshake within link_handshake_s {LINK_HANDSHAKE_S:g}")
            )

    def _reject(self, error: LinkRefused) -> None:
        """Send the reason for a rejection, and give the peer a moment to read it before closing."""
        transport = self._transport
        if transport and not transport.is_closing():
            transport.write(encode_rejection(Rejection[str(error.members["reason"]).upper()]))
            if transport.can_write_eof():
                transport.write_eof()
            if self._timer:
                self._timer.cancel()
            self._timer = self._loop.call_later(_REJECTION_LINGER_S, transport.abort)
        self._end(error)

    def _end(self, error: SprawlError) -> None:
        if self.stage is Stage.CLOSED:
            return
        if self.stage is Stage.AUTHENTICATED:
            self.has_lost_probe = self._loop.time() - self._authenticated_s >= _PROBE_LOST_S
        if self.has_lost_probe and isinstance(error, ConnectionFailed):
            error = ConnectionFailed(f"{error.detail}; {MTU_HINT}", code=error.code)
        self.stage = Stage.CLOSED
        self._stop()
        self.error = error
        if self._call_timer:
            self._call_timer.cancel()
        if not self.up.done():
            self.up.set_exception(error)
            self.up.exception()  # mark it retrieved, in case no task awaits it
        for response, _ in self._calls.values():
            if not response.done():
                response.set_exception(
                    ConnectionFailed(
                        f"the link closed before the response arrived: {error.detail}", code=_LOST
                    )
                )
        self._calls.clear()
        self._owner.ended(self, error)


_LOST: Final = "connection_lost"


class _Failure(msgspec.Struct, array_like=True):
    """The error response that ``Connection.fail`` sends."""

    code: str
    detail: str
    location: str
    retry_after_s: Annotated[int, Meta(ge=0)] | None
    members: dict[str, Any]


_failures: Final = msgspec.json.Decoder(_Failure)


def _decode_error(body: bytes) -> SprawlError:
    try:
        failure = _failures.decode(body)
    except ValueError as error:
        return _internal(error)
    code, detail, location, retry_after_s, members = msgspec.structs.astuple(failure)
    if code in REGISTRY:
        return error_for(code, detail, location, retry_after_s=retry_after_s, members=members)
    return InternalError(f"the peer returned the unknown error code {code!r}: {detail}")


def _internal(error: Exception) -> InternalError:
    response = InternalError("the peer returned a malformed error")
    response.__cause__ = error
    return response


def _new_key_material() -> KeyMaterial:
    return KeyMaterial(os.urandom(NONCE_BYTES), os.urandom(PRIVATE_BYTES))
