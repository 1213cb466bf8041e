"""``python -m bench.cluster [name …]``: benchmark cluster formation and forwarding.

``cluster-form`` and ``cluster-ten`` start two or ten nodes at once and time until each knows all
members and accepts publishes. ``cluster-ten-memory`` is then the largest node's RSS, including
child processes and mapped files. ``third-node`` times a join until every slot has three in-sync
replicas. ``cluster-subscribe`` subscribes on one node, publishes on another and pulls from the
third.

``forward-publish`` and ``forward-batch`` alternate the same load between a leader and a follower
and report follower throughput over leader throughput. For ``value``, the node that receives the
requests has a dedicated core, and the other shares core 1 with the load generator. Other keys:

 - ``beside_load``, ``leader_beside_load``: the ratio with the follower, or the leader, on core 1.
 - ``cpu_us``, ``forwarded_cpu_us``: CPU time per message of both nodes and the generator.
 - ``cpu_ratio``, ``core_ratio``: the ratio implied by total CPU time, or by the busiest core.

``bench.scale_out`` describes ``fourth-node-*``. Results go to ``perf/results/<date>-<name>.json``.
"""

import json
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from itertools import cycle, permutations
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench import scale_out
from bench.nodes import MIB, NAMES, Node, is_in_sync, launch_at, send_request, three, until
from bench.peers.measure import LOAD_CORE, SERVER_CORE, check, load_command, run_load
from bench.peers.process import Launch, Server, memory_bytes
from bench.peers.rows import BATCH, WINDOW
from bench.runner import Benchmark, run_benchmarks
from tests.support.ports import free_port

