"""One socket between two nodes: its handshake, then its link.

In: events of the transport, calls of ``Links``. Out: writes, and what the peer sent, to the owner.
Invariants: what is sent in one tick of the loop leaves as one record; until a stranger has proved
who it is, it costs a few kilobytes and a few seconds; each call ends, with an answer, an error or at
its deadline; after an error nothing of the peer is looked at.
"""

import asyncio
import socket
import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, Any, Final, Protocol, cast

import msgspec
import orjson
from msgspec import Meta

from sprawl.cluster.links.channels import Channel
from sprawl.cluster.links.frames import Kind
from sprawl.cluster.links.handshake import (
    Acceptor,
    Dialer,
    Draw,
    Keys,
    refused,
    take_greeting,
    told,
)
from sprawl.cluster.links.hello import Greeting, Hello, Identity, Refusal, refusal
from sprawl.cluster.links.link import Link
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
    LINK_REQUESTS_MAX,
    LINK_UNSENT_BYTES_MAX,
    LINK_WRITE_BYTES_MAX,
)

_FAREWELL_S: Final = 1.0
"""How long a peer that was refused has to read why."""


# Why a peer may end a connection without a word.
_NEEDS_TLS: Final = "if it has a SPRAWL_CLUSTER_TLS_DIR, this node needs one, too"
_NOT_BELIEVED: Final = "its ca.crt may lack the authority of this node's certificate, or that has expired, or is not for clients"
_RESET_AT_CLOSE: Final = struct.pack("ii", 1, 0)


class Stage(IntEnum):
    """How far a connection is."""

    GREETING = 0
    PROVED = 1
    """The peer is known; it has not sent a record yet."""
    UP = 2
    OVER = 3


class Owner(Protocol):
    """What a connection asks and tells."""

    traffic_bytes: int
    """Bytes that all links took and gave, as they were on the line."""

    def identity(self) -> Identity:
        """Who we are."""

    def keys(self) -> Sequence[bytes]:
        """Keys of the handshake, the sealing one first."""

    def draw(self) -> Draw:
        """What is random of one handshake."""

    def reach(self, connection: "Connection") -> None:
        """Raises LinkRefused for a peer whose address alone keeps it out."""

    def admit(self, connection: "Connection", peer: Hello) -> None:
        """Raises LinkRefused for a peer that is not let in."""

    def proved(self, connection: "Connection", peer: Hello) -> None:
        """A peer that dialed us is what it said."""

    def came_up(self, connection: "Connection") -> None:
        """Both sides are known to each other."""

    def message(self, connection: "Connection", channel: int, body: bytes) -> None:
        """The peer sent a message."""

    def request(self, connection: "Connection", channel: int, request_id: int, body: bytes) -> None:
        """The peer wants an answer."""

    def credited(self, connection: "Connection") -> None:
        """A refused send may go now."""

    def ended(self, connection: "Connection", error: SprawlError) -> None:
        """The connection is over."""


