"""The links of a node: one to each peer, kept up for as long as the peer is wanted.

In: peers to connect to, sockets to listen on. Out: messages, requests and answers by node id.
Invariants: of two connections to one node one is kept, and both sides keep the same; a node id
belongs to one process; what is refused is told to both sides and written once in a while.
Source: docs/design/links.md.
"""

import asyncio
import logging
import os
import random
import socket
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from sprawl.clock import SECOND_NS
from sprawl.cluster.links.channels import Channel
from sprawl.cluster.links.connection import Connection, Stage
from sprawl.cluster.links.handshake import PRIVATE_BYTES, PURPOSE, Draw, refused
from sprawl.cluster.links.hello import NONCE_BYTES, VERSION_MIN, Hello, Identity, Refusal
from sprawl.cluster.links.log_throttle import LogThrottle
from sprawl.errors import (
    Closed,
    ConnectionFailed,
    InternalError,
    LinkBroken,
    LinkRefused,
    NotAvailable,
    SprawlError,
    Timeout,
)
from sprawl.limits import (
    LINK_HANDSHAKE_S,
    LINK_LOOK_S,
    LINK_LOST_RETRY_S_MAX,
    LINK_RETRY_S_MAX,
    LINK_RETRY_S_MIN,
    LINK_STRANGERS_MAX,
    LINK_UNANSWERED_LOOKS_MAX,
    LISTEN_BACKLOG_MAX,
    MEMBERS_COUNT_MAX,
)
from sprawl.model import short_id
from sprawl.security import Certificates, Here, KeyRing

_log: Final = logging.getLogger("sprawl.links")

# For so long a node that says hello, and does not prove that it is there, is left to make the link.
_HELLO_S: Final = 1.0

Address = tuple[str, int]
MessageHandler = Callable[[str, bytes], None]
RequestHandler = Callable[[str, bytes], bytes | Awaitable[bytes]]
Spawn = Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"]


