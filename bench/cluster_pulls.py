"""Measure the CPU cost of a work queue on three nodes: ``python -m bench.cluster_pulls``.

Six workers drain a backlog of 1 KB jobs with distinct keys in twelve partitions. Each pulls 100
jobs and acknowledges them in a second request. They connect to the nodes in turn, as through a load
balancer. ``value`` is the CPU time per job of three nodes together, divided by
that of one node. ``three_cpu_us`` and ``one_cpu_us`` are those times, as means of several runs.

``cluster-pulls-10x`` has ten times the backlog, which exceeds the memory tier.
``cluster-pulls-large`` pulls 1,000 jobs at a time.
"""

from functools import partial
from pathlib import Path

from bench.pull_workers import Workload, drain, started_nodes
from bench.runner import run_benchmarks
from bench.webhooks import publish_backlog

JOBS = 36_000
JOBS_OF_ALL_RUNS = 10 * JOBS
WORKERS = 6


def cpu_us_per_job(folder: Path, nodes_count: int, count: int, pull_size: int) -> float:
    """Start the nodes, publish ``count`` jobs, and drain them in a new subscription for each run."""
    workload, runs = Workload("ack", pull_size, WORKERS), range(JOBS_OF_ALL_RUNS // count)
    with started_nodes(folder / str(nodes_count), nodes_count) as (nodes, http):
        http.put("topics/jobs", json={"partitions": 12}).raise_for_status()
        publish_backlog(http, count)
        used_s = sum(drain(nodes, http, f"work-{run}", count, workload).cpu_s for run in runs)
    return used_s / JOBS_OF_ALL_RUNS * 1e6


def measure(folder: Path, count: int = JOBS, pull_size: int = 100) -> dict[str, float]:
    """Compare three nodes with one."""
    one_us, three_us = (cpu_us_per_job(folder, nodes, count, pull_size) for nodes in (1, 3))
    return {"value": three_us / one_us, "three_cpu_us": three_us, "one_cpu_us": one_us}


TITLE = "CPU time of pulling and acknowledging on three nodes, relative to one"
FIGURES = {
    "cluster-pulls": (TITLE, "ratio", partial(measure, count=JOBS)),
    "cluster-pulls-10x": (f"{TITLE}, from disk", "ratio", partial(measure, count=10 * JOBS)),
    "cluster-pulls-large": (f"{TITLE}, in large pulls", "ratio", partial(measure, pull_size=1_000)),
}

if __name__ == "__main__":
    raise SystemExit(
        run_benchmarks("bench.cluster_pulls", TITLE, FIGURES, uses_load_generator=False)
    )
