"""``python -m bench.replicas [name …]``: compare three nodes with three JetStream servers.

Both clusters run on this machine. The load alternates between their leaders: 64 publishers that
each wait for an ack. Servers may use both cores; the generator uses core 1.

``replicas-unsynced`` compares ``quorum`` (two of three copies in memory) with JetStream's default
file storage, which syncs every two minutes. ``replicas-levels`` compares ``quorum-disk`` with
``quorum``. ``bench.sustained`` compares both systems with fsync.

``cpu_us`` is the CPU time per message of the nodes and the generator; ``kernel_us`` is the nodes'
system time within it. ``ceiling`` and ``ceiling_ratio`` are the rate and ratio that this cost would
allow if no core were ever idle.
"""

import os
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from bench.failover import topic_row
from bench.nodes import NAMES, send_request, three, until
from bench.peers.measure import LOAD_CORE, SERVER_CORE, binary_of, check, load_command, run_load
from bench.peers.process import Launch, Server, returns_200
from bench.peers.systems import SYSTEMS, create_stream
from bench.runner import Benchmark, run_benchmarks
from tests.support.ports import free_port

PUBLISHERS = 64
ROUNDS = 5
LOAD_S = 2.0
PLACEMENT_S = 30.0
PATH = "/v1/topics/t/messages?durability="
SPRAWL_LOAD = ("http-post", "--connections", str(PUBLISHERS), "--path")
JETSTREAM_LOAD = (
    "jetstream-pub",
    "--connections",
    str(PUBLISHERS),
    "--batch",
    "1",
    "--window",
    "1",
)


@contextmanager
def jetstream_cluster(
    folder: Path, options: str = "", max_bytes: int = -1
) -> Iterator[tuple[list[int], list[Server]]]:
    """Start a three-replica JetStream stream, and yield the ports, leader first, and the servers."""
    binary = binary_of(SYSTEMS["jetstream"])
    ports, routes, monitors = ({name: free_port() for name in NAMES} for _ in range(3))
    peers = ", ".join(f"nats-route://127.0.0.1:{port}" for port in routes.values())

    def is_formed() -> bool:
        return all(returns_200(f"http://127.0.0.1:{port}/healthz") for port in monitors.values())

    servers = []
    with ExitStack() as stack:
        for name in NAMES:
            node_dir = folder / f"nats-{name}"
            node_dir.mkdir()
            config = node_dir / "nats.conf"
            config.write_text(
                f"server_name: {name}\nhost: 127.0.0.1\nport: {ports[name]}\n"
                f"http: 127.0.0.1:{monitors[name]}\n"
                f"cluster {{ name: c, host: 127.0.0.1, port: {routes[name]}, routes: [{peers}] }}\n"
                f'jetstream {{ store_dir: "{node_dir}/js", max_mem: 1G, max_file: 20G{options} }}\n'
            )
            # Readiness requires the other servers, so wait only after starting the last.
            ready = is_formed if name == NAMES[-1] else lambda: True
            launch = Launch([binary, "-c", str(config)], ready)
            servers.append(stack.enter_context(Server(launch, node_dir, SERVER_CORE, LOAD_CORE)))
        leader = _create_replicated_stream(ports[NAMES[0]], max_bytes)
        yield [ports[name] for name in sorted(NAMES, key=lambda name: name != leader)], servers


def _create_replicated_stream(port: int, max_bytes: int) -> str:
    """Return the stream's leader. Healthy servers count as offline until their first report."""
    deadline_s = time.monotonic() + PLACEMENT_S
    while True:
        try:
            return str(create_stream(port, "file", len(NAMES), max_bytes)["cluster"]["leader"])
        except OSError as error:
            if "peer offline" not in str(error) or time.monotonic() > deadline_s:
                raise
        time.sleep(0.5)


def compare(folder: Path) -> dict[str, float]:
    """Alternate the load between the clusters and return the median rates and their ratio."""
    path = PATH + "quorum"
    rates: dict[int, list[float]] = {}
    costs: list[float] = []
    kernel_costs: list[float] = []
    with three(folder) as nodes, jetstream_cluster(folder) as ((peer, *_), _):
        node = nodes[topic_row(nodes["one"])["leader"]].port
        # `quorum` requests use a stronger level until the cluster has enabled `quorum`.
        until(lambda: b'"reached":"quorum"' in send_request(node, "POST", path, "first")[1])
        words = {node: (*SPRAWL_LOAD, path), peer: JETSTREAM_LOAD}
        for at in range(ROUNDS):
            for port in (node, peer) if at % 2 else (peer, node):
                before = [each.cpu() for each in nodes.values()]
                report = run_load(load_command(words[port], f"127.0.0.1:{port}", LOAD_S))
                check(report)
                rates.setdefault(port, []).append(report["rate"])
                if port == node:
                    pairs = zip(nodes.values(), before, strict=True)
                    used = [each.cpu().since(was) for each, was in pairs]
                    kernel_s = sum(each.system_s for each in used)
                    used_s = kernel_s + sum(each.user_s for each in used)
                    kernel_costs.append(kernel_s * 1e6 / report["total"])
                    costs.append((used_s + report["generator_cpu_s"]) * 1e6 / report["total"])
        ours_rate, theirs_rate, cpu_us = median(rates[node]), median(rates[peer]), median(costs)
    ceiling = (os.cpu_count() or 1) * 1e6 / cpu_us
    return {
        "value": ours_rate / theirs_rate,
        "sprawl": ours_rate,
        "jetstream": theirs_rate,
        "cpu_us": cpu_us,
        "kernel_us": median(kernel_costs),
        "ceiling": ceiling,
        "ceiling_ratio": ceiling / theirs_rate,
    }


def levels(folder: Path) -> dict[str, float]:
    """Alternate between the durability levels and return the median rates and their ratio."""
    rates: dict[str, list[float]] = {"quorum": [], "quorum-disk": []}
    with three(folder) as nodes:
        port = nodes[topic_row(nodes["one"])["leader"]].port
        until(
            lambda: b'"reached":"quorum"' in send_request(port, "POST", f"{PATH}quorum", "first")[1]
        )
        for at in range(ROUNDS):
            for level in sorted(rates, reverse=at % 2 == 0):
                command = load_command((*SPRAWL_LOAD, PATH + level), f"127.0.0.1:{port}", LOAD_S)
                report = run_load(command)
                check(report)
                rates[level].append(report["rate"])
    quorum, synced = (median(found) for found in rates.values())
    return {"value": synced / quorum, "quorum": quorum, "quorum-disk": synced}


FIGURES: dict[str, Benchmark] = {
    "replicas-unsynced": (
        "single publishes to three nodes at quorum, against JetStream R3 with default settings",
        "× JetStream",
        compare,
    ),
    "replicas-levels": (
        "single publishes to three nodes at quorum-disk, against the same at quorum",
        "× quorum",
        levels,
    ),
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.replicas", __doc__ or "", FIGURES))
