"""``python -m bench.scaling [name …]``: compare two clusters that are loaded at the same time.

The ``scaling-*`` rows give every process the same CPU quota, which needs write access to cgroups.
The ``baseline-*`` rows compare this build with the ``sprawl`` program in ``SPRAWL_BASELINE_BIN``.
A throughput row's value is the lower of its ratios for single and batched publishes. Keys with
``base`` describe the smaller cluster or the baseline.

Messages are 1 KiB, and are sent singly and in batches of 100, straight to their leaders. The
publish rows with quotas use 1,024 partitions, logs on tmpfs and one cgroup per process. A run is
invalid if the stored count is wrong, if no node is throttled in 70% of the periods, or if the
generators need over half a core.
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory

from bench.failover import failover
from bench.peers.measure import SERVER_CORE, Missing
from bench.runner import Benchmark, run_benchmarks
from bench.scaling.load import Run, Workload, check_limited_by_quota
from bench.scaling.nodes import Cluster, Shape, cpu_s
from bench.scaling.pulls import scale_pulls
from bench.scaling.quota import cpu_quota
from sprawl.limits import BALANCE_CHECK_S

ROUNDS = 3
ROUND_S = 3.0
IDLE_S = 2.0
# The generators cannot follow leader moves. One workload is too short to start load balancing, and
# this pause resets the balancer's timer before the next.
PAUSE_S = 3 * BALANCE_CHECK_S
KILLS = 5
BATCHES = "--connections 4 --pipeline 4 --form binary --batch 100"
PARTITIONED = (
    Workload("single", 1_024, "--connections 16 --pipeline 32"),
    Workload("batch", 1_024, BATCHES),
)
ONE_PARTITION = (Workload("single", 1, "--connections 64"), Workload("batch", 1, BATCHES))


def compare(
    folder: Path, shapes: tuple[Shape, Shape], workloads: tuple[Workload, ...], cores: float = 0
) -> dict[str, float]:
    """Run each workload on both clusters, with ``cores`` per process unless that is 0."""
    with ExitStack() as stack:
        clusters = [Cluster(stack, folder / str(at), shape) for at, shape in enumerate(shapes)]
        for cluster in clusters:
            cluster.wait()
        figures = dict(zip(("base_idle_ms", "idle_ms"), idle_ms(clusters), strict=True))
        for workload in workloads:
            if cores and workload != workloads[0]:
                time.sleep(PAUSE_S)
            found = side_by_side(clusters, workload, cores)
            figures |= {f"{workload.topic}_{key}": value for key, value in found.items()}
    value = min(figures[f"{workload.topic}_ratio"] for workload in workloads)
    return {key: round(figure, 3) for key, figure in {"value": value, **figures}.items()}


def idle_ms(clusters: list[Cluster]) -> list[float]:
    """Return the mean CPU milliseconds per second of each cluster's idle processes."""
    before = {pid: cpu_s(pid) for cluster in clusters for pid in cluster.pids}
    time.sleep(IDLE_S)
    return [fmean(cpu_s(pid) - before[pid] for pid in one.pids) * 1e3 / IDLE_S for one in clusters]


def side_by_side(clusters: list[Cluster], workload: Workload, cores: float) -> dict[str, float]:
    """Return the median ratio of the two clusters' rates, and the medians of each."""
    runs = [Run(cluster, workload) for cluster in clusters]
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        quotas = [
            [stack.enter_context(cpu_quota(pid, cores)) for pid in cluster.pids if cores]
            for cluster in clusters
        ]
        rounds = [list(pool.map(Run.measure, runs, [ROUND_S] * 2, quotas)) for _ in range(ROUNDS)]
    figures = {"ratio": median(other["per_s"] / base["per_s"] for base, other in rounds)}
    for prefix, run, samples in zip(("base_", ""), runs, zip(*rounds, strict=True), strict=True):
        medians = {key: median(sample[key] for sample in samples) for key in samples[0]}
        if cores:
            check_limited_by_quota(medians)
        figures |= {prefix + key: value for key, value in (medians | run.finish()).items()}
    return figures


def scale(_folder: Path, shapes: tuple[Shape, Shape], cores: float = 0.1) -> dict[str, float]:
    """Compare two sizes under CPU quotas. The logs are on tmpfs, since all nodes share one disk."""
    with TemporaryDirectory(prefix="sprawl-bench-", dir="/dev/shm") as folder:
        return compare(Path(folder), shapes, PARTITIONED, cores)


def baseline_binary() -> str:
    """Return the program to compare with."""
    if not (binary := os.environ.get("SPRAWL_BASELINE_BIN")):
        raise Missing("set SPRAWL_BASELINE_BIN to the sprawl program to compare with")
    return binary


def against_baseline(folder: Path, nodes: int) -> dict[str, float]:
    """Compare the builds on one partition, where spreading leaders cannot help."""
    # On a shared CPU, noise slows both alike.
    shape = Shape(nodes, cpus=(SERVER_CORE,))
    return compare(folder, (shape._replace(binary=baseline_binary()), shape), ONE_PARTITION)


def failover_against_baseline(folder: Path) -> dict[str, float]:
    """Compare the median time from killing a leader to the next acknowledged publish."""
    folders, binaries = (folder / "base", folder / "current"), (baseline_binary(), None)
    with ThreadPoolExecutor() as pool:
        base, current = pool.map(failover, folders, [KILLS] * 2, binaries)
    return {
        "value": current["median_s"] / base["median_s"],
        "base_median_s": base["median_s"],
        "median_s": current["median_s"],
        "base_longest_s": base["value"],
        "longest_s": current["value"],
    }


FIGURES: dict[str, Benchmark] = {
    "scaling-6": ("six nodes", "× three nodes", partial(scale, shapes=(Shape(3), Shape(6)))),
    "scaling-12": ("twelve nodes", "× three nodes", partial(scale, shapes=(Shape(3), Shape(12)))),
    "scaling-pulls": ("one subscription on six nodes", "× three nodes", scale_pulls),
    "scaling-processes": (
        "one node with two processes",
        "× one process",
        partial(scale, shapes=(Shape(1), Shape(1, processes=2)), cores=0.25),
    ),
    "baseline-1": ("one node", "× the baseline", partial(against_baseline, nodes=1)),
    "baseline-3": ("three nodes", "× the baseline", partial(against_baseline, nodes=3)),
    "baseline-failover": ("median failover time", "× the baseline", failover_against_baseline),
}


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.scaling", __doc__ or "", FIGURES))
