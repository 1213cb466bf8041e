"""Measure the latency impact of adding a fourth node, and the resulting load balance.

``python -m bench.cluster`` runs these benchmarks. Clients publish on a fixed schedule and retry
until acknowledged, so a stall counts against every message it delays. A lost message invalidates
the run. All nodes and clients share two cores.

``fourth-node-join`` divides the p99 during replica reassignment by the p99 before it. A stall
during the baseline flatters this ratio, so also check ``before_ms``. ``fourth-node-copy`` adds 256
MiB to copy first. ``fourth-node-balance`` offers 30,000 messages/s and waits for automatic
rebalancing; ``leaders_moved`` is the fraction of slots whose leader changed.
"""

import asyncio
import json
import random
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from multiprocessing import Manager
from pathlib import Path
from statistics import fmean
from threading import Event, Thread
from typing import Any

from bench.failover import Node, send_request, slots, until
from sprawl.client import Client as Caller
from sprawl.limits import BALANCE_SUSTAINED_S, SLOTS_COUNT

TOPICS = tuple(f"t{number}" for number in range(48))
CLIENTS = 8
# Messages per second across all clients.
RATE = 200
BASELINE_S = 15
# Data that the joining node must copy: 256 MiB in incompressible 64 KiB messages.
PRELOAD_COUNT = 4_096
PRELOAD_MESSAGE_BYTES = 65_536
# Messages per second; high enough to trigger the balancer.
BUSY_RATE = 30_000
BURST_S = 0.25
BALANCED_S_MAX = 300
STABLE_S = 60
# Longer than the pause between two reassignment steps.
STEP_S = 13


def put(port: int, topic: str, body: bytes, key: str) -> None:
    """Publish a message, retrying until it is acknowledged."""
    until(
        lambda: (
            send_request(port, "POST", f"/v1/topics/{topic}/messages", body, key)[0] in {200, 201}
        )
    )


class Client(Thread):
    """Publishes to topics round-robin, recording each message's scheduled time and latency."""

    def __init__(self, number: int, ports: list[int], over: Event) -> None:
        super().__init__()
        self.took: list[tuple[float, float]] = []
        self._number = number
        self._ports = ports
        self._over = over

    def run(self) -> None:
        """Publish until the stop event is set."""
        topics, every_s = TOPICS[self._number :: CLIENTS], CLIENTS / RATE
        due_s = time.monotonic() + self._number / RATE
        for number in count():
            if self._over.wait(max(0.0, due_s - time.monotonic())):
                return
            topic, key = topics[number % len(topics)], f"{self._number}-{number}"
            path = f"/v1/topics/{topic}/messages"
            for attempt in count(number):
                port = self._ports[attempt % len(self._ports)]
                if send_request(port, "POST", path, key, key)[0] in {200, 201}:
                    break
            self.took.append((due_s, time.monotonic() - due_s))
            due_s += every_s


@contextmanager
def four(folder: Path) -> Iterator[list[Node]]:
    """Yield three running storage nodes and a fourth node that has not started."""
    nodes = list[Node]()
    with ExitStack() as stack:
        for name in ("one", "two", "three", "four"):
            seeds = ",".join(f"127.0.0.1:{node.cluster_port}" for node in nodes)
            nodes.append(Node(folder, name, seeds))
            stack.callback(nodes[-1].stop)
            if name != "four":
                nodes[-1].start()
        until(lambda: all(is_replicated(node, 3) for node in nodes[:3]))
        yield nodes


def check_count(node: Node, sent: int) -> None:
    """Exit unless the topics contain exactly ``sent`` messages."""
    paths = (f"/v1/topics/{topic}" for topic in TOPICS)
    found = sum(json.loads(send_request(node.port, "GET", path)[1])["messages"] for path in paths)
    if found != sent:
        raise SystemExit(f"bench: {sent} messages were acknowledged, but {found} are stored")


@contextmanager
def publishing(nodes: list[Node]) -> Iterator[list[Client]]:
    """Run the publishing clients for the duration of the block."""
    over = Event()
    clients = [Client(number, [node.port for node in nodes], over) for number in range(CLIENTS)]
    for client in clients:
        client.start()
    try:
        yield clients
    finally:
        over.set()
        for client in clients:
            client.join()


def sent_by(clients: list[Client]) -> int:
    """Count the acknowledged messages."""
    return sum(len(client.took) for client in clients)


@contextmanager
def loaded(folder: Path, held: int = 0) -> Iterator[tuple[Node, list[Client]]]:
    """Yield the unstarted fourth node and running clients; check the message count on exit."""
    with four(folder) as (*old, fourth):
        for number in range(held):
            put(old[0].port, "held", random.randbytes(PRELOAD_MESSAGE_BYTES), f"h{number}")
        with publishing(old) as clients:
            yield fourth, clients
        check_count(old[0], sent_by(clients))


def copies(node: Node) -> Counter[str]:
    """Return the replica count of each storage node, as reported by ``node``."""
    status, data = send_request(node.port, "GET", "/v1/cluster")
    members = json.loads(data)["members"] if status == 200 else []
    return +Counter({member["node_id"]: member["replicas"] for member in members})


def is_replicated(node: Node, storage_nodes: int) -> bool:
    """Check the storage node count, and that every slot has a leader and three replicas."""
    rows = slots(node)
    is_settled = all(row["leader"] and len(row["replicas"]) == 3 for row in rows)
    return is_settled and len(copies(node)) == storage_nodes


