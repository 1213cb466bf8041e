"""Start and stop a node's HTTP and health ports, and run their periodic tasks.

The health port has its own connection limit and closes last, so that a full or stopping node still
reports its state.
"""

import asyncio
import logging
import uuid
from collections.abc import Callable, Sequence
from functools import partial
from socket import socket
from typing import Final

from sprawl.broker.cluster_api import ClusterApi
from sprawl.broker.create_remote_topic import create_remote_topic
from sprawl.broker.dead_letters.redrive_manager import Redrives
from sprawl.broker.dead_letters.writer import store_dead_letters
from sprawl.broker.disk_waits import DiskWaits, FindKey
from sprawl.broker.engine import Engine
from sprawl.broker.explain.message_state import inspect_message
from sprawl.broker.groups.lag import GroupLag
from sprawl.broker.messages.key_search import serve_search
from sprawl.broker.storage.tiers import Cloud, Disk
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.cursor_check import rewind_cursor
from sprawl.broker.subscriptions.legacy import Delivery, Subscriptions
from sprawl.broker.subscriptions.pull import Pulls
from sprawl.client.http import Connection
from sprawl.cluster.reads.partitions import Partitions
from sprawl.delivery.groups.offsets import Groups
from sprawl.delivery.push.manager import PushManager
from sprawl.delivery.rpc.messages import CursorEntry, Inspect, MessageState, RejectedLetter
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions as Delivering
from sprawl.edge.access.authentication import Gate
from sprawl.edge.access.cors import CorsConnection, with_preflights
from sprawl.edge.access.health_port import HealthGate
from sprawl.edge.app import build_app, openapi_bytes
from sprawl.edge.dispatcher import Dispatcher
from sprawl.edge.legacy.node import status_of
from sprawl.edge.legacy.subscriptions import log_delivery
from sprawl.edge.request.call import Context, ListenerStats
from sprawl.edge.request.node_view import NodeView
from sprawl.edge.request.peers import Peers, Upgrade
from sprawl.edge.services import Services
from sprawl.edge.transport.asgi import AsgiHost
from sprawl.edge.transport.connection_limits import ConnectionCaps
from sprawl.edge.transport.interfaces import Guard, Listener, NewListener, Spawn
from sprawl.edge.transport.loopback import LOCAL_CLIENT, NO_CLIENT, loopback_connector
from sprawl.edge.transport.probe_reserve import Reserve
from sprawl.edge.transport.tls_certificate import ServerCertificate
from sprawl.edge.transport.tls_handshakes import TlsAcceptor
from sprawl.errors import Timeout, Unavailable
from sprawl.limits import (
    DEAD_LETTERS_AT_ONCE,
    HEALTH_CONNECTIONS_MAX,
    HEARTBEAT_S,
    LISTEN_BACKLOG_MAX,
    SUBSCRIPTION_IN_FLIGHT_MAX,
)
from sprawl.predictor.predictor import Predictor
from sprawl.security import LocalAddresses
from sprawl.security.authenticator import RuleAuthenticator

TICK_S: Final = 0.1
"""Interval of the periodic tick, which is the resolution of timeouts and heartbeats."""

DEAD_LETTER_S: Final = 1.0
"""Interval between scans for pending dead letters."""

# Subscriptions scanned per event loop iteration.
_DEAD_LETTER_SCAN_BATCH: Final = 100

_log: Final = logging.getLogger("sprawl.edge")


