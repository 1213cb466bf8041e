"""Count the network round trips of requests on three nodes: ``python -m bench.round_trips``.

Only the traffic between nodes is delayed, by 20 ms or ``ROUND_TRIP_MS``. One client sends one request
at a time. A figure is the median latency divided by the round trip, so it includes CPU and fsync
time. A longer delay makes those negligible, but above 200 ms TCP restarts slow start more often.

- ``round-trips-forwarding``: what a 4 MB publish takes through another node, beyond what it takes on
  the leader, once the TCP windows of the links have grown. ``cold_extra`` is the same for the first
  large requests on the forwarding link, ``ndjson_extra`` for 4,000 NDJSON lines, and ``pull_extra``
  for a 4 MB response.
- ``round-trips-transaction``: an HTTP transaction on three topics with three different leaders.
  ``keyed`` has an ``Idempotency-Key``.
- ``round-trips-ack-pull``: a pull that acknowledges the previous one, on the subscription's owner,
  from a partition on another node.
"""

import itertools
import json
import os
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import httpx

from bench.network.link import Link, delayed_network
from bench.nodes import Node, send_request
from bench.peers.measure import Invalid
from bench.pull_workers import started_nodes
from bench.runner import run_benchmarks
from bench.transactions import TIMEOUT_S, create_topic

ROUND_TRIP_MS = float(os.environ.get("ROUND_TRIP_MS", "20"))
WARMUP_COUNT, SAMPLES_COUNT = 4, 9
# CUBIC may leave slow start early, and then adds only a few segments to its window per request.
LARGE_WARMUP_COUNT = 20
LARGE_BODY = b"x" * 4_000_000
LARGE_LINES = (json.dumps({"payload": "x" * 984}) + "\n") * 4_000
PULL_SIZE = 10


class Cluster(NamedTuple):
    """Three nodes, a client for their setup, and their network."""

    nodes: list[Node]
    http: httpx.Client
    link: Link

    def count_round_trips(
        self,
        request: Callable[[], object],
        warmup_count: int = WARMUP_COUNT,
        samples_count: int = SAMPLES_COUNT,
    ) -> float:
        """Return the median latency of ``request`` in round trips."""
        self.link.set_round_trip(ROUND_TRIP_MS)
        times_s = [time.perf_counter()]
        for _ in range(warmup_count + samples_count):
            request()
            times_s.append(time.perf_counter())
        self.link.set_round_trip(0)
        latency_s = median(end - start for start, end in itertools.pairwise(times_s[warmup_count:]))
        return latency_s * 1000 / ROUND_TRIP_MS

    def subscribe(self, topic: str, owner: Node) -> str:
        """Create a subscription on ``owner``, and return the path of its pulls."""
        # A subscription has the slot of the topic with the same name.
        path = f"subscriptions/{create_topic(self.http, f'{topic}-work', owner)}"
        self.http.put(path, json={"topics": [topic], "from": "earliest"}).raise_for_status()
        return f"{path}:pull"


@contextmanager
def started_cluster(folder: Path) -> Iterator[Cluster]:
    """Start three nodes whose clients have no delay."""
    with delayed_network(0) as link, started_nodes(folder, 3) as (nodes, http):
        for node in nodes:
            link.exempt(node.port)
        yield Cluster(nodes, http, link)


def post(node: Node, path: str, body: str | bytes, key: str = "") -> bytes:
    """Send a request and return the response body. Raises Invalid unless it succeeds."""
    status, data = send_request(node.port, "POST", f"/v1/{path}", body, key, TIMEOUT_S)
    if status not in (200, 201):
        raise Invalid(f"POST {path} returned status {status}: {data[:300]!r}")
    return data