class Links:
    """All links of a node; made on the loop.

    ``spawn`` starts a task by name, as ``node.tasks`` does; ``entropy`` gives random bytes for
    keys. ``is_insecure`` lets nodes of other hosts in although the ring has no secret.
    ``is_removed`` names nodes that are no members any more. ``on_up(identity)`` and
    ``on_down(node_id)`` come in turns for each node; ``on_credit(node_id)`` says that a ``send``
    that was refused may be tried again; ``on_vacant(node_id)`` that a node became one of ``vacant``;
    ``on_rival(node_id, seconds)`` that for so long the node has refused this one, since it has a link
    to another process with the same id; ``on_called(address)`` that a member of another cluster looks for one of its own here;
    ``on_unanswering()`` that ``unanswering`` has changed.
    """

    def __init__(
        self,
        identity: Identity,
        ring: KeyRing,
        *,
        certificates: Certificates | None = None,
        spawn: Spawn,
        rng: random.Random,
        entropy: Callable[[int], bytes] = os.urandom,
        is_insecure: bool = False,
        is_removed: Callable[[str], bool] = lambda _: False,
        on_up: Callable[[Identity], None] = lambda _: None,
        on_down: Callable[[str], None] = lambda _: None,
        on_credit: Callable[[str], None] = lambda _: None,
        on_vacant: Callable[[str], None] = lambda _: None,
        on_rival: Callable[[str, float], None] = lambda *_: None,
        on_called: Callable[[Address], None] = lambda _: None,
        on_unanswering: Callable[[], None] = lambda: None,
    ) -> None:
        self.traffic_bytes = 0
        # There is reason to think that this node is cut off: whoever is silent is given up sooner.
        self.in_doubt = False
        self._identity = identity
        self._certificates: Final = certificates
        self._keys = ring.derive(PURPOSE)
        self._is_open_to_all = ring.is_secret or is_insecure
        self._here: Final = Here()
        self._spawn = spawn
        self._rng = rng
        self._entropy = entropy
        self._is_removed = is_removed
        self._on_up = on_up
        self._on_down = on_down
        self._on_credit = on_credit
        self._on_vacant = on_vacant
        self._on_rival = on_rival
        self._on_called = on_called
        self._on_unanswering = on_unanswering
        self._unanswering: frozenset[str] = frozenset()
        self._loop = asyncio.get_running_loop()
        self._messages: dict[int, MessageHandler] = {}
        self._requests: dict[int, RequestHandler] = {}
        self._servers: list[asyncio.Server] = []
        self._peers: dict[str, _Peer] = {}
        self._links: dict[str, Connection] = {}
        self._strangers: dict[Connection, None] = {}
        # Connections of others that we answered, by node: while there is one we open none.
        self._answered: dict[str, Connection] = {}
        self._throttle = LogThrottle()
        self._looking: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._version_min = VERSION_MIN

    @property
    def node_ids(self) -> tuple[str, ...]:
        """The nodes to which there is a link now."""
        return tuple(self._links)

    def boot(self, node_id: str) -> int | None:
        """The boot counter of the process to which there is a link; None without one."""
        connection = self._links.get(node_id)
        return connection.peer.boot if connection and connection.peer else None

    @property
    def vacant(self) -> frozenset[str]:
        """Wanted nodes whose machine answered that nobody listens at their address: their process is gone."""
        return frozenset(node_id for node_id, peer in self._peers.items() if peer.is_vacant)

    @property
    def refusals(self) -> dict[str, str]:
        """Wanted nodes with which the last try ended in a refusal, and why."""
        peers = (peer for peer in self._peers.values() if peer.node_id not in self._links)
        return {peer.node_id: peer.refusal for peer in peers if peer.refusal}

    @property
    def unanswering(self) -> frozenset[str]:
        """Nodes that have answered none of the last looks, whether their link has lasted through these or not."""
        looks = {node_id: peer.unanswered_looks for node_id, peer in self._peers.items()}
        looks |= {node_id: link.unanswered_looks for node_id, link in self._links.items()}
        return frozenset(name for name, count in looks.items() if count > LINK_UNANSWERED_LOOKS_MAX)

    def on_message(self, channel: Channel, handler: MessageHandler) -> None:
        """``handler(node_id, body)`` gets the messages of a channel, in order."""
        self._messages[channel] = handler

    def on_request(self, channel: Channel, handler: RequestHandler) -> None:
        """``handler(node_id, body)`` answers the requests of a channel.

        With bytes, a future of them, or a coroutine, which costs a task each. What it raises is
        raised at the caller.
        """
        self._requests[channel] = handler

    async def start(self, sockets: Sequence[socket.socket]) -> None:
        """Listens on bound TCP sockets, which belong to the links from then on."""
        known = self._certificates
        for bound in sockets:
            server = await self._loop.create_server(
                partial(Connection, self, is_dialer=False),
                sock=bound,
                backlog=LISTEN_BACKLOG_MAX,
                ssl=known.accepting if known else None,
                ssl_handshake_timeout=LINK_HANDSHAKE_S if known else None,
            )
            self._servers.append(server)
        self._looking = self._spawn("links.look", self._keep_looking())

    async def stop(self) -> None:
        """Ends every link; calls that are open fail with ConnectionFailed."""
        self._is_stopped = True
        for server in self._servers:
            server.close()
        tasks = {peer.task for peer in self._peers.values()} | {self._looking}
        for node_id in tuple(self._peers):
            self.forget(node_id)
        for connection in (*self._links.values(), *self._strangers):
            connection.close(Closed("the node stops"))
        if self._looking:
            self._looking.cancel()
        if running := {task for task in tasks if task}:
            await asyncio.wait(running)

    def look(self) -> None:
        """Asks every peer for a sign of life, and gives up who has given none; ``start`` has that done in equal pauses."""
        for node_id in self._peers.keys() - self._links.keys():
            self._peers[node_id].unanswered_looks += 1
        for connection in (*self._links.values(), *self._strangers):
            connection.look(in_doubt=self.in_doubt)
        if (unanswering := self.unanswering) != self._unanswering:
            self._unanswering = unanswering
            self._on_unanswering()

    def join(self, cluster_id: str) -> None:
        """The node belongs to this cluster now; links to nodes of another one end."""
        who = self._identity
        self._identity = Identity(who.node_id, who.boot, who.address, cluster_id)
        # Also those that were admitted, and are about to be links.
        coming = [connection for connection in self._strangers if not connection.is_ask]
        for connection in (*self._links.values(), *coming):
            if connection.peer and connection.peer.cluster_id != cluster_id:
                connection.close(refused(Refusal.WRONG_CLUSTER))

    def older(self, version: int) -> set[str]:
        """Nodes with a link that do not speak this version."""
        return {node_id for node_id, link in self._links.items() if link.version < version}

    def require(self, version: int) -> None:
        """Nodes that do not speak this version are refused from now on, and links to them end."""
        self._version_min = version
        for connection in (*self._links.values(), *self._strangers):
            if connection.peer and connection.version < version:
                connection.close(refused(Refusal.NO_COMMON_VERSION))

    def use_ring(self, ring: KeyRing) -> None:
        """Later handshakes use these secrets; links that are up stay."""
        self._keys = ring.derive(PURPOSE)

    def connect(self, node_id: str, address: Address) -> None:
        """Keeps a link to the node, at this address from now on, until ``forget``."""
        assert node_id != self._identity.node_id, "a node needs no link to itself"
        if self._is_stopped:
            raise Closed("the links were stopped")
        known = self._peers.get(node_id)
        if known and known.address == address:
            return
        if known and known.task:
            known.task.cancel()
        peer = self._peers[node_id] = _Peer(node_id, address)
        peer.task = self._spawn("links.dial", self._dial(peer))

    def forget(self, node_id: str) -> None:
        """Wants no link to the node any more and ends the one there is."""
        peer = self._peers.pop(node_id, None)
        if peer and peer.task:
            peer.task.cancel()
        if connection := self._links.get(node_id):
            connection.close(Closed("the node is not wanted any more"))

    def send(self, node_id: str, channel: Channel, body: bytes) -> bool:
        """Sends a message; False without a link or credit, and then nothing was sent.

        True promises nothing: the link may end before the message is there.
        """
        connection = self._links.get(node_id)
        return connection is not None and connection.send(channel, body)

    def hurry(self, node_id: str) -> None:
        """Has what was sent leave now: this turn of the loop may go on for long."""
        if connection := self._links.get(node_id):
            connection.hurry()

    def credit(self, node_id: str, channel: Channel) -> int:
        """Bytes that may be sent now, 0 without a link; a last body may overdraw them."""
        connection = self._links.get(node_id)
        return connection.credit(channel) if connection else 0

    def call(
        self, node_id: str, channel: Channel, body: bytes, timeout_s: float
    ) -> "asyncio.Future[bytes]":
        """Asks the node; the future has its answer or the error that it raised.

        Raises at once, and nothing was sent: ConnectionFailed (``connection_failed``) without a
        link, Unavailable (``busy``) without credit, TooLarge. The future fails with ConnectionFailed
        (``connection_lost``) or Timeout when it is unknown what the node did.
        """
        connection = self._links.get(node_id)
        if connection is None:
            raise ConnectionFailed(f"there is no link to node {short_id(node_id)}")
        return connection.call(channel, body, timeout_s)

    async def ask(self, address: Address, body: bytes, timeout_s: float) -> bytes:
        """Asks whoever listens at the address on the channel ``JOIN``, on a connection of its own.

        Raises ConnectionFailed, Timeout, LinkRefused (``members["reason"]``, ``self`` for our own
        address), and what the handler there raised.
        """
        connection: Connection | None = None
        try:
            async with asyncio.timeout(timeout_s):
                connection = await self._open(address, is_ask=True)
                await connection.up
                return await connection.call(Channel.JOIN, body, timeout_s)
        except TimeoutError:
            raise Timeout(f"{_text(address)} gave no answer within {timeout_s:g} s") from None
        finally:
            if connection:
                connection.close(Closed("the question was answered"))

    # --- What connections ask and tell. ---

    def identity(self) -> Identity:
        """Who we are."""
        return self._identity

    def keys(self) -> Sequence[bytes]:
        """Keys of the handshake."""
        return self._keys

    def draw(self) -> Draw:
        """What is random of one handshake."""
        return Draw(self._entropy(NONCE_BYTES), self._entropy(PRIVATE_BYTES))

    def reach(self, connection: Connection) -> None:
        """Bounds strangers, and refuses those of other hosts when there is no secret."""
        if len(self._strangers) >= LINK_STRANGERS_MAX:
            # Who has proved itself may wait until it is taken in.
            unknown = (one for one in self._strangers if one.stage < Stage.PROVED)
            oldest = next(unknown, None) or next(iter(self._strangers))
            oldest.close(ConnectionFailed("too many connections have not said who they are"))
        self._strangers[connection] = None
        now_ns = round(self._loop.time() * SECOND_NS)
        if not self._is_open_to_all and not self._here.has(connection.host, now_ns):
            raise refused(Refusal.NO_SECRET)
        peer = self._peers.get(connection.expected)
        is_coming = connection.expected in self._answered and not (peer and self._is_late(peer))
        if is_coming or connection.expected in self._links:
            raise refused(Refusal.DUPLICATE)
        if peer:
            peer.dial = connection

    def admit(self, connection: Connection, peer: Hello) -> None:
        """Refuses what must not become a link."""
        who, own = peer.identity, self._identity
        if who.node_id == own.node_id:
            if (who.boot, who.address) == (own.boot, own.address):
                raise refused(Refusal.SELF)
            place = f"it is node {short_id(who.node_id)}, as this one is, at {_text(who.address)}; "
            raise refused(Refusal.ID_IN_USE, place)
        if peer.versions[1] < self._version_min:
            raise refused(Refusal.NO_COMMON_VERSION)
        # Whoever only asks may want to be taken in anew, or to know who looks for it.
        if not connection.is_ask and self._is_removed(who.node_id):
            raise refused(Refusal.REMOVED)
        if connection.is_ask:
            return
        if who.cluster_id != own.cluster_id:
            if who.cluster_id and not connection.is_dialer:
                self._on_called(who.address)
            is_known = who.cluster_id and own.cluster_id
            raise refused(Refusal.WRONG_CLUSTER if is_known else Refusal.NO_CLUSTER_YET)
        link = self._links.get(who.node_id)
        if link is None:
            if len(self._links) >= MEMBERS_COUNT_MAX:
                raise refused(Refusal.FULL)
        elif link.peer and (link.peer.address != who.address or link.peer.boot > who.boot):
            # The old process may be gone without a word; then the next try finds the way free.
            link.doubt()
            places = f"it is node {short_id(who.node_id)} at {_text(who.address)}, as is one at {_text(link.peer.address)}; "
            raise refused(Refusal.ID_IN_USE, places)
        if not connection.is_dialer:
            self._prefer(connection, who.node_id)

    def _prefer(self, connection: Connection, node_id: str) -> None:
        """Keeps one of two connections that are being made.

        The node with the lesser id decides: its own once that has said hello, else the other's.
        """
        peer = self._peers.get(node_id)
        dial = peer.dial if peer else None
        if dial and dial.stage < Stage.UP and self._identity.node_id < node_id:
            raise refused(Refusal.DUPLICATE)
        self._answered[node_id] = connection
        if peer and peer.hello_s is None:
            peer.hello_s = self._loop.time()

    def _is_late(self, peer: "_Peer") -> bool:
        """Whether a node says hello and does not prove that it is there: somebody may repeat what it once said."""
        return peer.hello_s is not None and self._loop.time() - peer.hello_s > _HELLO_S

    def proved(self, connection: Connection, peer: Hello) -> None:
        """Gives up our own dial for that of the peer; not before: its hello may be a recorded one."""
        wanted = self._peers.get(peer.identity.node_id)
        if wanted and wanted.dial and not connection.is_ask and wanted.dial.stage < Stage.UP:
            wanted.dial.close(refused(Refusal.DUPLICATE))

    def came_up(self, connection: Connection) -> None:
        """The connection is the link to its node now, instead of an older one."""
        if connection.is_ask:
            return
        assert connection.peer is not None, "a connection that is up knows its peer"
        node_id = connection.peer.node_id
        self._leave(connection)
        if older := self._links.get(node_id):
            older.close(ConnectionFailed("the other node connected anew", code="connection_lost"))
        self._links[node_id] = connection
        if wanted := self._peers.get(node_id):
            wanted.up_s, wanted.is_vacant, wanted.rival_s = self._loop.time(), False, None
            wanted.hello_s, wanted.refusal = None, ""
        _log.info("Link to node %s is up", short_id(node_id), extra={"host": connection.host})
        self._on_up(connection.peer)

    def ended(self, connection: Connection, error: SprawlError) -> None:
        """The connection is over; its node is dialed again when it is wanted."""
        self._leave(connection)
        node_id = connection.peer.node_id if connection.peer else ""
        is_link = self._links.get(node_id) is connection
        if is_link:
            del self._links[node_id]
            _log.info("Link to node %s is down: %s", short_id(node_id), error.detail)
        elif connection.is_ask and error.members.get("reason") == "self":
            # Its own question: a node may be among its seeds.
            pass
        elif not connection.is_dialer and isinstance(error, LinkRefused | LinkBroken):
            self._tell(connection.host, error)
        if is_link:
            if peer := self._peers.get(node_id):
                peer.unanswered_looks = connection.unanswered_looks
                peer.is_down.set()
            self._on_down(node_id)

    def credited(self, connection: Connection) -> None:
        """A refused send may go now."""
        if connection.peer and not connection.is_ask:
            self._on_credit(connection.peer.node_id)

    def message(self, connection: Connection, channel: int, body: bytes) -> None:
        """Gives a message to its handler."""
        handler = self._messages.get(channel)
        if handler is None or connection.is_ask:
            raise LinkBroken(f"nobody here takes messages on channel {channel}")
        assert connection.peer is not None
        handler(connection.peer.node_id, body)

    def request(self, connection: Connection, channel: int, request_id: int, body: bytes) -> None:
        """Gives a request to its handler, and the answer to the peer."""
        handler = self._requests.get(channel)
        if handler is None or (connection.is_ask and channel != Channel.JOIN):
            connection.fail(
                request_id, NotAvailable(f"nobody here answers requests on channel {channel}")
            )
            return
        assert connection.peer is not None
        try:
            answer = handler(connection.peer.node_id, body)
        except Exception as error:  # noqa: BLE001 # told to the caller, and logged when it is a defect
            connection.fail(request_id, _told_error(error))
            return
        if isinstance(answer, bytes):
            connection.reply(request_id, answer)
        elif isinstance(answer, asyncio.Future):
            answer.add_done_callback(partial(_answered, connection, request_id))
        else:
            self._spawn("links.request", _answer(connection, request_id, answer))

    # --- Inside. ---

    def _leave(self, connection: Connection) -> None:
        """The connection is no stranger any more, or none at all."""
        self._strangers.pop(connection, None)
        for node_id in [i for i, answered in self._answered.items() if answered is connection]:
            del self._answered[node_id]

    async def _open(
        self, address: Address, *, expected: str = "", is_ask: bool = False
    ) -> Connection:
        known = self._certificates
        connection = Connection(self, is_dialer=True, expected=expected, is_ask=is_ask)
        try:
            await self._loop.create_connection(
                lambda: connection,
                *address,
                ssl=known.dialing if known else None,
                ssl_handshake_timeout=LINK_HANDSHAKE_S if known else None,
            )
        # The last two: a name or a port that no address can have.
        except (OSError, ValueError, OverflowError) as error:
            raise ConnectionFailed(f"{_text(address)} cannot be reached: {error}") from error
        except BaseException:
            # The loop tells nobody of what it closes when the time of a try is over, though that may have been made.
            connection.close(Closed("the try was given up"))
            raise
        return connection

    async def _dial(self, peer: "_Peer") -> None:
        """Connects whenever there is no link, later each time it fails."""
        pause_s = LINK_RETRY_S_MIN
        while True:
            if peer.node_id not in self._links:
                await self._dial_once(peer)
            is_linked = peer.node_id in self._links
            with suppress(TimeoutError):
                async with asyncio.timeout(None if is_linked else self._pause(pause_s)):
                    await peer.is_down.wait()
            if not peer.is_down.is_set():
                pause_s = min(2 * pause_s, LINK_RETRY_S_MAX)
                continue
            # Whoever made the link that ended: what became of its node is to be known soon.
            peer.is_down.clear()
            has_lasted = self._loop.time() - peer.up_s > pause_s
            pause_s = LINK_RETRY_S_MIN if has_lasted else min(2 * pause_s, LINK_LOST_RETRY_S_MAX)
            await asyncio.sleep(self._pause(pause_s))

    def _pause(self, pause_s: float) -> float:
        return pause_s * self._rng.uniform(0.5, 1)

    async def _dial_once(self, peer: "_Peer") -> None:
        was_vacant = peer.is_vacant
        try:
            async with asyncio.timeout(LINK_HANDSHAKE_S):
                connection = await self._open(peer.address, expected=peer.node_id)
                await connection.up
        except TimeoutError:
            late = ConnectionFailed("no answer to the attempt to connect")
            self._tell(_text(peer.address), late)
            peer.is_vacant, peer.refusal = False, ""
        except SprawlError as error:
            self._tell(_text(peer.address), error)
            peer.refusal = error.detail if isinstance(error, LinkRefused) else ""
            peer.is_vacant = isinstance(error.__cause__, ConnectionRefusedError)
            if peer.is_vacant and not was_vacant:
                self._on_vacant(peer.node_id)
            if error.members.get("reason") == "id_in_use":
                now_s = self._loop.time()
                peer.rival_s = now_s if peer.rival_s is None else peer.rival_s
                self._on_rival(peer.node_id, now_s - peer.rival_s)
        finally:
            if peer.dial and peer.dial.stage is not Stage.UP:
                peer.dial.close(Closed("the dial was given up"))
            peer.dial = None

    async def _keep_looking(self) -> None:
        while True:
            await asyncio.sleep(LINK_LOOK_S)
            self.look()

    def _tell(self, host: str, error: SprawlError) -> None:
        """Writes why there is no link, once in a while."""
        reason = error.members.get("reason", "")
        if self._is_stopped or reason in {"duplicate", "no_cluster_yet"}:
            return
        # Not by the detail: what garbage is told varies with the garbage.
        if self._throttle.should_log(f"{error.code} {reason}", host, self._loop.time()):
            level = logging.WARNING if isinstance(error, LinkRefused | LinkBroken) else logging.INFO
            _log.log(level, "No link with %s: %s", host, error.detail)


