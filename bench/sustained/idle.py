"""Measure the CPU time of a cluster that has a topic but no traffic."""

import json
import time
from collections.abc import Sequence
from contextlib import ExitStack
from statistics import fmean

import psutil

from bench.nodes import is_spread, send_request
from bench.peers.measure import Invalid, Sample
from bench.sustained.meter import BOTH_CORES, MIB, Run, anonymous_bytes
from bench.sustained.sprawl_cluster import start_sprawl
from bench.sustained.topic import NAME, PARTITIONS
from tests.support.nodes.process import NodeProcess

# Lets the work that follows startup end, such as loading the forecast model.
SETTLE_S = 15.0
# Nodes that join together. One by one, each would move replicas again.
GROUP_SIZE = 6
JOIN_S_MAX = 120


def four_nodes(run: Run) -> Sample:
    """Return the CPU use and the memory of a node in a cluster of four."""
    with start_sprawl(run.directory, 4, BOTH_CORES) as cluster:
        cluster.create_topic(partitions=PARTITIONS)
        sample = _measure([server.process.pid for server in cluster.servers], run.seconds)
        return sample | {"peak_mib": anonymous_bytes(cluster.servers) / len(cluster.nodes) / MIB}


def many_nodes(count: int, run: Run) -> Sample:
    """Return the CPU use of a node in a cluster of ``count``."""
    nodes: list[NodeProcess] = []
    with ExitStack() as stack:
        for index in range(count):
            seeds = {"SPRAWL_CLUSTER_SEEDS": f"127.0.0.1:{nodes[0].bind_port}"} if nodes else {}
            node = NodeProcess(run.directory / f"n{index}", run.directory / f"n{index}.log", seeds)
            nodes.append(stack.enter_context(node))
            # Forked nodes would share their memory, and so their CPU caches.
            node.may_fork = False
            if index:
                node.spawn()
            else:
                node.start()
            if len(nodes) % GROUP_SIZE == 0 or len(nodes) == count:
                _wait_until_spread(nodes)
        config = json.dumps({"partitions": PARTITIONS})
        status, _ = send_request(nodes[0].port, "PUT", f"/v1/topics/{NAME}", config, timeout_s=60)
        if status >= 300 or not status:
            raise Invalid(f"creating the topic returned {status}")
        return _measure([node.pid for node in nodes], run.seconds)


def _wait_until_spread(nodes: Sequence[NodeProcess]) -> None:
    # Poll slowly, because each status request involves every node.
    for _ in range(JOIN_S_MAX):
        if is_spread(nodes[0].port, len(nodes)):
            return
        time.sleep(1)
    raise Invalid(f"{len(nodes)} nodes did not settle within {JOIN_S_MAX} s")


def _measure(pids: Sequence[int], seconds: float) -> Sample:
    """Return the mean and the highest CPU use of these nodes, in percent of a core."""
    time.sleep(SETTLE_S)
    before_s = {pid: _cpu_seconds(pid) for pid in pids}
    time.sleep(seconds)
    percents = [100 * (_cpu_seconds(pid) - before_s[pid]) / seconds for pid in pids]
    mean = fmean(percents)
    return {"value": mean, "idle_percent": mean, "busiest_percent": max(percents)}


def _cpu_seconds(pid: int) -> float:
    """Return the CPU time of a node and its worker processes, including those that have exited."""
    node = psutil.Process(pid)
    return float(sum(sum(one.cpu_times()[:4]) for one in (node, *node.children(recursive=True))))
