"""Measure HTTP transactions against single publishes: ``python -m bench.transactions``.

Each row runs three closed loops against the same nodes, with default settings and one request in
flight per connection: single publishes of 128 bytes, then transactions with such a message for each of
two topics, first without and then with an ``Idempotency-Key``. ``value`` is the lower of the two
transaction rates, relative to that of the publishes. CPU times are those of all nodes.

In a cluster, all requests go to the leader of the first topic, and another node leads the second.
The load generator sends the publishes. This module sends the transactions, and checks that the topics
have exactly the messages that were acknowledged.
"""

import asyncio
import itertools
import json
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import cast

import httpx
import uvloop

from bench.nodes import NAMES, Node, is_spread, until
from bench.peers.measure import Invalid, check, load_command, run_load
from bench.runner import run_benchmarks
from bench.webhooks import cpu_s

SECONDS = 6
WARMUP_S = 0.5
PAYLOAD = "x" * 128
TIMEOUT_S = 60


class Load:
    """Sends transactions on several connections until ``end_s``, and counts the responses."""

    def __init__(self, topics: Sequence[str], *, is_keyed: bool) -> None:
        messages = [{"topic": topic, "payload": PAYLOAD} for topic in topics]
        body = json.dumps({"messages": messages})
        key_header = "Idempotency-Key: %d\r\n" if is_keyed else ""
        request = (
            "POST /v1/transactions HTTP/1.1\r\nHost: localhost\r\n"
            f"Content-Type: application/json\r\n{key_header}Content-Length: {len(body)}\r\n\r\n{body}"
        ).encode()
        self.requests: Iterator[bytes] = (
            (request % number for number in itertools.count(time.time_ns()))
            if is_keyed
            else itertools.repeat(request)
        )
        self.start_s = self.end_s = 0.0
        self.total_count = self.measured_count = 0

    async def run(self, port: int, connections_count: int) -> None:
        """Run the load. Raises Invalid unless every transaction commits."""
        loop = asyncio.get_running_loop()
        connections = [
            (await loop.create_connection(partial(Connection, self), "127.0.0.1", port))[1]
            for _ in range(connections_count)
        ]
        self.start_s = time.perf_counter() + WARMUP_S
        self.end_s = self.start_s + SECONDS
        for connection in connections:
            connection.send()
        await asyncio.wait_for(asyncio.gather(*(one.done for one in connections)), TIMEOUT_S)


class Connection(asyncio.Protocol):
    """Sends the next transaction when the previous one has committed."""

    def __init__(self, load: Load) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._load = load
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def send(self) -> None:
        """Send one transaction."""
        self._transport.write(next(self._load.requests))

    def data_received(self, data: bytes) -> None:
        self._received += data
        # Every JSON body ends with a newline.
        if not self._received.endswith(b"}\n"):
            return
        response, self._received = self._received, b""
        load, now_s = self._load, time.perf_counter()
        if not response.startswith(b"HTTP/1.1 201"):
            self.done.set_exception(Invalid(f"a transaction failed: {response.decode()}"))
            return
        load.total_count += 1
        load.measured_count += load.start_s <= now_s < load.end_s
        if now_s < load.end_s:
            self.send()
        else:
            self.done.set_result(None)
            self._transport.close()


def start_nodes(stack: ExitStack, folder: Path, count: int) -> list[Node]:
    """Start the nodes, and wait until the leaders are spread."""
    nodes: list[Node] = []
    for name in NAMES[:count]:
        node = Node(folder, name, ",".join(f"127.0.0.1:{one.cluster_port}" for one in nodes))
        stack.callback(node.stop)
        node.start()
        nodes.append(node)
    until(lambda: count == 1 or all(is_spread(one.port, count) for one in nodes))
    return nodes


def create_topic(http: httpx.Client, prefix: str, leader: Node) -> str:
    """Create topics until one has the given leader, and return its name."""
    for number in itertools.count():
        name = f"{prefix}-{number}"
        topic = http.put(f"topics/{name}", json={}).raise_for_status().json()
        if topic["partitions"][0]["leader"] == leader.name:
            break
    return name


def measure(folder: Path, nodes_count: int, connections_count: int) -> dict[str, float]:
    """Start the nodes and run the three loads."""
    with ExitStack() as stack:
        nodes = start_nodes(stack, folder, nodes_count)
        first, port = nodes[0], nodes[0].port
        url = f"http://127.0.0.1:{port}/v1"
        http = stack.enter_context(httpx.Client(base_url=url, timeout=TIMEOUT_S))

        path = f"/v1/topics/{create_topic(http, 'single', first)}/messages"
        arguments = ["http-post", "--path", path, "--body", "raw"]
        arguments += ["--connections", str(connections_count), "--size", str(len(PAYLOAD))]
        before_s = cpu_s(nodes)
        report = run_load(load_command(arguments, f"127.0.0.1:{port}", SECONDS))
        check(report)
        figures = {
            "publishes_per_s": report["rate"],
            "publish_cpu_us": (cpu_s(nodes) - before_s) / report["total"] * 1e6,
        }

        for kind in ("unkeyed", "keyed"):
            topics = [
                create_topic(http, f"{kind}-orders", first),
                create_topic(http, f"{kind}-payments", nodes[-1]),
            ]
            load, before_s = Load(topics, is_keyed=kind == "keyed"), cpu_s(nodes)
            uvloop.run(load.run(port, connections_count))
            figures[f"{kind}_cpu_us"] = (cpu_s(nodes) - before_s) / load.total_count * 1e6
            figures[f"{kind}_per_s"] = load.measured_count / SECONDS
            figures[f"{kind}_ratio"] = figures[f"{kind}_per_s"] / report["rate"]
            for topic in topics:
                if (stored := http.get(f"topics/{topic}").json()["messages"]) != load.total_count:
                    raise Invalid(f"{topic} has {stored} messages after {load.total_count} commits")
    return {"value": min(figures["unkeyed_ratio"], figures["keyed_ratio"]), **figures}


TITLE = "two-topic HTTP transactions, relative to single publishes"
FIGURES = {
    f"transactions{nodes_suffix}{connections_suffix}": (
        f"{TITLE}, on {where} and {connections_count} connections",
        "ratio",
        partial(measure, nodes_count=nodes_count, connections_count=connections_count),
    )
    for nodes_suffix, nodes_count, where in (("", 1, "one node"), ("-cluster", 3, "three nodes"))
    for connections_suffix, connections_count in (("", 64), ("-10x", 640))
}

if __name__ == "__main__":
    raise SystemExit(run_benchmarks("bench.transactions", TITLE, FIGURES))