class _Peer:
    """A node to which a link is wanted."""

    def __init__(self, node_id: str, address: Address) -> None:
        self.node_id = node_id
        self.address = address
        self.is_down = asyncio.Event()
        self.is_vacant = False
        self.refusal = ""
        self.up_s = 0.0
        # While there is no link: looks since its last answer, with those of the link that has ended.
        self.unanswered_looks = 0
        # Since when it has a link to another process with our id, and none to this one.
        self.rival_s: float | None = None
        # Since when it says hello, without a link since then.
        self.hello_s: float | None = None
        self.dial: Connection | None = None
        self.task: asyncio.Task[None] | None = None


def _text(address: Address) -> str:
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def _answer(connection: Connection, request_id: int, answer: Awaitable[bytes]) -> None:
    try:
        connection.reply(request_id, await answer)
    except Exception as error:  # noqa: BLE001 # told to the caller, and logged when it is a defect
        connection.fail(request_id, _told_error(error))


def _answered(connection: Connection, request_id: int, answer: "asyncio.Future[bytes]") -> None:
    error = Closed("the request was given up") if answer.cancelled() else answer.exception()
    if error is None:
        connection.reply(request_id, answer.result())
    else:
        connection.fail(request_id, _told_error(error))


def _told_error(error: BaseException) -> SprawlError:
    """What the caller is told; a defect is logged here, where its trace is."""
    if isinstance(error, SprawlError):
        return error
    _log.error("a request of another node met a defect", exc_info=error)
    return InternalError("the other node met a defect; its log has the details")