class Connection(asyncio.Protocol):
    """One side of a connection; ``expected`` is the node that was dialed, empty for any.

    Calls raise ConnectionFailed unless the connection is up.
    """

    def __init__(
        self, owner: Owner, *, is_dialer: bool, expected: str = "", is_ask: bool = False
    ) -> None:
        self.is_dialer: Final = is_dialer
        self.is_ask = is_ask
        self.expected: Final = expected
        self.stage = Stage.GREETING
        self.peer: Identity | None = None
        # The newest version that the peer speaks.
        self.version = 0
        self.host = ""
        self.error: SprawlError | None = None
        self.up: Final[asyncio.Future[None]] = asyncio.get_running_loop().create_future()
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._dialer: Dialer | None = None
        self._acceptor: Acceptor | None = None
        self._link: Link | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_flushing = False
        self._is_refused = False
        self._calls: dict[int, tuple[asyncio.Future[bytes], float]] = {}
        self._deadline: asyncio.TimerHandle | None = None

    # --- Events of the transport. ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begins the handshake."""
        # uvloop's transports have the methods, not the base class.
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=LINK_WRITE_BYTES_MAX)
        self._timer = self._loop.call_later(LINK_HANDSHAKE_S, self._is_late)
        # What the kernel holds cannot be overtaken by what is urgent.
        transport.get_extra_info("socket").setsockopt(
            socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, KERNEL_UNSENT_BYTES_MAX
        )
        name = transport.get_extra_info("peername")
        self.host = str(name[0]) if name else ""
        if name and name == transport.get_extra_info("sockname"):
            self._give_back(transport)
            return
        try:
            self._owner.reach(self)
            if self.is_dialer:
                self._dialer = Dialer(
                    self._owner.identity(),
                    self._owner.keys(),
                    self._owner.draw(),
                    is_ask=self.is_ask,
                )
                self._transport.write(self._dialer.dial())
        except LinkRefused as error:
            self._refuse(error)

    def data_received(self, data: bytes) -> None:
        """Goes on with the handshake, or hands on what the peer sent."""
        if self.stage is Stage.OVER:
            return
        try:
            if self._link is None:
                self._received += data
                self._greet()
                if self._link is None:
                    return
                data = bytes(self._received)
                self._received.clear()
                if not data:
                    return
            self._owner.traffic_bytes += len(data)
            self._take_in(self._link, data)
        except LinkRefused as error:
            self._refuse(error)
        except LinkBroken as error:
            self.close(error)

    def connection_lost(self, exc: Exception | None) -> None:
        """Ends what waits for the peer."""
        why = f"the connection ended: {exc or 'by the peer'}"
        if exc is None and self._dialer is not None:
            is_tls = self._transport and self._transport.get_extra_info("ssl_object")
            why += f", which said nothing: {_NOT_BELIEVED if is_tls else _NEEDS_TLS}"
        self._end(ConnectionFailed(why, code=_LOST))
        if self._timer:
            self._timer.cancel()
        self._transport = None

    def resume_writing(self) -> None:
        """The socket took what was too much."""
        self._flush()

    # --- What the host wants. ---

    def send(self, channel: int, body: bytes) -> bool:
        """Sends a message; False without credit."""
        link = self._up()
        if not link.send(channel, body):
            self._is_refused = True
            return False
        if not self._is_flushing:
            self._flush_soon()
        return True

    def hurry(self) -> None:
        """Writes what was sent, instead of at the end of this turn of the loop."""
        if self._link is not None and self._transport is not None:
            self._write(self._link, self._transport)

    def call(self, channel: int, body: bytes, timeout_s: float) -> asyncio.Future[bytes]:
        """Sends a request; the future ends with its answer, its error, or at the deadline."""
        link = self._up()
        request_id = link.request(channel, body)
        if not request_id:
            self._is_refused = True
            raise Unavailable(
                f"the other node has not dealt with what it was sent on the channel "
                f"{Channel(channel).name.lower()}, or with link_requests_max {LINK_REQUESTS_MAX}",
                code="busy",
            )
        answer: asyncio.Future[bytes] = self._loop.create_future()
        deadline = self._loop.time() + timeout_s
        self._calls[request_id] = answer, deadline
        if self._deadline is None or deadline < self._deadline.when():
            self._arm(deadline)
        if not self._is_flushing:
            self._flush_soon()
        return answer

    def credit(self, channel: int) -> int:
        """Bytes that may be sent on the channel now."""
        return self._link.credit(channel) if self._link else 0

    def reply(self, request_id: int, body: bytes) -> None:
        """Answers a request; nothing when the connection is over."""
        if self.stage is not Stage.UP or self._link is None:
            return
        try:
            self._link.reply(request_id, body)
        except TooLarge as error:
            self.fail(request_id, error)
        if not self._is_flushing:
            self._flush_soon()

    def fail(self, request_id: int, error: SprawlError) -> None:
        """Answers a request with an error, which is raised at the caller."""
        if self.stage is not Stage.UP or self._link is None:
            return
        told = (error.code, error.detail, error.location, error.retry_after_s, dict(error.members))
        self._link.reply(request_id, orjson.dumps(told, default=str), Kind.FAILURE)
        if not self._is_flushing:
            self._flush_soon()

    @property
    def unanswered_looks(self) -> int:
        """Looks since the peer has answered one."""
        return 0 if self._link is None else self._link.unanswered_looks

    def look(self, *, in_doubt: bool) -> None:
        """Asks the peer for a sign of life, and gives it up when there is none, ``in_doubt`` sooner."""
        if self._link is None or self.stage is Stage.OVER:
            return
        if self._link.look(in_doubt=in_doubt):
            self._flush()
        else:
            self.close(ConnectionFailed("the other node gives no sign of life", code=_LOST))

    def doubt(self) -> None:
        """There is reason to think that the peer is gone."""
        if self._link is not None and self.stage is not Stage.OVER:
            self._link.doubt()
            self._flush()

    def close(self, error: SprawlError) -> None:
        """Ends the connection at once."""
        if self._transport:
            self._transport.abort()
        self._end(error)

    # --- Inside. ---

    def _give_back(self, transport: asyncio.BaseTransport) -> None:
        """Ends a connection of a port to itself: nobody listens there, and the kernel drew it for our side.

        It ends by a reset, since the port would be taken for a minute otherwise, and its node could not start.
        """
        transport.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE
        )
        error = ConnectionFailed("nobody listens there")
        error.__cause__ = ConnectionRefusedError()
        self.close(error)

    def _up(self) -> Link:
        if self._link is None or self.stage is not Stage.UP:
            raise ConnectionFailed("there is no link to the node")
        return self._link

    def _greet(self) -> None:
        """Goes through the messages of the handshake that are there."""
        assert self._transport is not None
        while self._link is None:
            message = take_greeting(self._received)
            if message is None:
                return
            kind, body = message
            if kind is Greeting.REFUSAL:
                self.close(told(body))
                return
            if kind is Greeting.DIAL and not self.is_dialer and self._acceptor is None:
                self._acceptor = Acceptor(self._owner.keys(), body)
                self.is_ask = self._acceptor.peer.is_ask
                self._owner.admit(self, self._acceptor.peer)
                answer = self._acceptor.accept(self._owner.identity(), self._owner.draw())
                self._transport.write(answer)
            elif kind is Greeting.PROOF and self._acceptor is not None:
                keys = self._acceptor.proved(body)
                self._owner.proved(self, self._acceptor.peer)
                self._prove(self._acceptor.peer, keys)
            elif kind is Greeting.ACCEPT and self._dialer is not None:
                peer, keys, proof = self._dialer.accepted(body)
                if self.expected and peer.identity.node_id != self.expected:
                    raise refused(Refusal.WRONG_NODE)
                self._owner.admit(self, peer)
                self._transport.write(proof)
                self._prove(peer, keys)
            else:
                raise LinkBroken(f"a message {kind.name} of the handshake out of turn")

    def _prove(self, peer: Hello, keys: Keys) -> None:
        self.peer, self.version = peer.identity, peer.versions[1]
        self.stage = Stage.PROVED
        self._link = Link(keys, peer.channel_max)
        self._dialer = self._acceptor = None
        self._flush()

    def _take_in(self, link: Link, data: bytes) -> None:
        frames = link.receive(data)
        if self.stage is Stage.PROVED:
            self.stage = Stage.UP
            if self._timer:
                self._timer.cancel()
            self._owner.came_up(self)
            if not self.up.done():
                self.up.set_result(None)
        calls, owner = self._calls, self._owner
        for kind, channel, frame_id, body in frames:
            if self.stage is Stage.OVER:
                return
            if kind == Kind.REQUEST:
                owner.request(self, channel, frame_id, body)
            elif kind == Kind.MESSAGE:
                owner.message(self, channel, body)
            else:
                # Nobody waits any more where a deadline has passed.
                answer = calls.pop(frame_id, None)
                if answer is not None and not answer[0].done():
                    if kind == Kind.REPLY:
                        answer[0].set_result(body)
                    else:
                        answer[0].set_exception(_error_of(body))
        if self._is_refused and link.is_credited:
            self._is_refused = False
            owner.credited(self)
        link.is_credited = False
        if link.unsent_bytes and not self._is_flushing:
            self._flush_soon()

    def _flush_soon(self) -> None:
        self._is_flushing = True
        self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Writes what was sent in this tick, as far as the socket takes it."""
        self._is_flushing = False
        link, transport = self._link, self._transport
        if link is None or transport is None or self.stage is Stage.OVER:
            return
        self._write(link, transport)
        if link.unsent_bytes + transport.get_write_buffer_size() > LINK_UNSENT_BYTES_MAX:
            self.close(ConnectionFailed("the other node does not read", code=_LOST))

    def _write(self, link: Link, transport: asyncio.Transport) -> None:
        waiting = transport.get_write_buffer_size
        while record := link.take(is_room=waiting() <= LINK_WRITE_BYTES_MAX):
            self._owner.traffic_bytes += len(record)
            transport.write(record)

    def _arm(self, deadline: float) -> None:
        if self._deadline:
            self._deadline.cancel()
        self._deadline = self._loop.call_at(deadline, self._expire)

    def _expire(self) -> None:
        """Ends the calls whose time is over, and waits for the next."""
        self._deadline = None
        now = self._loop.time()
        for request_id in [i for i, (_, deadline) in self._calls.items() if deadline <= now]:
            answer, _ = self._calls.pop(request_id)
            if not answer.done():
                answer.set_exception(Timeout("the other node gave no answer in time"))
        if self._calls:
            self._arm(min(deadline for _, deadline in self._calls.values()))

    def _is_late(self) -> None:
        if self.stage is not Stage.UP:
            self.close(
                ConnectionFailed(f"no handshake within link_handshake_s {LINK_HANDSHAKE_S:g}")
            )

    def _refuse(self, error: LinkRefused) -> None:
        """Tells the peer why, unless it was the peer that told us, and lets it read that."""
        transport = self._transport
        if transport and not transport.is_closing():
            transport.write(refusal(Refusal[str(error.members["reason"]).upper()]))
            if transport.can_write_eof():
                transport.write_eof()
            if self._timer:
                self._timer.cancel()
            self._timer = self._loop.call_later(_FAREWELL_S, transport.abort)
        self._end(error)

    def _end(self, error: SprawlError) -> None:
        if self.stage is Stage.OVER:
            return
        self.stage = Stage.OVER
        self.error = error
        if self._deadline:
            self._deadline.cancel()
        if not self.up.done():
            self.up.set_exception(error)
            self.up.exception()  # whoever waits for it is told; others need not ask
        for answer, _ in self._calls.values():
            if not answer.done():
                answer.set_exception(
                    ConnectionFailed(
                        f"the link ended before the answer: {error.detail}", code=_LOST
                    )
                )
        self._calls.clear()
        self._owner.ended(self, error)


_LOST: Final = "connection_lost"


# Code, detail, location, seconds after which to ask again, further members: as `Connection.fail` has them.
_failures: Final = msgspec.json.Decoder(
    tuple[str, str, str, Annotated[int, Meta(ge=0)] | None, dict[str, Any]]
)


def _error_of(body: bytes) -> SprawlError:
    try:
        code, detail, location, retry_after_s, members = _failures.decode(body)
    except ValueError as error:
        return _internal(error)
    if code in REGISTRY:
        return error_for(code, detail, location, retry_after_s=retry_after_s, members=members)
    return InternalError(f"the other node answered with the unknown error {code!r}")


def _internal(error: Exception) -> InternalError:
    answer = InternalError("the other node answered with an error that cannot be read")
    answer.__cause__ = error
    return answer
