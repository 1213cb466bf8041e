"""Maintain one link to each peer, and send messages and requests by node id.

If two nodes dial each other at once, both keep the same connection. Only one process per node id
can be connected. A rejection is reported on both sides, with rate-limited logging.
"""

import asyncio
import logging
import os
import random
import socket
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from weakref import WeakSet

from sprawl import jobs
from sprawl._hot.link import TrafficCounter
from sprawl._native import Dispatcher
from sprawl.cluster.addresses import Address, format_address
from sprawl.cluster.links.connection import MTU_HINT, Connection, Stage
from sprawl.cluster.links.handshake import PRIVATE_BYTES, PURPOSE, KeyMaterial, rejection_error
from sprawl.cluster.links.heartbeats import Heartbeats
from sprawl.cluster.links.hello import NONCE_BYTES, Hello, Identity, Rejection
from sprawl.cluster.links.log_throttle import LogThrottle
from sprawl.cluster.links.optional_tls import OptionalTlsServer
from sprawl.cluster.links.trust import PeerTrust
from sprawl.common.features import BASE_FEATURE_LEVEL, BASE_RELEASE
from sprawl.common.model import short_id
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
    LINK_CLOSED_PORT_RETRY_S,
    LINK_HANDSHAKE_S,
    LINK_HEARTBEAT_S,
    LINK_LOST_RETRY_S_MAX,
    LINK_RETRY_S_MAX,
    LINK_RETRY_S_MIN,
    LINK_STALL_S,
    LINK_UNAUTHENTICATED_MAX,
    LISTEN_BACKLOG_MAX,
    MEMBERS_COUNT_MAX,
)
from sprawl.rpc.channels import Channel
from sprawl.rpc.endpoint import RpcEndpoint
from sprawl.security import KeyRing
from sprawl.system.clock import SECOND_NS, until_next_tick

_log: Final = logging.getLogger("sprawl.links")

# We defer our own dial for this long to a peer that has sent a hello but not authenticated.
_HELLO_S: Final = 1.0
# Shorter than the timeout of the whole dial, which would not show that TCP had connected.
_TLS_DIAL_S: Final = LINK_HANDSHAKE_S - 1
# The shortest interval between MTU probes of the established links.
_MTU_PROBE_INTERVAL_S: Final = 5.0
# A single probe can also be lost to a crash or a partition.
_LOST_PROBES_MIN: Final = 2
# A closed port is dialed about as often in a larger cluster as by this many peers.
_FAST_DIALERS_MAX: Final = 4