def wait_for(node: Node) -> float:
    """Wait until reassignment to the fourth node ends; return the time of the last change."""
    known, since_s = copies(node), time.monotonic()
    while len(known) < 4 or time.monotonic() - since_s < STEP_S:
        # Poll slowly: each request delays the nodes and clients by milliseconds.
        time.sleep(0.5)
        if (found := copies(node)) != known:
            known, since_s = found, time.monotonic()
    return since_s


def p99_ms(clients: list[Client], from_s: float, to_s: float) -> float:
    """Return the p99 latency of the messages scheduled in the interval."""
    took = sorted(took for client in clients for due, took in client.took if from_s <= due < to_s)
    return took[len(took) * 99 // 100] * 1e3


def copy(folder: Path) -> dict[str, float]:
    """Run ``join`` with 256 MiB of existing data."""
    return join(folder, PRELOAD_COUNT)


def join(folder: Path, held: int = 0) -> dict[str, float]:
    """Compare publish p99 during and before a join, and count the reassigned replicas."""
    with loaded(folder, held) as (fourth, clients):
        # Warm up: the first messages create the topics.
        time.sleep(BASELINE_S / 3)
        before_s = time.monotonic()
        time.sleep(BASELINE_S)
        started_s = time.monotonic()
        fourth.start()
        # Exclude process startup, which would use another machine's CPU in production.
        began_s = time.monotonic()
        ended_s = wait_for(fourth)
        held = copies(fourth)
    before, during = p99_ms(clients, before_s, started_s), p99_ms(clients, began_s, ended_s)
    return {
        "value": during / before,
        "before_ms": before,
        "during_ms": during,
        "starting_ms": p99_ms(clients, started_s, began_s),
        "copies": held["four"] / held.total(),
        # Each of these slots replaced one of its three replicas.
        "slots_with_it": held["four"] / SLOTS_COUNT,
        "seconds": ended_s - began_s,
    }


async def keep_busy(ports: list[int], over: Event) -> int:
    """Publish at ``BUSY_RATE`` with a 5:1 skew across topics; return the message count."""
    weights = [1 + 4 * at / (len(TOPICS) - 1) for at in range(len(TOPICS))]
    counts = [round(BUSY_RATE * BURST_S * weight / sum(weights)) for weight in weights]
    urls, sent, due_s = [f"http://127.0.0.1:{port}" for port in ports], 0, time.monotonic()
    async with Caller(urls) as client, client.producer() as producer:
        while not over.is_set():
            for topic, messages in zip(TOPICS, counts, strict=True):
                for _ in range(messages):
                    await producer.publish(topic, b"a small message")
            sent, due_s = sent + sum(counts), due_s + BURST_S
            await asyncio.sleep(due_s - time.monotonic())
    return sent


def run_busy(ports: list[int], over: Event) -> int:
    """Run ``keep_busy``. Use a separate process so that it does not delay the timed clients."""
    return asyncio.run(keep_busy(ports, over))


def leaders(table: list[dict[str, Any]]) -> list[str]:
    """Return the leader of each slot."""
    return [row["leader"] for row in table for _ in range(row["start"], row["end"])]


def balance(folder: Path) -> dict[str, float]:
    """Measure how far the busiest node exceeds the mean rate after automatic rebalancing.

    Rates come from the nodes' counters in the minute after the last slot table change.
    ``p99_ratio`` compares single publishes during leadership transfers with those before the
    balancer starts.
    """
    with four(folder) as (*old, fourth), Manager() as shared, ProcessPoolExecutor(1) as processes:
        fourth.start()
        wait_for(fourth)
        over, first = shared.Event(), slots(fourth)
        busy = processes.submit(run_busy, [node.port for node in old], over)
        began_s = time.monotonic()
        try:
            with publishing(old) as clients:
                changed_s, samples = watch_moves(fourth, first)
        finally:
            over.set()
        check_count(old[0], busy.result() + sent_by(clients))
        pairs = zip(leaders(first), leaders(slots(fourth)), strict=True)
        moved = sum(before != after for before, after in pairs)
    # The first sample may predate the change.
    rates = [fmean(of_one) for of_one in zip(*samples[1:], strict=True)]
    # The first messages make topics.
    before = p99_ms(clients, began_s + BASELINE_S / 3, began_s + BALANCE_SUSTAINED_S)
    during = p99_ms(clients, began_s + BALANCE_SUSTAINED_S, changed_s)
    return {
        "value": max(rates) / fmean(rates) - 1,
        "seconds": changed_s - began_s,
        "rate": sum(rates),
        "leaders_moved": moved / SLOTS_COUNT,
        "before_ms": before,
        "during_ms": during,
        "p99_ratio": during / before,
    }


def watch_moves(node: Node, table: list[dict[str, Any]]) -> tuple[float, list[list[float]]]:
    """Wait for a stable slot table; return its last change time and the rate samples since."""
    began_s = changed_s = time.monotonic()
    samples = list[list[float]]()
    while time.monotonic() - changed_s < STABLE_S:
        if time.monotonic() - began_s > BALANCED_S_MAX:
            raise SystemExit(f"bench: slots still move after {BALANCED_S_MAX} s")
        time.sleep(5)
        # Treat a failed request as no change.
        if (found := slots(node) or table) != table:
            table, changed_s, samples = found, time.monotonic(), []
        elif rates := appended(node):
            samples.append(rates)
    return changed_s, samples


def appended(node: Node) -> list[float]:
    """Return each member's append rate as leader, or an empty list if any is unknown."""
    members = json.loads(send_request(node.port, "GET", "/v1/cluster?load=true", timeout_s=5)[1])[
        "members"
    ]
    loads = [member["load"] for member in members]
    return [load["appended_per_s"] for load in loads] if all(loads) else []
