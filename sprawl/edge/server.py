"""Start and stop a node's HTTP and health ports, and run their periodic tasks.

The health port has its own connection limit and closes last, so that a full or stopping node still
reports its state.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from functools import partial
from socket import socket
from typing import Final, Protocol, cast

from sprawl import background
from sprawl._hot.interfaces import RequestHandler
from sprawl._hot.listener import Listener
from sprawl._hot.protocol import Protocol as HttpProtocol
from sprawl._native import Connection as NativeConnection
from sprawl.broker.local_broker import LocalBroker
from sprawl.broker.topics.subscribers import watch_subscriptions
from sprawl.client.http import Connection
from sprawl.delivery.push.endpoint import Spawn
from sprawl.edge.access.authentication import ConnectionGuard, GuardFactory, OtherHostGuard
from sprawl.edge.access.client_addresses import ClientAddresses
from sprawl.edge.access.cors import CorsConnection
from sprawl.edge.access.health_port import HealthPortGuards
from sprawl.edge.app import build_app, openapi_bytes
from sprawl.edge.dispatcher import Dispatcher, ServeSqs
from sprawl.edge.legacy.metrics import report_metrics
from sprawl.edge.legacy.node import status_of
from sprawl.edge.request.call import Context, ListenerStats
from sprawl.edge.services import Services
from sprawl.edge.transport.exchange import ExchangeRunner
from sprawl.edge.transport.history_watch import HistoryWatches
from sprawl.edge.transport.layer import Layer
from sprawl.edge.transport.loopback import loopback_connector
from sprawl.edge.transport.probe_reserve import ProbeReserve
from sprawl.edge.transport.tls_certificate import ServerCertificate
from sprawl.edge.transport.tls_handshakes import TlsAcceptor
from sprawl.limits import (
    CURSOR_HEARTBEAT_S,
    HEALTH_CONNECTIONS_MAX,
    HEARTBEAT_S,
    LISTEN_BACKLOG_MAX,
)
from sprawl.security.connection_limits import ConnectionCaps
from sprawl.security.principal import Principal
from sprawl.system.clock import until_next_tick
from sprawl.system.idle_timer import IdleTimer

TICK_S: Final = 0.1
"""Interval of the periodic tick, which is the resolution of timeouts and heartbeats."""
_IDLE_TICK_S: Final = 1

_Factory = Callable[[], asyncio.Protocol]

_log: Final = logging.getLogger("sprawl.edge")


class NewListener(Protocol):
    """The constructor of ``Listener``, with the node's clock already bound.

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