NODES = 10
FORM_S_MAX = 120.0
ROUNDS = 5
LOAD_S = 2.0
PATH = "/v1/topics/t/messages"
SINGLY = ("--connections", "64")
BATCHES = ("--connections", "16", "--form", "binary", "--batch", str(BATCH))
PIPELINED = ("--pipeline", str(WINDOW // BATCH))


def member_count(port: int) -> int:
    """Return the member count reported by the node at ``port``."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/status", timeout=5) as response:
        return len(json.load(response)["cluster_members"])


def launches(folder: Path) -> tuple[tuple[int, Launch], tuple[int, Launch]]:
    """Return the HTTP port and launch configuration of a seed node and a joining node."""
    made = []
    for name in ("first", "second"):
        node_dir = folder / name
        node_dir.mkdir()
        port = free_port()
        made.append((port, launch_at(node_dir, port, 64 * MIB)))
    (_, first), (port, second) = made
    (bind,) = [word.partition("=")[2] for word in first.command if word.startswith("-bindPort=")]
    command = [*second.command, f"-seeds=127.0.0.1:{bind}"]
    return made[0], (port, replace(second, command=command))


@contextmanager
def pair(folder: Path, cores: tuple[int, int]) -> Iterator[dict[int, Server]]:
    """Yield a leader and an in-sync follower, keyed by port and pinned to ``cores``."""
    (leader, first), (other, second) = launches(folder)
    with (
        Server(first, folder / "first", cores[0]) as one,
        Server(second, folder / "second", cores[1]) as two,
    ):
        until(lambda: min_isr_size(other) == 2)
        yield {leader: one, other: two}


def form(folder: Path) -> dict[str, float]:
    """Measure the milliseconds until two new nodes form a cluster and accept publishes."""
    (leader, first), (follower, second) = launches(folder)
    is_first_ready, is_second_ready = first.ready, second.ready

    def is_formed() -> bool:
        ready = is_first_ready() and is_second_ready()
        is_one = ready and member_count(leader) == member_count(follower) == 2
        return is_one and accepts_publish(leader) and accepts_publish(follower)

    at_once = replace(first, ready=lambda: True)
    began = time.perf_counter()
    with ExitStack() as running:
        running.enter_context(Server(at_once, folder / "first", SERVER_CORE))
        running.enter_context(
            Server(replace(second, ready=is_formed), folder / "second", LOAD_CORE)
        )
        took = time.perf_counter() - began
    return {"value": took * 1e3}


def min_isr_size(port: int) -> int:
    """Return the smallest in-sync replica count of any slot."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/v1/slots", timeout=5) as response:
        return min(len(row["isr"]) for row in json.load(response)["slots"])


def accepts_publish(port: int) -> bool:
    """Whether the node at ``port`` acknowledges a message."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}{PATH}", b"x")
    try:
        with urllib.request.urlopen(request, timeout=5) as response:
            return bool(response.status == 201)
    except OSError:
        # The node is not listening yet, or returns 503 until it knows the leader.
        return False


def ten(folder: Path) -> dict[str, float]:
    """Measure the formation time of ten nodes on both cores, and the largest node's RSS.

    RSS excludes the predictor process (about 80 MiB), which starts after twelve minutes or on the
    first request.
    """
    seeds, servers = "", {}
    began = time.perf_counter()
    with ExitStack() as running:
        for number in range(NODES):
            node_dir, port = folder / str(number), free_port()
            node_dir.mkdir()
            launch = launch_at(node_dir, port, 100 * MIB)
            command = [*launch.command, *([f"-seeds={seeds}"] if seeds else [])]
            launch = replace(launch, command=command, ready=lambda: True)
            server = Server(launch, node_dir, SERVER_CORE, LOAD_CORE)
            servers[port] = running.enter_context(server)
            seeds = seeds or f"127.0.0.1:{(node_dir / 'cluster-port').read_text()}"
        for port, server in servers.items():
            while not (accepts_publish(port) and member_count(port) == NODES):
                assert server.process.poll() is None, server.tail()
                assert time.perf_counter() - began < FORM_S_MAX, server.tail()
                time.sleep(0.01)
        took = time.perf_counter() - began
        trees = [server.tree() for server in servers.values()]
        held = [sum(memory_bytes(pid, "status", ("VmRSS:",)) for pid in tree) for tree in trees]
    return {"value": took, "memory_mib": max(held) / MIB, "processes": max(map(len, trees))}


def ten_memory(folder: Path) -> dict[str, float]:
    """Run ``ten`` and report memory as the value."""
    found = ten(folder)
    return {
        "value": found["memory_mib"],
        "formed_s": found["value"],
        "processes": found["processes"],
    }


def third(folder: Path) -> dict[str, float]:
    """Measure the seconds from a third node's start until every slot has three replicas in sync."""
    nodes: list[Node] = []
    with ExitStack() as stack:
        for name in NAMES:
            seeds = ",".join(f"127.0.0.1:{node.cluster_port}" for node in nodes)
            nodes.append(Node(folder, name, seeds))
            stack.callback(nodes[-1].stop)
            began = time.perf_counter()
            nodes[-1].start()
        ready = time.perf_counter()
        until(lambda: all(is_in_sync(node) for node in nodes))
        took = time.perf_counter()
    return {"value": took - began, "after_ready_s": took - ready}


def subscribe(folder: Path) -> dict[str, float]:
    """Measure worst-case subscription propagation over all permutations of three nodes."""
    known_s, given_s = [], []
    with three(folder) as nodes:
        for topic, order in zip(scale_out.TOPICS, cycle(permutations(nodes.values()))):
            found = time_propagation(topic, *(node.port for node in order))
            known_s.append(found[0])
            given_s.append(found[1])
    return {"value": max(*known_s, *given_s), "known_s": max(known_s), "given_s": max(given_s)}


def time_propagation(topic: str, first: int, second: int, third: int) -> tuple[float, float]:
    """Time until ``second`` sees a subscription from ``first`` and a message from ``third``."""
    path = f"/v1/subscriptions/{topic}"
    made = json.dumps({"topics": [topic]})
    until(lambda: send_request(first, "PUT", path, made)[0] in {200, 201})
    made_s = time.perf_counter()
    until(lambda: send_request(second, "GET", path)[0] == 200)
    known_s = time.perf_counter() - made_s
    scale_out.put(third, topic, b"handed on", topic)
    published_s = time.perf_counter()
    until(lambda: b"handed on" in send_request(second, "POST", f"{path}:pull", "{}")[1])
    return known_s, time.perf_counter() - published_s


def route_hits(port: int) -> float:
    """Return the node's route cache hit ratio."""
    _, data = send_request(port, "GET", "/metrics")
    router = json.loads(data)["router"]
    hits, misses = router["cache_hit_count"], router["cache_miss_count"]
    return float(hits / (hits + misses))


class LoadResult(NamedTuple):
    """Result of one load run against one of the two nodes."""

    rate: float
    leader_us: float
    """CPU time per message on the leader's core; ``other_us`` covers the other core."""
    other_us: float
    route_hits: float

    @property
    def cpu_us(self) -> float:
        """CPU time per message on both cores."""
        return self.leader_us + self.other_us


def alternate_load(
    folder: Path, command: list[str], cores: tuple[int, int]
) -> tuple[LoadResult, LoadResult]:
    """Alternate the load between leader and follower and return the medians of each."""
    folder.mkdir()
    found: dict[int, list[LoadResult]] = {}
    with pair(folder, cores) as nodes:
        for at in range(ROUNDS):
            for port in nodes if at % 2 else reversed(nodes):
                before = [node.cpu() for node in nodes.values()]
                report = run_load(load_command(command, f"127.0.0.1:{port}", LOAD_S))
                check(report)
                used = [
                    node.cpu().since(was) for node, was in zip(nodes.values(), before, strict=True)
                ]
                busy_s = [each.user_s + each.system_s for each in used]
                busy_s[cores.index(LOAD_CORE)] += report["generator_cpu_s"]
                leader_us, other_us = (each * 1e6 / report["total"] for each in busy_s)
                turn = LoadResult(report["rate"], leader_us, other_us, route_hits(port))
                found.setdefault(port, []).append(turn)
        leader, follower = (
            LoadResult(*map(median, zip(*found[port], strict=True))) for port in nodes
        )
    return leader, follower


def forward(folder: Path, words: tuple[str, ...], path: str = PATH) -> dict[str, float]:
    """Compare the throughput and CPU cost of forwarded and direct publishes."""
    command = ["http-post", "--path", path, *words]
    leader, follower = alternate_load(folder / "apart", command, (SERVER_CORE, LOAD_CORE))
    loaded_leader, dedicated_follower = alternate_load(
        folder / "swapped", command, (LOAD_CORE, SERVER_CORE)
    )
    return {
        "value": dedicated_follower.rate / leader.rate,
        "leader": leader.rate,
        "forwarded": dedicated_follower.rate,
        "beside_load": follower.rate / leader.rate,
        "leader_beside_load": dedicated_follower.rate / loaded_leader.rate,
        "cpu_us": leader.cpu_us,
        "forwarded_cpu_us": follower.cpu_us,
        "cpu_ratio": leader.cpu_us / follower.cpu_us,
        "core_ratio": max(leader.leader_us, leader.other_us)
        / max(follower.leader_us, follower.other_us),
        "route_hits": min(
            turn.route_hits for turn in (leader, follower, loaded_leader, dedicated_follower)
        ),
    }


FIGURES: dict[str, Benchmark] = {
    "cluster-form": ("time to form a two-node cluster", "ms", form),
    "cluster-ten": (
        "time to form a ten-node cluster",
        "s",
        ten,
    ),
    "cluster-ten-memory": ("RSS of the largest of ten nodes that have formed", "MiB", ten_memory),
    "third-node": (
        "from the start of a third node until each slot has three replicas in sync",
        "s",
        third,
    ),
    "cluster-subscribe": (
        "subscribe on one node of three, publish on another one, read on the third",
        "s",
        subscribe,
    ),
    "forward-publish": (
        "single publishes forwarded by a follower, 64 connections",
        "× to the leader",
        partial(forward, words=SINGLY),
    ),
    "forward-batch": (
        f"binary batches of {BATCH} forwarded by a follower",
        "× to the leader",
        partial(forward, words=(*BATCHES, *PIPELINED)),
    ),
    "fourth-node-join": ("p99 of publishes while a fourth node joins", "× before", scale_out.join),
    "fourth-node-copy": (
        "p99 of publishes while a fourth node copies its share of 256 MiB",
        "× before",
        scale_out.copy,
    ),
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.cluster", __doc__ or "", FIGURES))
