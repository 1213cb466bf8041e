"""Measure the cost of dead-lettering jobs: ``python -m bench.dead_letters``.

One worker pulls a backlog of 1 KB jobs with distinct keys, 1,000 at a time. It acknowledges them in
one subscription, and terminates them with a reason in another. ``value`` is the time until every
dead letter is stored, divided by the time of acknowledging. Both times are medians of five runs.
``term_cpu_us`` and ``ack_cpu_us`` are the CPU time of all nodes per job.

``dead-letters-10x`` has ten times the backlog, which exceeds the memory tier.
``dead-letters-cluster`` spreads twelve partitions over three nodes.
"""

from functools import partial
from pathlib import Path
from statistics import mean, median

from bench.pull_workers import Usage, Workload, drain, started_nodes
from bench.runner import run_benchmarks
from bench.webhooks import publish_backlog

JOBS = 10_000
RUNS = 5


def measure(folder: Path, count: int = JOBS, nodes_count: int = 1) -> dict[str, float]:
    """Start the nodes, publish ``count`` jobs, and time acknowledging and terminating them."""
    usages: dict[str, list[Usage]] = {"ack": [], "term": []}
    with started_nodes(folder, nodes_count) as (nodes, http):
        if nodes_count > 1:
            http.put("topics/jobs", json={"partitions": 12}).raise_for_status()
        publish_backlog(http, count)
        for run in range(RUNS):
            for verb, taken in usages.items():
                workload = Workload(verb, pull_size=1_000, workers_count=1)
                taken.append(drain(nodes, http, f"{verb}-{run}", count, workload))
    ack_s, term_s = (median(one.elapsed_s for one in taken) for taken in usages.values())
    ack_cpu_s, term_cpu_s = (mean(one.cpu_s for one in taken) for taken in usages.values())
    return {
        "value": term_s / ack_s,
        "term_s": term_s,
        "ack_s": ack_s,
        "term_cpu_us": term_cpu_s / count * 1e6,
        "ack_cpu_us": ack_cpu_s / count * 1e6,
    }


TITLE = "time to terminate jobs, relative to acknowledging them"
FIGURES = {
    "dead-letters": (TITLE, "ratio", partial(measure, count=JOBS)),
    "dead-letters-10x": (f"{TITLE}, from disk", "ratio", partial(measure, count=10 * JOBS)),
    "dead-letters-cluster": (f"{TITLE}, on three nodes", "ratio", partial(measure, nodes_count=3)),
}

if __name__ == "__main__":
    raise SystemExit(
        run_benchmarks("bench.dead_letters", TITLE, FIGURES, uses_load_generator=False)
    )