class EdgeServer:
    """Serves the HTTP and health ports of one node."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        *,
        spawn: Spawn,
        new_listener: NewListener,
        delivery: Delivering,
        pushing: PushManager,
        groups: Groups,
        new_id: Callable[[], str] = lambda: str(uuid.uuid4()),
        caps: ConnectionCaps | None = None,
        connected: Callable[[Listener], None] = lambda _: None,
        tier: Disk | None = None,
        find_key: FindKey | None = None,
        cloud: Cloud | None = None,
        peers: Peers | None = None,
        partitions: Partitions | None = None,
        upgrade: Upgrade | None = None,
        predictor: Predictor | None = None,
        certificate: ServerCertificate | None = None,
        cors_origins: tuple[str, ...] = (),
        authenticator: RuleAuthenticator | None = None,
    ) -> None:
        self._engine = engine
        self._view = view
        self._spawn = spawn
        self._new_listener = new_listener
        self._loop = asyncio.get_running_loop()
        self._caps = caps or ConnectionCaps()
        self._connected = connected
        self._delivery = delivery
        self._pushing = pushing
        self._groups = groups
        self._tier = tier
        self._cloud = cloud
        self._peers = peers
        self._upgrade = upgrade
        self._predictor = predictor
        self._certificate = certificate
        self._cors_origins = cors_origins
        self._acceptor: TlsAcceptor | None = None
        self._addresses = LocalAddresses()
        self._authenticator = authenticator
        self._gate = Gate(authenticator, view.node_id, view.now_ns)
        self._health_caps = ConnectionCaps(
            HEALTH_CONNECTIONS_MAX, HEALTH_CONNECTIONS_MAX, evictable_s=0
        )
        self._reserve = Reserve(lambda: bytes(status_of(view).body), view.now_ns)
        self._ports: list[_Port] = []
        self._timers: list[asyncio.Task[None]] = []
        self._disk = DiskWaits(find_key)
        self._partitions = partitions
        if partitions is not None:
            partitions.search_local = partial(serve_search, engine, self._disk)
        self._pulls = Pulls(delivery, self._disk, engine.mark)
        self._acks = Acks(delivery, self._disk, engine.mark)
        self._api = ClusterApi(partial(self._connect, NO_CLIENT if authenticator else LOCAL_CLIENT))
        self._group_lag = GroupLag(engine, groups, partitions)
        self._redrives = Redrives(delivery, engine, self._disk, self._api, spawn)
        self._subscriptions = Subscriptions(
            engine, now_ns=view.now_ns, new_id=new_id, on_delivery=self._on_delivery
        )

    @property
    def connections_count(self) -> int:
        """Open client connections of all ports."""
        return self._caps.count + self._health_caps.count

    def stats(self) -> ListenerStats:
        """Return the latency histograms and connection count, summed over all ports."""
        stages: dict[str, tuple[list[int], int]] = {}
        for port in self._ports:
            for name, (counts, total) in port.listener.histograms().items():
                previous, so_far = stages.get(name, ([0] * len(counts), 0))
                summed = [a + b for a, b in zip(previous, counts, strict=True)]
                stages[name] = (summed, so_far + total)
        return ListenerStats(stages, self.connections_count)

    async def start(
        self, http_sockets: Sequence[socket], health_sockets: Sequence[socket] = ()
    ) -> None:
        """Start serving on sockets that are already bound."""
        main = self._port(is_health_port=False)
        main.listener.use_reserve(self._reserve.take)
        main.listener.use_client_address(self._addresses.client_address)
        self._subscriptions.attach(main.listener)
        self._disk.attach(main.listener)
        self._delivery.table.attach(main.listener)
        self._delivery.edge = self
        self._pushing.start()
        self._redrives.start()
        self._connected(main.listener)
        await main.listen(self._loop, http_sockets, self._client_factory(main.listener))
        if health_sockets:
            health = self._port(is_health_port=True)
            await health.listen(self._loop, health_sockets, health.listener.factory)
        self._timers = [
            self._spawn("edge.tick", self._tick()),
            self._spawn("edge.keep-alive", self._keep_alive()),
            self._spawn("edge.group-lag", self._group_lag.run()),
            self._spawn("edge.dead-letters", self._scan_dead_letters()),
        ]
        if self._gate.sessions is not None:
            self._timers.append(self._spawn("edge.sessions", self._gate.sessions.run()))
        if self._certificate is not None:
            self._timers.append(self._spawn("edge.certificate", self._certificate.watch()))

    def services(self) -> Services:
        """Return the parts that the Kafka listener shares. Call this after ``start``."""
        main = self._ports[0]
        return Services(
            main.context,
            main.listener,
            self._caps,
            self._gate.sessions,
            self._certificate,
            self._addresses.client_address,
        )

    def _client_factory(self, listener: Listener) -> Callable[[], asyncio.Protocol]:
        """Stack the configured layers under the HTTP protocol: socket, TLS, CORS, HTTP."""
        factory = listener.factory
        if self._cors_origins:
            self._engine.set_cors_origins(self._cors_origins)
            factory = partial(CorsConnection, factory, self._cors_origins)
        if self._certificate is not None:
            factory = self._acceptor = TlsAcceptor(
                self._certificate, factory, self._caps, self._addresses.client_address
            )
        return factory

    async def stop(self, timeout_s: float) -> None:
        """Stop accepting, wait up to ``timeout_s`` for active requests, then close the rest."""
        if not self._ports:
            return
        main, *health = self._ports
        self._delivery.table.drain()
        self._redrives.stop()
        main.stop_accepting()
        self._reserve.clear()
        if self._acceptor is not None:
            self._acceptor.abort()
        try:
            async with asyncio.timeout(timeout_s):
                await self._pushing.drain()
                # Push deliveries write their acks without waiting for a sync, so wait here.
                await self._disk.synced(self._engine.mark(), is_patient=True)
                await self._caps.until_empty()
        except TimeoutError:
            _log.warning(
                "shutdown timed out; aborting %d connections and pushes to %d endpoints",
                self._caps.count,
                self._pushing.gauges()["push_endpoints"],
            )
            main.listener.abort()
        for port in health:
            # Health responses never block, so any remaining client is not reading.
            port.stop_accepting()
            port.listener.abort()
        for timer in self._timers:
            timer.cancel()
        self._delivery.writer.save_leases(tuple(self._delivery.table.loaded))
        for port in self._ports:
            await port.wait_closed()

    async def settled(self) -> None:
        """Wait until all writes so far are durable. Raises Timeout."""
        await self._disk.synced(self._engine.mark())

    async def flush_dead_letters(self, live: LiveSubscription) -> list[RejectedLetter]:
        """Publish the subscription's pending dead letters on this node to its dead-letter topic.

        Returns the rejected ones. Raises Unavailable or Timeout.
        """
        return await self._store_dead_letters(
            live, live.native.partitions_count * SUBSCRIPTION_IN_FLIGHT_MAX
        )

    async def inspect_message(self, live: LiveSubscription, request: Inspect) -> MessageState:
        """Return the delivery state of a message in a local partition. Raises Unavailable."""
        return await inspect_message(self._engine, self._disk, live, request)

    async def rewind_cursor(self, entries: Sequence[CursorEntry]) -> list[CursorEntry]:
        """Return the diverged entries of local partitions, rewound. Raises Unavailable."""
        return await rewind_cursor(self._engine, self._disk, entries, self._view.now_ns())

    def _port(self, *, is_health_port: bool) -> "_Port":
        context = Context(
            engine=self._engine,
            view=self._view,
            subscriptions=self._subscriptions,
            delivery=self._delivery,
            pushing=self._pushing,
            groups=self._groups,
            group_lag=self._group_lag,
            disk=self._disk,
            pulls=self._pulls,
            acks=self._acks,
            api=self._api,
            redrives=self._redrives,
            openapi=partial(openapi_bytes, self._view.version),
            listener_stats=self.stats,
            is_health_port=is_health_port,
            scheme="http" if self._certificate is None else "https",
            cors_origins=() if is_health_port else self._cors_origins,
            tier=self._tier,
            cloud=self._cloud,
            peers=self._peers,
            partitions=self._partitions,
            upgrade=self._upgrade,
            connect=self._connect,
            connect_as=self._connect,
            predictor=self._predictor,
            authenticator=self._authenticator,
            make_topic=self._make_topic,
        )
        number = self._view.health_port if is_health_port else self._view.http_port
        asgi = AsgiHost(
            with_preflights(build_app(context), context.cors_origins),
            spawn=self._spawn,
            now_ns=self._view.now_ns,
            host=self._view.address,
            port=number or 0,
        )
        host = Dispatcher(
            asgi,
            self._engine,
            self._delivery,
            self._pulls,
            self._acks,
            spawn=self._spawn,
            node_id=self._view.node_id,
            now_ns=self._view.now_ns,
            loop=self._loop,
            cors_origins=context.cors_origins,
            is_health_port=is_health_port,
        )
        caps = self._health_caps if is_health_port else self._caps
        listener = self._new_listener(
            self._engine, host, self._loop, caps=caps, is_hot=not is_health_port
        )
        gate: Gate | HealthGate = self._gate
        if is_health_port and self._certificate is not None:
            gate = HealthGate(self._gate, requires_client=self._certificate.requires_client)
        listener.use_guards(gate.new_guard)
        host.attach(listener, loopback_connector(listener, self._view.node_id))
        port = _Port(listener, host, context)
        self._ports.append(port)
        return port

    async def _tick(self) -> None:
        while True:
            if self._delivery.tick():
                # Yield to other tasks.
                await asyncio.sleep(0)
                continue
            for port in self._ports:
                port.listener.tick()
            await asyncio.sleep(TICK_S)

    async def _keep_alive(self) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            for port in self._ports:
                port.host.keep_alive()

    async def _scan_dead_letters(self) -> None:
        while True:
            await asyncio.sleep(DEAD_LETTER_S)
            for number, live in enumerate(tuple(self._delivery.scheduler.active), 1):
                if number % _DEAD_LETTER_SCAN_BATCH == 0:
                    # Yield to other tasks.
                    await asyncio.sleep(0)
                if not live.native.dead(1):
                    continue
                try:
                    await self._store_dead_letters(live, DEAD_LETTERS_AT_ONCE)
                except (Timeout, Unavailable) as error:
                    # They stay pending until the next scan.
                    _log.warning(
                        "will retry storing dead letters of %s: %s", live.name, error.detail
                    )

    async def _store_dead_letters(
        self, live: LiveSubscription, count_max: int
    ) -> list[RejectedLetter]:
        """Store up to ``count_max`` of the subscription's pending dead letters, in batches."""
        dead, rejected = live.native.dead(count_max), []
        for first in range(0, len(dead), DEAD_LETTERS_AT_ONCE):
            batch, now_ns = dead[first : first + DEAD_LETTERS_AT_ONCE], self._view.now_ns()
            rejected += await store_dead_letters(
                self._engine, self._disk, live, batch, now_ns, self._connect
            )
            # Yield to other tasks.
            await asyncio.sleep(0)
        return rejected

    async def _make_topic(self, name: str) -> None:
        await create_remote_topic(self._engine, self._connect(), name)

    def _connect(
        self, client: tuple[str, int] = NO_CLIENT, guard: Guard | None = None
    ) -> Connection:
        return loopback_connector(self._ports[0].listener, self._view.node_id)(client, guard)

    def _on_delivery(self, delivery: Delivery) -> None:
        # The subscription may have moved to another node and been deleted there.
        if delivery.subscription_id in self._delivery:
            log_delivery(delivery, self._view.log_payloads)


class _Port:
    """The listener, dispatcher and sockets of one port."""

    def __init__(self, listener: Listener, host: Dispatcher, context: Context) -> None:
        self.context = context
        self.listener = listener
        self.host = host
        self._servers: list[asyncio.Server] = []

    async def listen(
        self,
        loop: asyncio.AbstractEventLoop,
        sockets: Sequence[socket],
        factory: Callable[[], asyncio.Protocol],
    ) -> None:
        """Start accepting connections on each socket."""
        create = partial(loop.create_server, factory, backlog=LISTEN_BACKLOG_MAX)
        for bound in sockets:
            self._servers.append(await create(sock=bound))

    def stop_accepting(self) -> None:
        """Close the listening sockets and start draining connections."""
        for server in self._servers:
            server.close()
        self.host.drain()
        self.listener.drain()

    async def wait_closed(self) -> None:
        """Wait until the listening sockets are closed."""
        for server in self._servers:
            await server.wait_closed()
