"""Drain one subscription's backlog on three nodes and on six, with the same CPU quota per node.

Four workers connect to each node. Each pulls 100 jobs of 1 KB, and acknowledges them in a second
request. ``busiest_cpu_us`` is the CPU time per job of the node that has used the most.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import httpx
import uvloop

from bench.peers.measure import Invalid
from bench.pull_workers import Workload, run_workers
from bench.scaling.nodes import REQUEST_S, Cluster, Shape, cpu_s
from bench.scaling.quota import cpu_quota
from bench.webhooks import publish_backlog

JOBS = 72_000
PARTITIONS = 120
WORKERS_PER_NODE = 4
ROUNDS = 3


def scale_pulls(_folder: Path, cores: float = 0.1) -> dict[str, float]:
    """Compare the rates of both clusters, with ``cores`` per node unless that is 0."""
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        folder = stack.enter_context(TemporaryDirectory(prefix="sprawl-bench-", dir="/dev/shm"))
        clusters = [Cluster(stack, Path(folder, str(nodes)), Shape(nodes)) for nodes in (3, 6)]
        for cluster in clusters:
            cluster.wait()
            cluster.create_topic("jobs", PARTITIONS)
            with _client(cluster) as http:
                publish_backlog(http, JOBS)
        for pid in (pid for cluster in clusters for pid in cluster.pids if cores):
            stack.enter_context(cpu_quota(pid, cores))
        rounds = [list(pool.map(_drain, clusters, [f"work-{at}"] * 2)) for at in range(ROUNDS)]
    figures = {"value": median(other["per_s"] / base["per_s"] for base, other in rounds)}
    for prefix, samples in zip(("base_", ""), zip(*rounds, strict=True), strict=True):
        figures |= {prefix + key: median(one[key] for one in samples) for key in samples[0]}
    return {key: round(figure, 3) for key, figure in figures.items()}


def _client(cluster: Cluster) -> httpx.Client:
    port = next(iter(cluster.ports.values()))
    return httpx.Client(base_url=f"http://127.0.0.1:{port}/v1", timeout=REQUEST_S)


def _drain(cluster: Cluster, name: str) -> dict[str, float]:
    path, ports = f"subscriptions/{name}", list(cluster.ports.values())
    workload = Workload("ack", 100, WORKERS_PER_NODE * len(ports))
    with _client(cluster) as http:
        http.put(path, json={"topics": ["jobs"], "from": "earliest"}).raise_for_status()
        before_s, began_s = list(map(cpu_s, cluster.pids)), time.perf_counter()
        uvloop.run(run_workers(ports, f"/v1/{path}", JOBS, workload))
        elapsed_s = time.perf_counter() - began_s
        used_s = [cpu_s(pid) - one for pid, one in zip(cluster.pids, before_s, strict=True)]
        if backlog := http.get(path).json()["backlog"]:
            raise Invalid(f"{backlog} jobs are unsettled after all were acknowledged")
    return {
        "per_s": JOBS / elapsed_s,
        "cpu_us": sum(used_s) / JOBS * 1e6,
        "busiest_cpu_us": max(used_s) / JOBS * 1e6,
    }
