"""The edge of a node: its ports, what answers on them, and how they stop.

In: an engine, a view of the node, sockets that are bound already. Out: a node that answers.
Invariants: client connections are capped; those of the health port apart, so that a full or stopping
node still says how it is; stopping first stops accepting clients, then lets open answers end within
the time it is given, then closes what is left, and the health port last.
"""

import asyncio
import logging
import uuid
from collections.abc import Callable, Sequence
from functools import partial
from socket import socket
from typing import Final

from sprawl.broker.acks import Acks
from sprawl.broker.create_remote_topic import create_remote_topic
from sprawl.broker.dead_letter import store_dead_letters
from sprawl.broker.disk_waits import DiskWaits, FindKey
from sprawl.broker.engine import Engine
from sprawl.broker.legacy_subscriptions import Delivery, Subscriptions
from sprawl.broker.pull import Pulls
from sprawl.broker.tiers import Cloud, Disk
from sprawl.client.http import Connection
from sprawl.delivery.groups import Groups
from sprawl.delivery.live import Live
from sprawl.delivery.push.pushing import Pushing
from sprawl.delivery.subscriptions import Subscriptions as Delivering
from sprawl.edge.app import build_app, openapi_bytes
from sprawl.edge.asgi import AsgiHost
from sprawl.edge.call import Context, ListenerStats
from sprawl.edge.caps import ConnectionCaps
from sprawl.edge.host import ColdHost
from sprawl.edge.interfaces import Listener, NewListener, Spawn
from sprawl.edge.legacy.node import status_of
from sprawl.edge.legacy.subscriptions import log_delivery
from sprawl.edge.loopback import NOBODY, own_connections
from sprawl.edge.node_view import NodeView
from sprawl.edge.peers import Peers, Upgrade
from sprawl.edge.reserve import Reserve
from sprawl.errors import Timeout, Unavailable
from sprawl.limits import (
    DEAD_LETTERS_AT_ONCE,
    HEALTH_CONNECTIONS_MAX,
    HEARTBEAT_S,
    LISTEN_BACKLOG_MAX,
    SUBSCRIPTION_IN_FLIGHT_MAX,
)
from sprawl.predictor.predictor import Predictor
from sprawl.security import Here

TICK_S: Final = 0.1
"""Seconds between two looks at what is due by time: the precision of waits and heartbeats."""

DEAD_LETTER_S: Final = 1.0
"""Seconds between two looks for messages that subscriptions gave up."""

# Subscriptions that one turn of the loop looks at for them.
_DEAD_LOOKS_MAX: Final = 100

_log: Final = logging.getLogger("sprawl.edge")