def measure_forwarding(cluster: Cluster) -> dict[str, float]:
    """Compare large requests and responses on the leader and through another node."""
    leader, other, _ = cluster.nodes
    topic = create_topic(cluster.http, "large", leader)
    path = cluster.subscribe(topic, leader)

    def publish(node: Node) -> None:
        post(node, f"topics/{topic}/messages", LARGE_BODY)

    def pull(node: Node) -> None:
        if len(post(node, path, '{"max": 1}')) < len(LARGE_BODY):
            raise Invalid("a pull returned no message")

    def publish_lines(node: Node) -> None:
        url = f"http://127.0.0.1:{node.port}/v1/topics/{topic}/messages"
        headers = {"Content-Type": "application/x-ndjson"}
        results = cluster.http.post(url, content=LARGE_LINES, headers=headers).text
        if results.count('"offset"') != LARGE_LINES.count("\n"):
            raise Invalid(f"an NDJSON publish returned {results[-300:]}")

    count = cluster.count_round_trips
    direct_before = count(partial(publish, leader), LARGE_WARMUP_COUNT)
    cold = count(partial(publish, other), warmup_count=0, samples_count=3)
    forwarded = count(partial(publish, other), LARGE_WARMUP_COUNT)
    # Every publish also grows the windows of the replication links, so measure the leader again.
    direct = count(partial(publish, leader))
    direct_pull, forwarded_pull = (count(partial(pull, node)) for node in (leader, other))
    direct_lines, forwarded_lines = (count(partial(publish_lines, one)) for one in (leader, other))
    return {
        "value": forwarded - direct,
        "on_leader": direct,
        "forwarded": forwarded,
        "cold_extra": cold - direct_before,
        "ndjson_extra": forwarded_lines - direct_lines,
        "pull_extra": forwarded_pull - direct_pull,
    }


def measure_transaction(cluster: Cluster) -> dict[str, float]:
    """Commit a message to one topic on each node."""
    topics = [create_topic(cluster.http, f"on-{node.name}", node) for node in cluster.nodes]
    body = json.dumps({"messages": [{"topic": topic, "payload": "x"} for topic in topics]})
    commit = partial(post, cluster.nodes[0], "transactions", body)
    return {
        "value": cluster.count_round_trips(commit),
        "keyed": cluster.count_round_trips(lambda: commit(uuid.uuid4().hex)),
    }


def measure_ack_pull(cluster: Cluster) -> dict[str, float]:
    """Drain a backlog in a partition that the subscription's owner does not lead."""
    owner, leader, _ = cluster.nodes
    topic = create_topic(cluster.http, "jobs", leader)
    lines = '{"payload": "x"}\n' * PULL_SIZE * (WARMUP_COUNT + SAMPLES_COUNT)
    headers = {"Content-Type": "application/x-ndjson"}
    cluster.http.post(f"topics/{topic}/messages", content=lines, headers=headers).raise_for_status()
    path, ack_ids = cluster.subscribe(topic, owner), list[str]()

    def ack_and_pull() -> None:
        body = json.dumps({"ack_ids": ack_ids, "max": PULL_SIZE, "wait_s": 5})
        response = json.loads(post(owner, path, body))
        if response["results"] != ["ok"] * len(ack_ids) or not response["messages"]:
            raise Invalid(f"a pull returned {response}")
        ack_ids[:] = [message["ack_id"] for message in response["messages"]]

    return {"value": cluster.count_round_trips(ack_and_pull)}


def sample(measure: Callable[[Cluster], dict[str, float]], folder: Path) -> dict[str, float]:
    """Take one measurement on a new cluster."""
    with started_cluster(folder) as cluster:
        return measure(cluster) | {"round_trip_ms": ROUND_TRIP_MS}


FIGURES = {
    f"round-trips-{name}": (title, "round trips", partial(sample, measure))
    for name, title, measure in (
        ("forwarding", "added latency of forwarding a 4 MB publish", measure_forwarding),
        ("transaction", "latency of an HTTP transaction on three leaders", measure_transaction),
        ("ack-pull", "latency of an ack and a pull with a remote shard", measure_ack_pull),
    )
}

if __name__ == "__main__":
    raise SystemExit(
        run_benchmarks(
            "bench.round_trips", "network round trips", FIGURES, uses_load_generator=False
        )
    )
