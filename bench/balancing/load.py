"""An open-loop publisher that follows leader moves, which ``sprawl-load`` cannot do.

It sends groups of pipelined single publishes. Latency runs from when a group was due to its last
response, so it includes waiting for a connection and retrying rejected publishes.
"""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from itertools import cycle
from typing import NamedTuple

from bench.scaling.nodes import Cluster, get
from sprawl._native import slot_of

TOPIC = "load"
PARTITIONS = 48
MESSAGE_BYTES = 128
GROUP = 32
CONNECTIONS = 16
TICK_S = 0.005
LEADER_POLL_S = 0.25
DRAIN_S = 60

Schedule = Callable[[float], Mapping[int, float]]
"""Maps Unix time to each partition's messages per second."""


class _Group(NamedTuple):
    partition: int
    due_s: float
    messages: int = GROUP


class Publisher:
    """Publishes to a new topic. ``led`` has each node's initial partitions."""

    def __init__(self, cluster: Cluster) -> None:
        routes = cluster.create_topic(TOPIC, PARTITIONS)
        self.led = [routes[port] for _, port in sorted(cluster.ports.items())]
        self.latencies: list[tuple[float, float]] = []
        """The due time and the latency of each group, in seconds."""
        self.moved: Counter[str] = Counter()
        """The number of moved slots by cause."""
        self._cluster = cluster
        self._ports = {slot_of(TOPIC, one): port for port, led in routes.items() for one in led}
        self._queues: dict[int, asyncio.Queue[_Group]] = {}
        self._pending_count = 0

    async def offer(self, schedule: Schedule, until_s: float) -> None:
        """Publish at the scheduled rates, whether or not the nodes keep up."""
        # Partitions start out of phase.
        owed = {partition: GROUP * partition / PARTITIONS for partition in range(PARTITIONS)}
        async with self._connected(follows_moves=True):
            due_s = time.time()
            while (due_s := due_s + TICK_S) < until_s:
                await asyncio.sleep(due_s - time.time())
                for partition, rate in schedule(due_s).items():
                    groups, owed[partition] = divmod(owed[partition] + rate * TICK_S, GROUP)
                    for _ in range(int(groups)):
                        self._submit(_Group(partition, due_s))

    async def saturate(self, partitions: Sequence[int], seconds: float) -> float:
        """Offer more than the leaders of ``partitions`` can take, and return their throughput."""
        turns, before = cycle(partitions), len(self.latencies)
        async with self._connected(follows_moves=False):
            end_s = time.time() + seconds
            while (now_s := time.time()) < end_s:
                while self._pending_count < 8 * CONNECTIONS:
                    self._submit(_Group(next(turns), now_s))
                await asyncio.sleep(TICK_S)
            return (len(self.latencies) - before) * GROUP / seconds

    def summarize(self, includes: Callable[[float], bool]) -> dict[str, float]:
        """Return the latency of the groups whose due time ``includes`` accepts, and all moves."""
        found = sorted(latency_s for due_s, latency_s in self.latencies if includes(due_s))
        return {
            "p50_ms": 1e3 * found[len(found) // 2],
            "p99_ms": 1e3 * found[len(found) * 99 // 100],
            "moved": self.moved.total(),
            "moved_early": self.moved["forecast"],
        }

    def leader_port(self, partition: int) -> int:
        """Return the port of a partition's last known leader."""
        return self._ports[slot_of(TOPIC, partition)]

    @asynccontextmanager
    async def _connected(self, *, follows_moves: bool) -> AsyncIterator[None]:
        self._queues = {port: asyncio.Queue() for port in self._cluster.ports.values()}
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._send(port)) for port in [*self._queues] * CONNECTIONS]
            if follows_moves:
                tasks.append(group.create_task(self._follow_moves()))
            yield
            async with asyncio.timeout(DRAIN_S):
                while self._pending_count:
                    await asyncio.gather(*(queue.join() for queue in self._queues.values()))
            for task in tasks:
                task.cancel()

    def _submit(self, group: _Group) -> None:
        self._pending_count += 1
        self._queues[self.leader_port(group.partition)].put_nowait(group)

    async def _send(self, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            while True:
                group = await self._queues[port].get()
                left = group.messages
                if self.leader_port(group.partition) == port:
                    writer.write(_request(group.partition) * left)
                    left -= await _count_accepted(reader, left)
                if left:
                    self._submit(group._replace(messages=left))
                else:
                    self.latencies.append((group.due_s, time.time() - group.due_s))
                self._pending_count -= 1
                self._queues[port].task_done()

    async def _follow_moves(self) -> None:
        ports = self._cluster.ports
        while True:
            history = await asyncio.to_thread(get, ports["n0"], "/v1/cluster/moves")
            self.moved.clear()
            for move in reversed(history["moves"]):
                if move["status"] == "completed":
                    self._ports |= dict.fromkeys(move["slots"], ports[move["to"]])
                    self.moved[move["cause"]] += len(move["slots"])
            await asyncio.sleep(LEADER_POLL_S)


def _request(partition: int) -> bytes:
    head = f"POST /v1/topics/{TOPIC}/messages?partition={partition} HTTP/1.1\r\n"
    head += f"Host: 127.0.0.1\r\nContent-Length: {MESSAGE_BYTES}\r\n\r\n"
    return head.encode() + b"x" * MESSAGE_BYTES


async def _count_accepted(reader: asyncio.StreamReader, count: int) -> int:
    """Read ``count`` responses with JSON bodies, and return how many report success."""
    data = b""
    while data.count(b"HTTP/1.1 ") < count or not data.rstrip().endswith(b"}"):
        if not (more := await reader.read(1 << 16)):
            raise ConnectionError(f"a node closed the connection after {data[-300:]!r}")
        data += more
    return data.count(b"HTTP/1.1 20")