class EdgeServer:
    """Serves the HTTP and health ports of one node. It also starts and stops the ``broker``.

    With a ``host_only_reason``, clients on other hosts get it as a 403. With ``allowed_hosts``, the
    ports without TLS check the ``Host`` header.
    """

    def __init__(
        self,
        broker: LocalBroker,
        *,
        spawn: Spawn,
        new_listener: NewListener,
        caps: ConnectionCaps | None = None,
        connected: Callable[[Listener], None] = lambda _: None,
        certificate: ServerCertificate | None = None,
        cors_origins: tuple[str, ...] = (),
        client_addresses: ClientAddresses | None = None,
        host_only_reason: str = "",
        allowed_hosts: tuple[str, ...] = (),
    ) -> None:
        self._broker = broker
        self._node_view = view = broker.view
        self._spawn = spawn
        self._new_listener = new_listener
        self._loop = asyncio.get_running_loop()
        self._connection_limits = caps or ConnectionCaps()
        self._on_listener_ready = connected
        self._certificate = certificate
        self._cors_origins = cors_origins
        self._tls_acceptors: list[TlsAcceptor] = []
        self._client_addresses = client_addresses or ClientAddresses()
        self._host_only_reason = host_only_reason
        self._allowed_hosts = allowed_hosts
        broker.engine.set_allowed_hosts(allowed_hosts)
        self._guard_factory = GuardFactory(
            broker.authenticator, view.node_id, view.now_ns, broker.operations.principal_for_peer
        )
        if (protection := broker.dead_letters.protection) is not None:
            protection.on_protected = self._guard_factory.check_dead_letter_requests
        self._health_connection_limits = ConnectionCaps(
            HEALTH_CONNECTIONS_MAX, HEALTH_CONNECTIONS_MAX, evictable_s=0
        )
        self._probe_reserve = ProbeReserve(lambda: bytes(status_of(view).body), view.now_ns)
        self._histories = HistoryWatches(broker.consumers.waiters, self.connect, spawn)
        self._idle_timer = IdleTimer()
        self._head_lsn = 0
        self._ports: list[_Port] = []
        self._periodic_tasks: list[asyncio.Task[None]] = []

    @property
    def connections_count(self) -> int:
        """Open client connections of all ports."""
        return self._connection_limits.count + self._health_connection_limits.count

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
        main = self._create_port(is_health_port=False)
        main.listener.use_reserve(self._probe_reserve.take)
        main.listener.use_client_address(self._client_addresses.client_address)
        self._trust_proxies(main.listener)
        self._broker.start(main.listener)
        watch_subscriptions(self._broker.delivery, self._histories.note_subscription)
        self._broker.delivery.queues.on_activity = main.listener.note_activity
        self._on_listener_ready(main.listener)
        await main.listen(self._loop, http_sockets, self._client_factory(main.listener))
        if health_sockets:
            health = self._create_port(is_health_port=True)
            await health.listen(self._loop, health_sockets, health.listener.factory)
        self._periodic_tasks = [
            self._spawn("edge.tick", background.repeat("edge.tick", self._tick_and_wait)),
            self._spawn("edge.keep-alive", self._keep_alive()),
            self._spawn(
                "edge.cursors",
                background.every(
                    "edge.cursors", CURSOR_HEARTBEAT_S, self._ports[0].dispatcher.repeat_cursors
                ),
            ),
        ]
        if self._guard_factory.sessions is not None:
            self._periodic_tasks.append(
                self._spawn("edge.sessions", self._guard_factory.sessions.run())
            )
        if self._certificate is not None:
            self._periodic_tasks.append(self._spawn("edge.certificate", self._certificate.watch()))

    async def listen_for_sqs(
        self, sockets: Sequence[socket], new_layer: Callable[[_Factory], Layer], serve: ServeSqs
    ) -> None:
        """Accept the connections of the SQS port as those of the HTTP port, under another layer."""
        main = self._ports[0]
        main.dispatcher.serve_sqs = serve
        factory = self._with_tls(partial(new_layer, main.listener.factory))
        await main.listen(self._loop, sockets, factory)

    def services(self) -> Services:
        """Return the parts that the Kafka listener shares. Call this after ``start``."""
        main = self._ports[0]
        return Services(
            self._broker,
            main.listener,
            self._connection_limits,
            self._guard_factory.sessions,
            self._certificate,
            self._client_addresses.client_address,
            self._client_addresses.is_own_host,
        )

    def _trust_proxies(self, listener: Listener) -> None:
        addresses = self._client_addresses
        if networks := addresses.proxy_networks:
            self._broker.engine.set_trusted_proxies(
                [(str(network.network_address), network.prefixlen) for network in networks]
            )
            listener.use_trusted_proxies(addresses.is_trusted_proxy)
            self._connection_limits.is_trusted_proxy = addresses.is_trusted_proxy

    def _client_factory(self, listener: Listener) -> _Factory:
        """Stack the configured layers under the HTTP protocol: socket, TLS, CORS, HTTP."""
        factory = listener.factory
        if self._cors_origins:
            self._broker.engine.set_cors_origins(self._cors_origins)
            factory = partial(CorsConnection, factory, self._cors_origins)
        return self._with_tls(factory)

    def _with_tls(self, factory: _Factory) -> _Factory:
        if self._certificate is None:
            return factory
        client_address = self._client_addresses.client_address
        acceptor = TlsAcceptor(self._certificate, factory, self._connection_limits, client_address)
        self._tls_acceptors.append(acceptor)
        return acceptor

    async def stop(self, timeout_s: float) -> None:
        """Stop accepting, wait up to ``timeout_s`` for active requests, then close the rest."""
        if not self._ports:
            return
        main, *health = self._ports
        self._broker.drain()
        self._histories.drain()
        main.stop_accepting()
        self._probe_reserve.clear()
        for acceptor in self._tls_acceptors:
            acceptor.abort()
        try:
            async with asyncio.timeout(timeout_s):
                await self._broker.wait_drained()
                await self._connection_limits.wait_until_empty()
        except TimeoutError:
            _log.warning(
                "shutdown timed out; aborting %d connections and pushes to %d endpoints",
                self._connection_limits.count,
                self._broker.consumers.push.gauges()["push_endpoints"],
            )
            main.listener.abort()
        for port in health:
            # Health responses never block, so any remaining client is not reading.
            port.stop_accepting()
            port.listener.abort()
        for timer in self._periodic_tasks:
            timer.cancel()
        self._broker.stop()
        for port in self._ports:
            await port.wait_closed()

    def connect(self, client: tuple[str, int], principal: Principal | None = None) -> Connection:
        """Open a loopback connection to the HTTP port. Call this after ``start``."""
        return loopback_connector(self._ports[0].listener, self._node_view.node_id)(
            client, principal
        )

    def _create_port(self, *, is_health_port: bool) -> _Port:
        context = Context(
            broker=self._broker,
            connect=self.connect,
            openapi=partial(openapi_bytes, self._node_view.version),
            histories=self._histories,
            listener_stats=self.stats,
            is_health_port=is_health_port,
            scheme="http" if self._certificate is None else "https",
            cors_origins=() if is_health_port else self._cors_origins,
        )
        if not is_health_port:
            self._broker.operations.report_metrics = partial(report_metrics, context)
        runner = ExchangeRunner(build_app(context).respond, self._node_view.now_ns)
        dispatcher = Dispatcher(runner, context, spawn=self._spawn, loop=self._loop)
        caps = self._health_connection_limits if is_health_port else self._connection_limits
        listener = self._new_listener(
            self._broker.engine, dispatcher, self._loop, caps=caps, is_hot=not is_health_port
        )
        guards: GuardFactory | HealthPortGuards = self._guard_factory
        if is_health_port and self._certificate is not None:
            guards = HealthPortGuards(
                self._guard_factory, requires_client=self._certificate.requires_client
            )

        # A browser that has verified the certificate cannot have been misled by DNS.
        checks_hosts = bool(self._allowed_hosts) and (is_health_port or self._certificate is None)

        def on_connection(
            protocol: HttpProtocol, native: NativeConnection, transport: asyncio.BaseTransport
        ) -> ConnectionGuard | None:
            if isinstance(layer := cast("object", transport), Layer):
                layer.on_admitted(native)
            reason = self._host_only_reason
            # A forwarded request was checked by the client's node.
            if (reason or checks_hosts) and not protocol.is_forwarded:
                peer = transport.get_extra_info("peername") or ("",)
                is_local = self._client_addresses.is_own_host(peer[0], time.monotonic_ns())
                if reason and not is_local:
                    return OtherHostGuard(self._guard_factory, protocol, native, reason)
                if checks_hosts:
                    native.check_hosts(is_local)
            return guards.new_guard(protocol, native, transport)

        listener.use_guards(on_connection)
        listener.use_consumers(self._broker.delivery.queues, dispatcher.consumers.handle)
        dispatcher.attach(listener)
        port = _Port(listener, dispatcher)
        self._ports.append(port)
        return port

    async def _tick_and_wait(self) -> None:
        if self._broker.delivery.tick():
            # Yield to other tasks.
            await asyncio.sleep(0)
            return
        for port in self._ports:
            port.listener.tick()
        idle = background.current_supervisor().idle
        if self._has_work():
            idle.record_work()
        else:
            idle.record_quiet()
        if idle.is_idle:
            self._ports[0].listener.call_on_activity(self._idle_timer.interrupt)
            if await self._idle_timer.sleep(_IDLE_TICK_S):
                return
            idle.record_work()
        await asyncio.sleep(until_next_tick(TICK_S))

    def _has_work(self) -> bool:
        """Return whether anything but probes and empty pulls has happened, or is about to."""
        before, self._head_lsn = self._head_lsn, self._broker.engine.head_lsn()
        return (
            self._ports[0].listener.take_activity()
            or self._head_lsn != before
            or self._broker.delivery.has_work(_IDLE_TICK_S + TICK_S)
        )

    async def _keep_alive(self) -> None:
        async def send() -> None:
            for port in self._ports:
                await port.dispatcher.keep_alive()

        await background.repeat("edge.keep-alive", send, wait=lambda: asyncio.sleep(HEARTBEAT_S))


class _Port:
    """The listener, dispatcher and sockets of one port."""

    def __init__(self, listener: Listener, dispatcher: Dispatcher) -> None:
        self.listener = listener
        self.dispatcher = dispatcher
        self._servers: list[asyncio.Server] = []

    async def listen(
        self,
        loop: asyncio.AbstractEventLoop,
        sockets: Sequence[socket],
        factory: _Factory,
    ) -> None:
        """Start accepting connections on each socket."""
        create = partial(loop.create_server, factory, backlog=LISTEN_BACKLOG_MAX)
        for bound in sockets:
            self._servers.append(await create(sock=bound))

    def stop_accepting(self) -> None:
        """Close the listening sockets and start draining connections."""
        for server in self._servers:
            server.close()
        self.dispatcher.drain()
        self.listener.drain()

    async def wait_closed(self) -> None:
        """Wait until the listening sockets are closed."""
        for server in self._servers:
            await server.wait_closed()
