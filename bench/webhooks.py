"""Measure delivery to a webhook that takes 200 ms: ``python -m bench.webhooks``.

A subscription with the highest ``push.concurrency`` drains a backlog of 1 KB messages with distinct
keys. ``value`` is its rate relative to the limit, which is the concurrency divided by 200 ms. The
time runs from the first request to the last response, so it includes opening the connections.
``cpu_us_each`` is the CPU time of all nodes per message.

``webhook-10x`` has ten times the backlog, which exceeds the memory tier. ``webhook-cluster`` spreads
twelve partitions over three nodes.
"""

import asyncio
import json
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import httpx
import uvloop

from bench.nodes import NAMES, Node, is_spread, until
from bench.runner import run_benchmarks
from sprawl.limits import PUSH_CONCURRENCY_MAX

RESPONSE_S = 0.2
MESSAGES = 50 * PUSH_CONCURRENCY_MAX
BATCH = 2_000
PAYLOAD = "x" * 1_000
TIMEOUT_S = 600


class Webhook:
    """Accepts each request after ``RESPONSE_S``, and times the first ``count`` of them."""

    def __init__(self, count: int) -> None:
        self.elapsed_s: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        self.in_flight_max = 0
        self._in_flight = 0
        self._remaining = count
        self._began_s = 0.0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection."""
        with closing(writer), suppress(EOFError, ConnectionError, asyncio.CancelledError):
            while True:
                await reader.readuntil(b"\r\n\r\n")
                await reader.readexactly(len(PAYLOAD))
                self._began_s = self._began_s or time.perf_counter()
                self._in_flight += 1
                self.in_flight_max = max(self.in_flight_max, self._in_flight)
                await asyncio.sleep(RESPONSE_S)
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
                self._in_flight -= 1
                self._remaining -= 1
                if not self._remaining:
                    self.elapsed_s.set_result(time.perf_counter() - self._began_s)


def cpu_s(nodes: Sequence[Node]) -> float:
    """Return the CPU time that the nodes have used."""
    return sum(used.user_s + used.system_s for used in map(Node.cpu, nodes))


def publish_backlog(http: httpx.Client, count: int) -> None:
    """Publish ``count`` messages in batches."""
    headers = {"Content-Type": "application/x-ndjson"}
    for first in range(0, count, BATCH):
        keys = range(first, min(first + BATCH, count))
        lines = "\n".join(json.dumps({"key": str(key), "payload": PAYLOAD}) for key in keys)
        http.post("topics/jobs/messages", content=lines, headers=headers).raise_for_status()


async def drain_backlog(http: httpx.Client, count: int) -> tuple[float, int]:
    """Push the backlog. Return the seconds taken and the most concurrent requests."""
    webhook = Webhook(count)
    server = await asyncio.start_server(webhook.serve, "127.0.0.1", backlog=PUSH_CONCURRENCY_MAX)
    with closing(server):
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        push = {"url": url, "concurrency": PUSH_CONCURRENCY_MAX}
        body = {"topics": ["jobs"], "from": "earliest", "push": push}
        (await asyncio.to_thread(http.put, "subscriptions/hook", json=body)).raise_for_status()
        return await asyncio.wait_for(webhook.elapsed_s, TIMEOUT_S), webhook.in_flight_max


def measure(folder: Path, count: int = MESSAGES, nodes_count: int = 1) -> dict[str, float]:
    """Start the nodes, publish ``count`` messages and time their delivery."""
    with ExitStack() as stack:
        nodes: list[Node] = []
        for name in NAMES[:nodes_count]:
            node = Node(folder, name, ",".join(f"127.0.0.1:{one.cluster_port}" for one in nodes))
            stack.callback(node.stop)
            node.start(SPRAWL_PUSH_ALLOW="127.0.0.1")
            nodes.append(node)
        url = f"http://127.0.0.1:{nodes[0].port}/v1"
        http = stack.enter_context(httpx.Client(base_url=url, timeout=TIMEOUT_S))
        if nodes_count > 1:
            until(lambda: all(is_spread(one.port, nodes_count) for one in nodes))
            http.put("topics/jobs", json={"partitions": 12}).raise_for_status()
        publish_backlog(http, count)
        before_s = cpu_s(nodes)
        elapsed_s, in_flight_max = uvloop.run(drain_backlog(http, count))
        used_s = cpu_s(nodes) - before_s
        # If duplicates had been counted, some messages would remain.
        until(lambda: http.get("subscriptions/hook").json()["backlog"] == 0)
    return {
        "value": count / elapsed_s / (PUSH_CONCURRENCY_MAX / RESPONSE_S),
        "messages_per_s": count / elapsed_s,
        "in_flight_max": in_flight_max,
        "cpu_us_each": used_s / count * 1e6,
    }


TITLE = "delivery to a 200 ms webhook, relative to what its concurrency allows"
FIGURES = {
    "webhook": (TITLE, "ratio", partial(measure, count=MESSAGES)),
    "webhook-10x": (f"{TITLE}, from disk", "ratio", partial(measure, count=10 * MESSAGES)),
    "webhook-cluster": (f"{TITLE}, on three nodes", "ratio", partial(measure, nodes_count=3)),
}

if __name__ == "__main__":
    raise SystemExit(run_benchmarks("bench.webhooks", TITLE, FIGURES, uses_load_generator=False))
