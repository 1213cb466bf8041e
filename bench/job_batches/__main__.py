"""Measure job batches on one node. The server runs on CPU 0, and the Node.js client on CPU 1.

``job-batch-overhead`` is the time from the submission of 10,000 members until their final job runs,
divided by the time to publish and run the same jobs without a job batch. ``cpu_ratio`` compares the
node's CPU time. Each workload runs five times.

``job-batch-idle`` is the CPU time that 100,000 open job batches add to an idle node. Before they are
submitted, the node has the same number of waiting jobs in another subscription. It waits for
``SETTLE_S`` and ``IDLE_S`` in both states, so a run takes more than six minutes.

``job-batch-tree`` is the time from the submission of a tree of 1,000 jobs until its root has run: 9
parents of 10 parents of 10 leaves. BullMQ runs it as a flow, on Redis with ``appendfsync always``.

``SPRAWL_BENCH_SCALE=0.01`` shrinks the first two, to check that they run.
"""

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from bench.builds import current_build
from bench.job_cost.servers import Deployment, redis_server, sprawl_node
from bench.peers.measure import Invalid
from bench.peers.systems import VENV
from bench.runner import run_benchmarks

SCALE = float(os.environ.get("SPRAWL_BENCH_SCALE", "1"))
RUNS = 5
IDLE_S = 60 * min(1, 10 * SCALE)
# The transactional ids of the submissions are deleted within this time.
SETTLE_S = 120 * min(1, 10 * SCALE)

Run = Callable[[str, int], float]
"""Runs a workload of ``load.mjs`` with that many jobs, and returns its duration in seconds."""


@contextmanager
def client(library: str, deployment: Deployment) -> Iterator[Run]:
    """Start the client program of a system."""
    path = current_build().javascript_client if library == "sprawl" else VENV / "js"
    command = ["node", Path(__file__).with_name("load.mjs"), library, path, deployment.urls[0]]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as load:

        def run(workload: str, count: int) -> float:
            assert load.stdout is not None
            print(json.dumps([workload, count]), file=load.stdin, flush=True)
            if not (line := load.stdout.readline()):
                raise Invalid(f"the {library} client exited; has scripts/bench-peers.sh run?")
            return float(line)

        yield run


def cpu_s(deployment: Deployment) -> float:
    used = deployment.servers[0].cpu()
    return used.user_s + used.system_s


def measure_overhead(folder: Path) -> dict[str, float]:
    count = round(10_000 * SCALE)
    seconds: dict[str, list[float]] = {"plain": [], "batch": []}
    cpu: dict[str, list[float]] = {"plain": [], "batch": []}
    with sprawl_node(current_build(), folder) as node, client("sprawl", node) as run:
        # The first run of each warms up the client.
        for _ in range(RUNS + 1):
            for workload, taken in seconds.items():
                before_s = cpu_s(node)
                taken.append(run(workload, count))
                cpu[workload].append(cpu_s(node) - before_s)
    plain_s, batch_s = (median(taken[1:]) for taken in seconds.values())
    plain_cpu_s, batch_cpu_s = (sum(taken[1:]) for taken in cpu.values())
    return {
        "value": batch_s / plain_s,
        "plain_s": plain_s,
        "batch_s": batch_s,
        "cpu_ratio": batch_cpu_s / max(plain_cpu_s, 0.01),
    }


def measure_idle(folder: Path) -> dict[str, float]:
    count, percents = round(100_000 * SCALE), []
    with sprawl_node(current_build(), folder) as node, client("sprawl", node) as run:
        for workload in ("waitingJobs", "openBatches"):
            submit_s = run(workload, count)
            time.sleep(SETTLE_S)
            before_s = cpu_s(node)
            time.sleep(IDLE_S)
            percents.append(100 * (cpu_s(node) - before_s) / IDLE_S)
    without, with_batches = percents
    return {
        "value": with_batches - without,
        "without_percent": without,
        "with_percent": with_batches,
        "submissions_per_s": count / submit_s,
    }


def measure_tree(library: str, folder: Path) -> dict[str, float]:
    server = sprawl_node(current_build(), folder) if library == "sprawl" else redis_server(folder)
    with server as deployment, client(library, deployment) as run:
        _, *taken = (run("tree", 1_000) for _ in range(RUNS + 1))
    return {"value": 1_000 * median(taken)}


FIGURES = {
    "job-batch-overhead": (
        "time of a job batch of 10,000 members, relative to its jobs alone",
        "ratio",
        measure_overhead,
    ),
    "job-batch-idle": ("idle CPU that 100,000 open job batches add", "% of a core", measure_idle),
    "job-batch-tree": (
        "time to run a tree of 1,000 jobs",
        "ms",
        {library: partial(measure_tree, library) for library in ("sprawl", "bullmq")},
    ),
}

if __name__ == "__main__":
    raise SystemExit(
        run_benchmarks("bench.job_batches", "Job batches", FIGURES, uses_load_generator=False)
    )
