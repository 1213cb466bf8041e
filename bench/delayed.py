"""Measure the cost of a million pending delayed messages: ``python -m bench.delayed``.

Two nodes get the same messages. On one, every other message is delayed by a random time of an hour
or more; the rest are acknowledged. Ordinary messages then go through the same topic and
subscription on both, in alternating rounds.

``value`` is the throughput with pending messages relative to that without. ``bytes_each`` is the
node's memory growth per pending message while the subscription reads them. ``log_ratio`` compares
the bytes logged during the rounds, which include the progress records.
"""

import http.client
import json
import random
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Any

from bench.nodes import node
from bench.runner import run_benchmarks

PENDING = 1_000_000
ROUNDS = 15
PAGES = 200
PAGE = 100
FILL_PAGE = 1_000
SUBSCRIPTION = "/v1/subscriptions/jobs"
LINE = json.dumps({"payload": "x" * 20}) + "\n"


class Queue:
    """A topic and its subscription on one node."""

    def __init__(self, port: int) -> None:
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        self._call("PUT", SUBSCRIPTION, json.dumps({"topics": ["jobs"], "from": "earliest"}))

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def _call(self, method: str, path: str, body: str = "", kind: str = "json") -> bytes:
        self._connection.request(method, path, body, {"Content-Type": f"application/{kind}"})
        response = self._connection.getresponse()
        data = response.read()
        assert response.status in {200, 201}, data
        return data

    def get(self, path: str) -> Any:
        """Return the JSON document at ``path``."""
        return json.loads(self._call("GET", path))

    def publish(self, lines: str) -> None:
        """Publish NDJSON lines."""
        self._call("POST", "/v1/topics/jobs/messages", lines, "x-ndjson")

    def consume(self, count: int) -> None:
        """Pull and acknowledge ``count`` messages."""
        while count:
            body = json.dumps({"max": min(count, FILL_PAGE), "wait_s": 10})
            messages = json.loads(self._call("POST", f"{SUBSCRIPTION}:pull", body))["messages"]
            assert messages, f"{count} messages are missing"
            ack_ids = [message["ack_id"] for message in messages]
            self._call("POST", f"{SUBSCRIPTION}:ack", json.dumps({"ack_ids": ack_ids}))
            count -= len(messages)

    def logged_bytes(self) -> float:
        """Return the bytes written to the log so far."""
        self._connection.request("GET", "/metrics", headers={"Accept": "text/plain"})
        text = self._connection.getresponse().read().decode()
        return float(text.partition("\nsprawl_disk_commit_bytes_total ")[2].split()[0])

    def rate(self) -> float:
        """Return the messages per second that are published, pulled and acknowledged."""
        began_s = time.perf_counter()
        for _ in range(PAGES):
            self.publish(LINE * PAGE)
            self.consume(PAGE)
        return PAGES * PAGE / (time.perf_counter() - began_s)


def cost(folder: Path) -> dict[str, float]:
    """Compare a queue with ``PENDING`` delayed messages to one without."""
    delays_s = random.Random(0).sample(range(3_600, 86_400), FILL_PAGE)
    mixed = "".join(json.dumps({"payload": "x", "delay_s": s}) + "\n" + LINE for s in delays_s)
    with ExitStack() as stack:
        queues = []
        for name in ("plain", "pending"):
            (folder / name).mkdir()
            server, port = stack.enter_context(node(folder / name))
            queues.append(stack.enter_context(closing(Queue(port))))
        plain, pending = queues
        for _ in range(PENDING // FILL_PAGE):
            plain.publish(LINE * 2 * FILL_PAGE)
            plain.consume(2 * FILL_PAGE)
            pending.publish(mixed)
        before = server.first_bytes()
        pending.consume(PENDING)
        grown = server.first_bytes() - before
        logged = {queue: queue.logged_bytes() for queue in queues}
        rounds = [
            {queue: queue.rate() for queue in (queues if at % 2 else reversed(queues))}
            for at in range(ROUNDS)
        ]
        logged = {queue: queue.logged_bytes() - logged[queue] for queue in queues}
        assert pending.get(SUBSCRIPTION)["delayed"] == PENDING
    return {
        "value": median(rates[pending] / rates[plain] for rates in rounds),
        "plain": median(rates[plain] for rates in rounds),
        "bytes_each": grown / PENDING,
        "log_ratio": logged[pending] / logged[plain],
    }


if __name__ == "__main__":
    TITLE = "queue throughput with a million delayed messages pending"
    raise SystemExit(run_benchmarks("bench.delayed", TITLE, {"delayed": (TITLE, "ratio", cost)}))