class EdgeServer:
    """All ports of one node."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        *,
        spawn: Spawn,
        new_listener: NewListener,
        delivery: Delivering,
        pushing: Pushing,
        groups: Groups,
        new_id: Callable[[], str] = lambda: str(uuid.uuid4()),
        caps: ConnectionCaps | None = None,
        connected: Callable[[Listener], None] = lambda _: None,
        tier: Disk | None = None,
        find_key: FindKey | None = None,
        cloud: Cloud | None = None,
        peers: Peers | None = None,
        upgrade: Upgrade | None = None,
        predictor: Predictor | None = None,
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
        self._health_caps = ConnectionCaps(HEALTH_CONNECTIONS_MAX, HEALTH_CONNECTIONS_MAX)
        self._reserve = Reserve(lambda: bytes(status_of(view).body), view.now_ns)
        self._ports: list[_Port] = []
        self._timers: list[asyncio.Task[None]] = []
        self._disk = DiskWaits(find_key)
        self._pulls = Pulls(delivery, self._disk, engine.mark)
        self._acks = Acks(delivery, self._disk, engine.mark)
        self._subscriptions = Subscriptions(
            engine, now_ns=view.now_ns, new_id=new_id, on_delivery=self._on_delivery
        )

    @property
    def connections_count(self) -> int:
        """Open client connections of all ports."""
        return self._caps.count + self._health_caps.count

    def stats(self) -> ListenerStats:
        """What the ports measured, all of them together."""
        stages: dict[str, tuple[list[int], int]] = {}
        for port in self._ports:
            for name, (counts, total) in port.listener.histograms().items():
                held, so_far = stages.get(name, ([0] * len(counts), 0))
                summed = [a + b for a, b in zip(held, counts, strict=True)]
                stages[name] = (summed, so_far + total)
        return ListenerStats(stages, self.connections_count)

    async def start(
        self, http_sockets: Sequence[socket], health_sockets: Sequence[socket] = ()
    ) -> None:
        """Begins to accept on bound sockets; after return a client is answered."""
        main = self._port(is_health_port=False)
        main.listener.use_reserve(self._reserve.take)
        main.listener.use_client_address(Here().client_address)
        self._subscriptions.attach(main.listener)
        self._disk.attach(main.listener)
        self._delivery.attach(main.listener)
        self._delivery.edge = self
        self._pushing.start()
        self._connected(main.listener)
        await main.listen(self._loop, http_sockets)
        if health_sockets:
            health = self._port(is_health_port=True)
            await health.listen(self._loop, health_sockets)
        self._timers = [
            self._spawn("edge.tick", self._tick()),
            self._spawn("edge.keep-alive", self._keep_alive()),
            self._spawn("edge.dead-letters", self._look_for_dead()),
        ]

    async def stop(self, timeout_s: float) -> None:
        """Stops accepting, waits for open answers at most ``timeout_s``, closes the rest."""
        if not self._ports:
            return
        main, *health = self._ports
        self._delivery.drain()
        main.stop_accepting()
        self._reserve.clear()
        try:
            async with asyncio.timeout(timeout_s):
                await self._pushing.drain()
                # Their verdicts are written; nobody but who stops the node waits for the disk to have them.
                await self._disk.synced(self._engine.mark(), is_patient=True)
                await self._caps.until_empty()
        except TimeoutError:
            _log.warning(
                "closing %d connections that did not end, and pushes to %d endpoints",
                self._caps.count,
                self._pushing.gauges()["push_endpoints"],
            )
            main.listener.abort()
        for port in health:
            # Its answers never wait: what is still open is a client that does not read.
            port.stop_accepting()
            port.listener.abort()
        for timer in self._timers:
            timer.cancel()
        for port in self._ports:
            await port.wait_closed()

    async def settled(self) -> None:
        """Returns once everything that was done up to now is as durable as this node makes it. Raises Timeout."""
        await self._disk.synced(self._engine.mark())

    async def bury(self, live: Live) -> None:
        """Stores as dead letters what a subscription has given up here until now. Raises Unavailable and Timeout."""
        await self._store_dead_letters(
            live, live.native.partitions_count * SUBSCRIPTION_IN_FLIGHT_MAX
        )

    def _port(self, *, is_health_port: bool) -> "_Port":
        context = Context(
            engine=self._engine,
            view=self._view,
            subscriptions=self._subscriptions,
            delivery=self._delivery,
            pushing=self._pushing,
            groups=self._groups,
            disk=self._disk,
            pulls=self._pulls,
            acks=self._acks,
            openapi=partial(openapi_bytes, self._view.version),
            listener_stats=self.stats,
            is_health_port=is_health_port,
            tier=self._tier,
            cloud=self._cloud,
            peers=self._peers,
            upgrade=self._upgrade,
            connect=self._connect,
            predictor=self._predictor,
            make_topic=self._make_topic,
        )
        number = self._view.health_port if is_health_port else self._view.http_port
        asgi = AsgiHost(
            build_app(context),
            spawn=self._spawn,
            now_ns=self._view.now_ns,
            host=self._view.address,
            port=number or 0,
        )
        host = ColdHost(
            asgi,
            self._engine,
            self._delivery,
            self._pulls,
            self._acks,
            spawn=self._spawn,
            node_id=self._view.node_id,
            now_ns=self._view.now_ns,
            loop=self._loop,
            is_health_port=is_health_port,
        )
        caps = self._health_caps if is_health_port else self._caps
        listener = self._new_listener(
            self._engine, host, self._loop, caps=caps, is_hot=not is_health_port
        )
        host.attach(listener, own_connections(listener, self._view.node_id))
        port = _Port(listener, host)
        self._ports.append(port)
        return port

    async def _tick(self) -> None:
        while True:
            if self._delivery.tick():
                # Others have their turn.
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

    async def _look_for_dead(self) -> None:
        while True:
            await asyncio.sleep(DEAD_LETTER_S)
            for number, live in enumerate(tuple(self._delivery.active), 1):
                if number % _DEAD_LOOKS_MAX == 0:
                    # Others have their turn.
                    await asyncio.sleep(0)
                if not live.native.dead(1):
                    continue
                try:
                    await self._store_dead_letters(live, DEAD_LETTERS_AT_ONCE)
                except (Timeout, Unavailable) as error:
                    # It stays dead, and is looked at again.
                    _log.warning("dead letters of %s wait: %s", live.name, error.detail)

    async def _store_dead_letters(self, live: Live, count_max: int) -> None:
        """Stores what a subscription has given up until now."""
        dead = live.native.dead(count_max)
        for first in range(0, len(dead), DEAD_LETTERS_AT_ONCE):
            some, now_ns = dead[first : first + DEAD_LETTERS_AT_ONCE], self._view.now_ns()
            await store_dead_letters(self._engine, self._disk, live, some, now_ns, self._connect)
            # Others have their turn.
            await asyncio.sleep(0)

    async def _make_topic(self, name: str) -> None:
        """Has a topic made by whoever leads its slot."""
        await create_remote_topic(self._engine, self._connect(), name)

    def _connect(self) -> Connection:
        return own_connections(self._ports[0].listener, self._view.node_id)(NOBODY)

    def _on_delivery(self, delivery: Delivery) -> None:
        # It may have gone to another node with its slot, and ended there.
        if delivery.subscription_id in self._delivery:
            log_delivery(delivery, self._view.log_payloads)


class _Port:
    """One listener with its host and its sockets."""

    def __init__(self, listener: Listener, host: ColdHost) -> None:
        self.listener = listener
        self.host = host
        self._servers: list[asyncio.Server] = []

    async def listen(self, loop: asyncio.AbstractEventLoop, sockets: Sequence[socket]) -> None:
        """Accepts on every socket."""
        create = partial(loop.create_server, self.listener.factory, backlog=LISTEN_BACKLOG_MAX)
        for bound in sockets:
            self._servers.append(await create(sock=bound))

    def stop_accepting(self) -> None:
        """Accepts no more and asks open connections to end."""
        for server in self._servers:
            server.close()
        self.host.drain()
        self.listener.drain()

    async def wait_closed(self) -> None:
        """Returns once the listening sockets are closed."""
        for server in self._servers:
            await server.wait_closed()
