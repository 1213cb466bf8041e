"""Measure the latency impact of adding a fourth node.

``python -m bench.cluster`` runs these benchmarks. Clients publish on a fixed schedule and retry
until acknowledged, so a stall counts against every message it delays. A lost message invalidates
the run. All nodes and clients share two cores.

``fourth-node-join`` divides the p99 during replica reassignment by the p99 before it. A stall
during the baseline flatters this ratio, so also check ``before_ms``. ``fourth-node-copy`` adds 256
MiB, of which the new node copies its share.
"""

import json
import random
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from threading import Event, Thread

from bench.nodes import Node, is_spread, send_request, until
from sprawl.limits import SLOTS_COUNT

TOPICS = tuple(f"t{number}" for number in range(48))
CLIENTS = 8
# Messages per second across all clients.
RATE = 200
BASELINE_S = 15
# Existing data: 256 MiB in incompressible 64 KiB messages.
PRELOAD_COUNT = 4_096
PRELOAD_MESSAGE_BYTES = 65_536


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
        until(lambda: all(is_spread(node.port, 3) for node in nodes[:3]))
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
            topic = f"held{number % len(TOPICS)}"
            put(old[0].port, topic, random.randbytes(PRELOAD_MESSAGE_BYTES), f"h{number}")
        with publishing(old) as clients:
            yield fourth, clients
        check_count(old[0], sent_by(clients))


def copies(node: Node) -> Counter[str]:
    """Return the replica count of each storage node, as reported by ``node``."""
    status, data = send_request(node.port, "GET", "/v1/cluster")
    members = json.loads(data)["members"] if status == 200 else []
    return +Counter({member["node_id"]: member["replicas"] for member in members})


def wait_for(node: Node) -> float:
    """Wait until the fourth node has its replicas and leads its slots; return the time."""

    def has_joined() -> bool:
        # Poll slowly: each request delays the nodes and clients by milliseconds.
        time.sleep(0.5)
        return is_spread(node.port, 4)

    until(has_joined)
    return time.monotonic()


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
