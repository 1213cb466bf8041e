"""Two nodes in one process, each with its engine, edge and port, joined by a link in memory."""

import asyncio
import socket
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import Final

import httpx
import pytest

from sprawl._hot.listener import Listener
from sprawl._hot.timing import NodeTime
from sprawl._native import Engine, SlotTable
from sprawl.broker.local_broker import LocalBroker
from sprawl.cluster.forward import Forwarding
from sprawl.delivery.push.connector import Connector
from sprawl.delivery.push.manager import PushManager
from sprawl.delivery.slot_state import SlotState
from sprawl.delivery.state.records import Records
from sprawl.edge.server import EdgeServer
from sprawl.limits import SLOTS_COUNT
from sprawl.node.tasks import Tasks
from sprawl.node.wiring.delivery import Delivery
from sprawl.security.connection_limits import ConnectionCaps
from tests.models.ids import slot_of
from tests.support.fakes.plain_node import PlainView
from tests.support.polling import async_until

A: Final = "node-a"
B: Final = "node-b"


class View(PlainView):
    """A node view with a running clock."""

    time: NodeTime

    def now_ns(self) -> int:
        return self.time.now_ns()


class Node:
    """One node. ``sent`` queues the frames that the link has not delivered."""

    def __init__(self, node_id: str, table: SlotTable) -> None:
        self.node_id = node_id
        time = NodeTime()
        self.view = View(node_id=node_id)
        self.view.time = time
        self.engine = Engine(
            memory_bytes_max=64 << 20,
            chunk_bytes=1 << 20,
            dedup_keys_max=1000,
            topics_max=1000,
            seed=len(node_id) + ord(node_id[-1]),
            node_id=node_id,
        )
        self.engine.set_slots(table)
        self.tasks = Tasks(pytest.fail)
        self.listener: Listener
        self.forwarding: Forwarding
        self.link: Link
        self.sent: deque[bytes] = deque()
        self.caps = ConnectionCaps()
        records = Records(self.engine, has_disk=False, now_ns=self.view.now_ns)
        state = SlotState(self.engine, records, now_ns=self.view.now_ns)
        state.load_standalone({})
        self.delivery = delivery = state.subscriptions
        spawn, now_ns = self.tasks.start, self.view.now_ns
        push = PushManager(delivery, Connector(), spawn=spawn, now_ns=now_ns, rng=Random(1))
        components = Delivery(state, push, None)
        self.broker = LocalBroker(self.engine, self.view, components, spawn=spawn)
        self.edge = EdgeServer(
            self.broker,
            spawn=spawn,
            new_listener=partial(Listener, time=time),
            connected=self._connected,
            caps=self.caps,
        )
        self.socket = socket.create_server(("127.0.0.1", 0))
        self.port: int = self.socket.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"

    def _connected(self, listener: Listener) -> None:
        self.listener = listener
        self.forwarding = Forwarding(
            self.node_id,
            self._send,
            listener.factory,
            link_wait_s=0.05,
        )
        listener.use_forwarder(self.forwarding.open)

    def _send(self, node_id: str, body: bytes) -> bool:
        return self.link.send(self, body)

    @property
    def streams_count(self) -> int:
        """Open forwarding streams, incoming and outgoing."""
        return sum(streams.count for streams in self.forwarding._streams_by_peer.values())

    def records(self) -> int:
        """Messages stored here."""
        return self.engine.stats()["counters"]["messages_received"]


class Link:
    """An ordered in-memory link.

    ``is_held`` delays frames until ``release`` is called. Sends fail while the link is down or
    ``has_room`` is false.
    """

    def __init__(self, one: Node, other: Node) -> None:
        self._ends = {one.node_id: other, other.node_id: one}
        self.nodes = one, other
        self.is_up = False
        self.is_held = False
        self.has_room = True
        one.link = other.link = self

    def send(self, sender: Node, body: bytes) -> bool:
        if not (self.is_up and self.has_room):
            return False
        sender.sent.append(body)
        if not self.is_held:
            asyncio.get_running_loop().call_soon(self._bring, sender)
        return True

    def release(self) -> None:
        self.is_held = False
        for node in self.nodes:
            for _ in range(len(node.sent)):
                self._bring(node)

    def make_room(self) -> None:
        self.has_room = True
        for node in self.nodes:
            node.forwarding.flush(self._ends[node.node_id].node_id)

    def up(self) -> None:
        self.is_up = True
        for node in self.nodes:
            node.forwarding.link_up(self._ends[node.node_id].node_id)

    def down(self) -> None:
        """Disconnect the link, dropping undelivered frames."""
        self.is_up = False
        for node in self.nodes:
            node.sent.clear()
            node.forwarding.link_down(self._ends[node.node_id].node_id)

    def _bring(self, sender: Node) -> None:
        if self.is_up and sender.sent:
            self._ends[sender.node_id].forwarding.receive(sender.node_id, sender.sent.popleft())


class Pair:
    """Nodes A and B; clients talk to A."""

    def __init__(self, a: Node, b: Node, link: Link, http: httpx.AsyncClient) -> None:
        self.a = a
        self.b = b
        self.link = link
        self.http = http

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a raw client connection to node A."""
        return await asyncio.open_connection("127.0.0.1", self.a.port, limit=1 << 24)


def topic_of(node_id: str, number: int = 0) -> str:
    """A topic that this node leads."""
    odd = int(node_id == B)
    found = (name for i in range(1000) if slot_of(name := f"t{i}", 0) % 2 == odd)
    return next(name for at, name in enumerate(found) if at == number)


def make_table(epoch: int = 2) -> SlotTable:
    """A leads even slots, B odd ones."""
    return SlotTable([A, B], [(slot % 2, 1, [0, 1], 3) for slot in range(SLOTS_COUNT)], epoch)


until = partial(async_until, timeout_s=10, interval_s=0.001)


@asynccontextmanager
async def running(*nodes: Node) -> AsyncIterator[None]:
    for node in nodes:
        await node.edge.start([node.socket])
    try:
        yield
    finally:
        for node in nodes:
            node.listener.abort()
            await node.edge.stop(1)


@asynccontextmanager
async def joined() -> AsyncIterator[Pair]:
    """Both nodes running, and a link between them."""
    table = make_table()
    a, b = Node(A, table), Node(B, table)
    async with running(a, b), httpx.AsyncClient(base_url=a.url) as http:
        link = Link(a, b)
        link.up()
        yield Pair(a, b, link, http)