MessageHandler = Callable[[str, bytes], None]
RequestHandler = Callable[[str, bytes], bytes | Awaitable[bytes]]
Spawn = Callable[[str, Coroutine[Any, Any, None]], "asyncio.Task[None]"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkEvents:
    """The callbacks through which ``Links`` reports to its owner.

    Attributes:
        on_up: Called when a link opens. It alternates with ``on_down`` for each node.
        on_credit: Called when a ``send`` that lacked credit may be retried.
        on_not_listening: Called when a node is added to ``not_listening``.
        on_id_conflict: Receives a peer that is linked to another process with our node id, and the
            seconds for which it has been rejecting us.
        on_foreign_dial: Receives the address of another cluster's member that dialed this node.
        on_unresponsive: Called when ``unresponsive`` changes.
        on_overdue: Called when ``overdue`` changes.
        on_suspect: Receives a connected peer that has stopped responding to pings.
        on_heartbeat: Called at each heartbeat, with whether this node ran it late.
    """

    on_up: Callable[[Identity], None] = lambda _: None
    on_down: Callable[[str], None] = lambda _: None
    on_credit: Callable[[str], None] = lambda _: None
    on_not_listening: Callable[[str], None] = lambda _: None
    on_id_conflict: Callable[[str, float], None] = lambda *_: None
    on_foreign_dial: Callable[[Address], None] = lambda _: None
    on_unresponsive: Callable[[], None] = lambda: None
    on_overdue: Callable[[], None] = lambda: None
    on_suspect: Callable[[str], None] = lambda _: None
    on_heartbeat: Callable[[bool], None] = lambda _: None


class Links:
    """A node's links to its peers. Create it on the event loop.

    ``is_removed`` returns True for a former member, whose links are rejected.
    ``accepts_old_peer`` returns whether a peer with a lower base level may have a link.
    """

    def __init__(
        self,
        identity: Identity,
        trust: PeerTrust,
        events: LinkEvents,
        *,
        spawn: Spawn,
        rng: random.Random,
        is_removed: Callable[[str], bool] = lambda _: False,
        accepts_old_peer: Callable[[Identity], bool] = lambda _: False,
    ) -> None:
        self.traffic = TrafficCounter()
        self._heartbeats: Final = Heartbeats(identity.node_id)
        self.set_raft_roles: Final = self._heartbeats.set_raft_roles
        self.set_suspected: Final = self._heartbeats.set_suspected
        self.probe: Final = self._heartbeats.probe
        self._identity = identity
        self._certificates: Final = trust.certificates
        self._tls_mode: Final = trust.tls_mode
        self._keys = trust.ring.derive(PURPOSE)
        self._is_open_to_all = trust.ring.is_secret or trust.is_insecure
        self._local_addresses: Final = trust.local_addresses
        self._spawn = spawn
        self._rng = rng
        self._is_removed = is_removed
        self._accepts_old_peer: Final = accepts_old_peer
        self._events: Final = events
        # The values that were last reported through ``events``.
        self._unresponsive: frozenset[str] = frozenset()
        self._overdue: frozenset[str] = frozenset()
        self._loop = asyncio.get_running_loop()
        self._message_handlers: dict[int, MessageHandler] = {}
        self._request_handlers: dict[int, RequestHandler] = {}
        self.rpc: Final = RpcEndpoint(self)
        self._servers: list[asyncio.Server | OptionalTlsServer] = []
        self._peers: dict[str, _Peer] = {}
        self.established_count = 0
        """The number of links that have been established since startup."""
        self._links: dict[str, Connection] = {}
        self._pending_connections: dict[Connection, None] = {}
        # Incoming handshakes in progress, by node. We do not dial a node that has one.
        self._incoming_handshakes: dict[str, Connection] = {}
        # Unlike the pending connections, these include the ones in a TLS handshake.
        self._accepted: Final[WeakSet[Connection]] = WeakSet()
        self._throttle = LogThrottle()
        self._heartbeat_task: asyncio.Task[None] | None = None
        self._reauthentication: asyncio.Task[None] | None = None
        self._next_mtu_probe_s = 0.0
        self._is_stopped = False

    @property
    def node_ids(self) -> tuple[str, ...]:
        """The ids of the connected peers."""
        return tuple(self._links)

    @property
    def traffic_bytes(self) -> int:
        """Total encrypted bytes sent and received on all links."""
        return self.traffic.total_bytes

    def boot(self, node_id: str) -> int | None:
        """Return a connected peer's boot counter, or None if there is no link to it."""
        connection = self._links.get(node_id)
        return connection.peer.boot if connection and connection.peer else None

    @property
    def not_listening(self) -> frozenset[str]:
        """Peers whose host refused the TCP connection, which shows that their process is down."""
        return frozenset(node_id for node_id, peer in self._peers.items() if peer.is_port_closed)

    @property
    def rejections(self) -> dict[str, str]:
        """The error of each disconnected peer whose last handshake was rejected."""
        peers = (peer for peer in self._peers.values() if peer.node_id not in self._links)
        return {peer.node_id: peer.rejection for peer in peers if peer.rejection}

    @property
    def mtu_failures(self) -> tuple[str, ...]:
        """Peers without a link because only small packets pass."""
        peers = self._peers.values()
        return tuple(sorted(peer.node_id for peer in peers if peer.lost_probes >= _LOST_PROBES_MIN))

    @property
    def unresponsive(self) -> frozenset[str]:
        """Peers that missed the last few heartbeats, whether or not their link is still open."""
        return self._heartbeats.unresponsive

    @property
    def overdue(self) -> frozenset[str]:
        """Peers without a link, or with a ping that was not answered within one heartbeat."""
        return self._heartbeats.overdue

    @property
    def has_incoming_handshake(self) -> bool:
        """Whether an accepted connection has yet to identify its peer."""
        return any(connection.stage is Stage.HANDSHAKE for connection in self._accepted)

    def on_message(self, channel: Channel, handler: MessageHandler) -> None:
        """Register ``handler(node_id, body)`` to receive a channel's messages in order."""
        self._message_handlers[channel] = handler

    def on_request(self, channel: Channel, handler: RequestHandler) -> None:
        """Register ``handler(node_id, body)`` to serve a channel's requests.

        It returns bytes, a future, or a coroutine, which costs a task per request. An error that it
        raises is raised in the remote caller.
        """
        self._request_handlers[channel] = handler

    def attach_dispatcher(
        self,
        node_id: str,
        dispatcher: Dispatcher,
        peer_number: int,
        now_ns: Callable[[], int],
        on_dispatched: Callable[[bool, bool], None],
    ) -> None:
        """Let a peer's current link exchange appends, acks and commits directly with ``dispatcher``.

        ``on_dispatched(has_appended, has_events)`` is called after each read that contained any.
        Those that follow another replication message in the same read go to the channel's handler.
        """
        if connection := self._links.get(node_id):
            connection.attach_dispatcher(dispatcher, peer_number, now_ns, on_dispatched)

    async def start(self, sockets: Sequence[socket.socket]) -> None:
        """Take ownership of bound TCP sockets, listen on them, and start sending heartbeats."""
        known = self._certificates
        for bound in sockets:
            if known and self._tls_mode != "require":
                factory = self._new_incoming_connection
                self._servers.append(
                    OptionalTlsServer(bound, factory, known.accepting, self._spawn)
                )
                continue
            server = await self._loop.create_server(
                self._new_incoming_connection,
                sock=bound,
                backlog=LISTEN_BACKLOG_MAX,
                ssl=known.accepting if known else None,
                ssl_handshake_timeout=LINK_HANDSHAKE_S if known else None,
            )
            self._servers.append(server)
        self._heartbeat_task = self._spawn("links.heartbeat", self._run_heartbeats())

    async def stop(self) -> None:
        """Close all links and listeners. Pending calls fail with ConnectionFailed."""
        self._is_stopped = True
        for server in self._servers:
            server.close()
        tasks = {peer.task for peer in self._peers.values()} | {self._heartbeat_task}
        if self._reauthentication:
            self._reauthentication.cancel()
            tasks.add(self._reauthentication)
        for node_id in tuple(self._peers):
            self.forget(node_id)
        for connection in (*self._links.values(), *self._pending_connections):
            connection.close(Closed("the node is stopping"))
        if self._heartbeat_task:
            self._heartbeat_task.cancel()
        if running := {task for task in tasks if task}:
            await asyncio.wait(running)

    def heartbeat(self, *, is_late: bool = False) -> None:
        """Send the pings that are due, and close links that have timed out.

        Runs periodically after ``start``. ``is_late`` means that this node was stalled.
        """
        links = dict(self._links)
        activity = {node_id: link.take_activity() for node_id, link in links.items()}
        actions = self._heartbeats.tick(activity, is_late=is_late)
        for node_id in actions.ping:
            links[node_id].ping()
        for node_id in actions.close:
            links[node_id].time_out()
        for node_id in actions.suspect:
            self._events.on_suspect(node_id)
        lossy = [name for name in self.overdue if name in links and links[name].check_packet_loss()]
        if lossy or actions.suspect:
            self._probe_mtu()
        for connection in tuple(self._pending_connections):
            connection.keep_alive()
        self._check_credentials()
        self._report_overdue()
        self._events.on_heartbeat(is_late)
        if (unresponsive := self.unresponsive) != self._unresponsive:
            self._unresponsive = unresponsive
            self._events.on_unresponsive()

    def join(self, cluster_id: str) -> None:
        """Set this node's cluster id, and close links to nodes of other clusters."""
        own = self._identity
        self._identity = Identity(own.node_id, own.boot, own.address, cluster_id)
        # Include admitted connections that are about to become links.
        coming = [
            connection for connection in self._pending_connections if not connection.is_one_shot
        ]
        for connection in (*self._links.values(), *coming):
            if connection.peer and connection.peer.cluster_id != cluster_id:
                connection.close(rejection_error(Rejection.WRONG_CLUSTER))

    def use_ring(self, ring: KeyRing) -> None:
        """Use new cluster secrets. Peers that used a removed one must authenticate again."""
        self._keys = ring.derive(PURPOSE)

    def connect(self, node_id: str, address: Address) -> None:
        """Keep a link to the node at ``address``, reconnecting as needed until ``forget``."""
        assert node_id != self._identity.node_id, "a node needs no link to itself"
        if self._is_stopped:
            raise Closed("the links were stopped")
        known = self._peers.get(node_id)
        if known and known.address == address:
            return
        if known and known.task:
            known.task.cancel()
        peer = self._peers[node_id] = _Peer(node_id, address)
        if node_id not in self._links:
            self._heartbeats.link_down(node_id)
        peer.task = self._spawn("links.dial", self._dial(peer))

    def forget(self, node_id: str) -> None:
        """Close the link to a node and stop reconnecting."""
        peer = self._peers.pop(node_id, None)
        if peer and peer.task:
            peer.task.cancel()
        if connection := self._links.get(node_id):
            connection.close(Closed("the link is no longer needed"))
        self._heartbeats.forget(node_id)

    def send(self, node_id: str, channel: Channel, body: bytes) -> bool:
        """Queue a one-way message. Return False, sending nothing, without a link or credit.

        True does not guarantee delivery, because the link may close first.
        """
        connection = self._links.get(node_id)
        return connection is not None and connection.send(channel, body)

    def flush(self, node_id: str) -> None:
        """Write a peer's queued frames now instead of at the end of this event loop iteration."""
        if connection := self._links.get(node_id):
            connection.flush()

    def credit(self, node_id: str, channel: Channel) -> int:
        """Return a channel's flow-control credit in bytes, or 0 without a link to the peer.

        While it is positive, one message may exceed it.
        """
        connection = self._links.get(node_id)
        return connection.credit(channel) if connection else 0

    def call(
        self, node_id: str, channel: Channel, body: bytes, timeout_s: float
    ) -> asyncio.Future[bytes]:
        """Send a request and return a future of the peer's response or error.

        If nothing was sent, this raises at once: ConnectionFailed (``connection_failed``) without a
        link, Unavailable (``busy``) without credit, or TooLarge. If the outcome is unknown, the
        future fails with ConnectionFailed (``connection_lost``) or Timeout.
        """
        connection = self._links.get(node_id)
        if connection is None:
            raise ConnectionFailed(f"there is no link to node {short_id(node_id)}")
        return connection.call(channel, body, timeout_s)

    async def call_address(self, address: Address, body: bytes, timeout_s: float) -> bytes:
        """Send a ``JOIN`` request to an address on a one-shot connection; return the response.

        Raises ConnectionFailed, Timeout, the remote handler's error, or LinkRefused, whose
        ``members["reason"]`` is ``self`` if the address is this node's own.
        """
        connection: Connection | None = None
        try:
            async with asyncio.timeout(timeout_s):
                connection = await self._open(address, is_one_shot=True)
                await connection.up
                return await connection.call(Channel.JOIN, body, timeout_s)
        except TimeoutError:
            raise Timeout(
                f"{format_address(*address)} did not respond within {timeout_s:g} s"
            ) from None
        finally:
            if connection:
                connection.close(Closed("the request is complete"))

    # --- Callbacks for connections ---

    def identity(self) -> Identity:
        """Return the local node's identity."""
        return self._identity

    def keys(self) -> Sequence[bytes]:
        """Return the handshake keys. The first is used for dialing."""
        return self._keys

    def key_material(self) -> KeyMaterial:
        """Generate the nonce and private key for one handshake."""
        return KeyMaterial(os.urandom(NONCE_BYTES), os.urandom(PRIVATE_BYTES))

    def register(self, connection: Connection) -> None:
        """Track a new socket, evicting the oldest pending one at the limit.

        Raises LinkRefused for a redundant dial, or for a remote host if there is no cluster secret.
        """
        if len(self._pending_connections) >= LINK_UNAUTHENTICATED_MAX:
            # Spare authenticated connections: they may be waiting for a join to complete.
            unknown = (one for one in self._pending_connections if one.stage < Stage.AUTHENTICATED)
            oldest = next(unknown, None) or next(iter(self._pending_connections))
            oldest.close(ConnectionFailed("too many unauthenticated connections"))
        self._pending_connections[connection] = None
        now_ns = round(self._loop.time() * SECOND_NS)
        if not self._is_open_to_all and not self._local_addresses.has(connection.host, now_ns):
            raise rejection_error(Rejection.NO_SECRET)
        peer = self._peers.get(connection.expected)
        incoming = self._incoming_handshakes.get(connection.expected)
        is_coming = incoming is not None and (
            incoming.stage is Stage.AUTHENTICATED or not (peer and self._is_hello_overdue(peer))
        )
        if is_coming or connection.expected in self._links:
            raise rejection_error(Rejection.DUPLICATE)
        if peer:
            peer.dial = connection

    def admit(self, connection: Connection, peer: Hello) -> None:
        """Check a peer's identity and cluster. Raises LinkRefused to reject it."""
        remote, own = peer.identity, self._identity
        if remote.node_id == own.node_id:
            if (remote.boot, remote.address) == (own.boot, own.address):
                raise rejection_error(Rejection.SELF)
            context = f"it is node {short_id(remote.node_id)}, as this one is, at {format_address(*remote.address)}; "
            raise rejection_error(Rejection.ID_IN_USE, context)
        # A removed node may still send one-shot requests, to rejoin or to identify a caller.
        if not connection.is_one_shot and self._is_removed(remote.node_id):
            raise rejection_error(Rejection.REMOVED)
        if connection.is_one_shot:
            return
        if remote.cluster_id != own.cluster_id:
            if remote.cluster_id and not connection.is_dialer:
                self._events.on_foreign_dial(remote.address)
            is_known = remote.cluster_id and own.cluster_id
            raise rejection_error(Rejection.WRONG_CLUSTER if is_known else Rejection.NO_CLUSTER_YET)
        if peer.base_level < BASE_FEATURE_LEVEL and not self._accepts_old_peer(remote):
            context = (
                f"it runs version {BASE_RELEASE} or earlier, and the cluster is not finalized at "
                f"feature level {BASE_FEATURE_LEVEL}; "
            )
            # Earlier releases know this reason, and log its advice.
            raise rejection_error(Rejection.NO_COMMON_VERSION, context)
        link = self._links.get(remote.node_id)
        if link is None:
            if len(self._links) >= MEMBERS_COUNT_MAX:
                raise rejection_error(Rejection.FULL)
        elif link.peer and (link.peer.address != remote.address or link.peer.boot > remote.boot):
            # If the old process died silently, its link times out and a retry succeeds.
            self._heartbeats.shorten_timeout(remote.node_id)
            context = f"it is node {short_id(remote.node_id)} at {format_address(*remote.address)}, as is one at {format_address(*link.peer.address)}; "
            raise rejection_error(Rejection.ID_IN_USE, context)
        if not connection.is_dialer:
            self._break_tie(connection, remote.node_id)

    def _break_tie(self, connection: Connection, node_id: str) -> None:
        """Choose between an incoming connection and our own simultaneous dial.

        The node with the lower id decides: it keeps its own dial if that has sent a hello.
        """
        peer = self._peers.get(node_id)
        dial = peer.dial if peer else None
        if dial and dial.stage < Stage.UP and self._identity.node_id < node_id:
            raise rejection_error(Rejection.DUPLICATE)
        self._incoming_handshakes[node_id] = connection
        if peer and peer.hello_s is None:
            peer.hello_s = self._loop.time()

    def _is_hello_overdue(self, peer: _Peer) -> bool:
        """Return True if a peer's incoming handshake has stalled, so that it may be a replay."""
        return peer.hello_s is not None and self._loop.time() - peer.hello_s > _HELLO_S

    def proved(self, connection: Connection, peer: Hello) -> None:
        """Abandon our own connection attempt, now that the peer's incoming one is authenticated."""
        wanted = self._peers.get(peer.identity.node_id)
        if wanted and wanted.dial and not connection.is_one_shot and wanted.dial.stage < Stage.UP:
            wanted.dial.close(rejection_error(Rejection.DUPLICATE))

    def on_authenticated(self, connection: Connection) -> None:
        """Make the connection the link to its node, replacing any older one."""
        if connection.is_one_shot:
            return
        assert connection.peer is not None, "a connection that is up knows its peer"
        node_id = connection.peer.node_id
        self.established_count += 1
        self._untrack(connection)
        if older := self._links.get(node_id):
            older.close(ConnectionFailed("the peer reconnected", code="connection_lost"))
        self._links[node_id] = connection
        self._heartbeats.link_up(node_id)
        if wanted := self._peers.get(node_id):
            wanted.up_s, wanted.is_port_closed, wanted.conflict_s = self._loop.time(), False, None
            wanted.hello_s, wanted.rejection, wanted.lost_probes = None, "", 0
        _log.info("Link to node %s is up", short_id(node_id), extra={"host": connection.host})
        self._events.on_up(connection.peer)
        self._report_overdue()

    def ended(self, connection: Connection, error: SprawlError) -> None:
        """Forget a closed connection. If it was a link, report it down and trigger a redial."""
        self._untrack(connection)
        node_id = connection.peer.node_id if connection.peer else ""
        is_link = self._links.get(node_id) is connection
        if is_link:
            del self._links[node_id]
            _log.info("Link to node %s is down: %s", short_id(node_id), error.detail)
        elif connection.has_lost_probe and node_id in self._peers:
            self._record_lost_probe(self._peers[node_id])
        elif connection.is_one_shot and error.members.get("reason") == "self":
            # This is expected: a node may be in its own seed list.
            pass
        elif not connection.is_dialer and isinstance(error, LinkRefused | LinkBroken):
            self._log_failure(connection.host, error)
        if is_link:
            if peer := self._peers.get(node_id):
                self._heartbeats.link_down(node_id)
                peer.is_down.set()
            else:
                self._heartbeats.forget(node_id)
            self._events.on_down(node_id)
            self._report_overdue()

    def credited(self, connection: Connection) -> None:
        """Call ``on_credit``: a send that was blocked by flow control may be retried."""
        if connection.peer and not connection.is_one_shot:
            self._events.on_credit(connection.peer.node_id)

    def message(self, connection: Connection, channel: int, body: bytes) -> None:
        """Pass a message to its channel's handler."""
        handler = self._message_handlers.get(channel)
        if handler is None or connection.is_one_shot:
            raise LinkBroken(f"no handler for messages on channel {channel}")
        assert connection.peer is not None
        handler(connection.peer.node_id, body)

    def request(self, connection: Connection, channel: int, request_id: int, body: bytes) -> None:
        """Pass a request to its channel's handler, and send the result to the peer."""
        handler = self._request_handlers.get(channel)
        if handler is None or (connection.is_one_shot and channel != Channel.JOIN):
            connection.fail(
                request_id, NotAvailable(f"no handler for requests on channel {channel}")
            )
            return
        assert connection.peer is not None
        try:
            response = handler(connection.peer.node_id, body)
        except Exception as error:  # noqa: BLE001 # returned to the caller
            connection.fail(request_id, _remote_error(error))
            return
        if isinstance(response, bytes):
            connection.reply(request_id, response)
        elif isinstance(response, asyncio.Future):
            response.add_done_callback(partial(_respond_from_future, connection, request_id))
        else:
            self._spawn("links.request", _respond(connection, request_id, response))

    # --- Internals ---

    def _new_incoming_connection(self) -> Connection:
        connection = Connection(self, is_dialer=False)
        connection.authorities = self._authorities
        self._accepted.add(connection)
        return connection

    @property
    def _authorities(self) -> frozenset[bytes]:
        return self._certificates.authorities if self._certificates else frozenset()

    def _check_credentials(self) -> None:
        """Start to authenticate a peer again if a credential of its link is no longer valid."""
        if self._is_stopped or (self._reauthentication and not self._reauthentication.done()):
            return
        # OpenSSL uses the system clock, not node time.
        keys, authorities, now_s = self._keys, self._authorities, time.time()
        for link in self._links.values():
            is_expired = link.certificate_end_s < now_s
            if is_expired or link.handshake_key not in keys or not link.authorities <= authorities:
                work = self._reauthenticate(link)
                self._reauthentication = self._spawn("links.reauthenticate", work)
                return

    async def _reauthenticate(self, link: Connection) -> None:
        """Close a link unless its peer passes a new handshake.

        Its session keys do not depend on the old credentials alone, so it need not be interrupted.
        """
        assert link.peer is not None, "a link knows its peer"
        connection: Connection | None = None
        try:
            async with asyncio.timeout(LINK_HANDSHAKE_S):
                connection = await self._open(link.peer.address, is_one_shot=True)
                await connection.up
            if connection.peer != link.peer:
                raise rejection_error(Rejection.WRONG_NODE)
            link.handshake_key, link.authorities = connection.handshake_key, connection.authorities
            link.certificate_end_s = connection.certificate_end_s
        except SprawlError, TimeoutError:
            is_expired = link.certificate_end_s < time.time()
            cause = "its certificate has expired" if is_expired else "its secret or CA was removed"
            link.close(ConnectionFailed(cause, code="connection_lost"))
        finally:
            if connection:
                connection.close(Closed("the handshake is complete"))

    def _probe_mtu(self) -> None:
        """Probe the other links when one stalls, so that a wrong MTU fails them all at once."""
        if self._loop.time() < self._next_mtu_probe_s:
            return
        self._next_mtu_probe_s = self._loop.time() + _MTU_PROBE_INTERVAL_S
        for node_id, link in tuple(self._links.items()):
            if node_id not in self.overdue:
                link.probe_mtu()
                self.probe(node_id)

    def _record_lost_probe(self, peer: _Peer) -> None:
        if peer.node_id not in self._links:
            peer.lost_probes += 1
            if peer.lost_probes == _LOST_PROBES_MIN:
                _log.warning("No link to node %s: %s", short_id(peer.node_id), MTU_HINT)

    def _report_overdue(self) -> None:
        if self.overdue != self._overdue:
            self._overdue = self.overdue
            self._events.on_overdue()

    def _untrack(self, connection: Connection) -> None:
        """Stop tracking a pending connection that has become a link or has closed."""
        self._pending_connections.pop(connection, None)
        for node_id in [
            i for i, incoming in self._incoming_handshakes.items() if incoming is connection
        ]:
            del self._incoming_handshakes[node_id]

    async def _open(
        self, address: Address, *, expected: str = "", is_one_shot: bool = False
    ) -> Connection:
        known = None if self._tls_mode == "allow" else self._certificates
        connection = Connection(self, is_dialer=True, expected=expected, is_one_shot=is_one_shot)
        connection.authorities = self._authorities
        try:
            await self._loop.create_connection(
                lambda: connection,
                *address,
                ssl=known.dialing if known else None,
                ssl_handshake_timeout=_TLS_DIAL_S if known else None,
            )
        # ValueError and OverflowError indicate an invalid host name or port.
        except (OSError, ValueError, OverflowError) as error:
            # The event loop's frame refers to the error, so each failed dial would leave a cycle.
            error.__traceback__ = None
            raise ConnectionFailed(
                f"{format_address(*address)} cannot be reached: {error}"
            ) from error
        except BaseException:
            # On cancellation the event loop may close an established socket without notifying us.
            connection.close(Closed("the connection attempt was cancelled"))
            raise
        return connection

    async def _dial(self, peer: _Peer) -> None:
        """Dial a peer whenever it has no link, with exponential backoff."""
        backoff_s = LINK_RETRY_S_MIN

        async def dial() -> None:
            if peer.node_id not in self._links:
                await self._dial_once(peer)

        async def wait() -> None:
            nonlocal backoff_s
            if peer.is_port_closed:
                scale = max(len(self._peers) / _FAST_DIALERS_MAX, 1)
                backoff_s = min(backoff_s, scale * LINK_CLOSED_PORT_RETRY_S)
            timeout_s = None if peer.node_id in self._links else self._jittered_backoff_s(backoff_s)
            await jobs.wait_for_event(peer.is_down, timeout_s)
            if not peer.is_down.is_set():
                backoff_s = min(2 * backoff_s, LINK_RETRY_S_MAX)
                return
            # Redial soon after losing a link, whichever side opened it, to learn if the peer died.
            peer.is_down.clear()
            has_lasted = self._loop.time() - peer.up_s > backoff_s
            backoff_s = (
                LINK_RETRY_S_MIN if has_lasted else min(2 * backoff_s, LINK_LOST_RETRY_S_MAX)
            )
            await asyncio.sleep(self._jittered_backoff_s(backoff_s))

        await jobs.repeat("links.dial", dial, wait=wait, run_first=True)

    def _jittered_backoff_s(self, backoff_s: float) -> float:
        return backoff_s * self._rng.uniform(0.5, 1)

    async def _dial_once(self, peer: _Peer) -> None:
        was_port_closed = peer.is_port_closed
        try:
            async with asyncio.timeout(LINK_HANDSHAKE_S):
                connection = await self._open(peer.address, expected=peer.node_id)
                await connection.up
        except TimeoutError:
            late = ConnectionFailed("the connection attempt timed out")
            self._log_failure(format_address(*peer.address), late)
            peer.is_port_closed, peer.rejection = False, ""
            if peer.dial is None:
                peer.lost_probes = 0
        except SprawlError as error:
            self._log_failure(format_address(*peer.address), error)
            peer.rejection = error.detail if isinstance(error, LinkRefused) else ""
            peer.is_port_closed = isinstance(error.__cause__, ConnectionRefusedError)
            if isinstance(error.__cause__, ConnectionAbortedError):
                # The TLS handshake timed out. Its certificates fill a packet, like a probe.
                self._record_lost_probe(peer)
            elif peer.is_port_closed:
                peer.lost_probes = 0
            if peer.is_port_closed and not was_port_closed:
                self._events.on_not_listening(peer.node_id)
            if error.members.get("reason") == "id_in_use":
                now_s = self._loop.time()
                peer.conflict_s = now_s if peer.conflict_s is None else peer.conflict_s
                self._events.on_id_conflict(peer.node_id, now_s - peer.conflict_s)
        finally:
            if peer.dial and peer.dial.stage is not Stage.UP:
                peer.dial.close(Closed("the dial was abandoned"))
            peer.dial = None

    async def _run_heartbeats(self) -> None:
        async def heartbeat_when_due() -> None:
            delay_s = until_next_tick(LINK_HEARTBEAT_S)
            due_s = self._loop.time() + delay_s
            await asyncio.sleep(delay_s)
            self.heartbeat(is_late=self._loop.time() - due_s > LINK_STALL_S)

        await jobs.repeat("links.heartbeat", heartbeat_when_due)

    def _log_failure(self, host: str, error: SprawlError) -> None:
        """Log a connection failure, rate-limited per host and cause."""
        reason = error.members.get("reason", "")
        if self._is_stopped or reason in {"duplicate", "no_cluster_yet"}:
            return
        # Do not key on the detail, which varies with malformed input.
        if self._throttle.should_log(f"{error.code} {reason}", host, self._loop.time()):
            level = logging.WARNING if isinstance(error, LinkRefused | LinkBroken) else logging.INFO
            _log.log(level, "No link with %s: %s", host, error.detail)


class _Peer:
    """The dial state of a node that was passed to ``connect``."""

    def __init__(self, node_id: str, address: Address) -> None:
        self.node_id = node_id
        self.address = address
        self.is_down = asyncio.Event()
        self.is_port_closed = False
        self.rejection = ""
        self.lost_probes = 0
        self.up_s = 0.0
        # When it began rejecting us because another process uses our id.
        self.conflict_s: float | None = None
        # When it first sent a hello that has not led to a link.
        self.hello_s: float | None = None
        self.dial: Connection | None = None
        self.task: asyncio.Task[None] | None = None


async def _respond(connection: Connection, request_id: int, response: Awaitable[bytes]) -> None:
    try:
        connection.reply(request_id, await response)
    except Exception as error:  # noqa: BLE001 # returned to the caller
        connection.fail(request_id, _remote_error(error))


def _respond_from_future(
    connection: Connection, request_id: int, response: asyncio.Future[bytes]
) -> None:
    error = Closed("the request was cancelled") if response.cancelled() else response.exception()
    if error is None:
        connection.reply(request_id, response.result())
    else:
        connection.fail(request_id, _remote_error(error))


def _remote_error(error: BaseException) -> SprawlError:
    """Return the error to send to the caller. An unexpected one is logged here and masked."""
    if isinstance(error, SprawlError):
        return error
    _log.error("Unexpected error while handling a peer's request", exc_info=error)
    return InternalError("internal error on the peer; see its log for details")
