"""Run the selected rows and save their results."""

import argparse
import sys
from functools import partial
from itertools import product

from bench.peers.measure import Invalid
from bench.queues import delays, fair, key_order, retries
from bench.queues.workload import Workload
from bench.results import RESULTS
from bench.runner import Benchmark, Comparison, run_benchmarks

TITLE = "queues with many retrying, delayed or blocked jobs"


def rows_of(workload: Workload) -> dict[str, Benchmark | Comparison]:
    """Return all rows by the name of their result."""
    rows: dict[str, Benchmark | Comparison] = {
        "retries-unkeyed": (
            "rate while other jobs wait for a retry",
            "ratio",
            partial(retries.measure, workload, has_keys=False),
        ),
        "retries-keyed": (
            "rate while other keys wait for a retry",
            "ratio",
            partial(retries.measure, workload, has_keys=True),
        ),
        "delays-lateness": (
            "worst lateness of randomly delayed jobs",
            "s",
            partial(delays.measure_lateness, workload),
        ),
        "delays-rate": (
            "JavaScript worker on randomly delayed jobs",
            "jobs/s",
            {
                "sprawl": partial(delays.measure_sprawl_worker, workload),
                "bullmq": partial(delays.measure_bullmq_worker, workload),
            },
        ),
        "blocked-keys": (
            "delivery of a new key behind ten blocked keys",
            "ms",
            partial(key_order.measure_blocked, workload),
        ),
    }
    for count in (1_000, 50):
        rows[f"skewed-keys-{count}"] = (
            f"CPU per job with {count:,} skewed keys, relative to no keys",
            "ratio",
            partial(key_order.measure_skewed, workload, keys_count=count),
        )
    layouts = [(1, "sequential"), *product((10, 1_000), ("interleaved", "sequential"))]
    for tier, (count, layout) in product(("memory", "disk"), layouts):
        rows[f"fair-{tier}-{count}-{layout}"] = (
            f"fair relative to plain delivery from {tier}",
            "ratio",
            partial(
                fair.measure,
                workload,
                is_on_disk=tier == "disk",
                keys_count=count,
                is_interleaved=layout == "interleaved",
            ),
        )
    suffix = "" if workload.scale == 1 else f"-{workload.scale:g}x"
    return {name + suffix: row for name, row in rows.items()}


def main() -> int:
    """Run the rows named on the command line (default: all). Return 1 if any of them fails."""
    parser = argparse.ArgumentParser(prog="python -m bench.queues", description=TITLE)
    parser.add_argument("names", nargs="*", metavar="row", help="a row, or the start of its name")
    parser.add_argument("--scale", type=float, default=Workload.scale)
    parser.add_argument("--pull-size", type=int, default=Workload.pull_size)
    parser.add_argument("--rounds", default="1")
    parser.add_argument("--results", default=str(RESULTS))
    options = parser.parse_intermixed_args()
    if not (options.scale > 0 and options.pull_size > 0):
        parser.error("--scale and --pull-size must be positive")
    rows = rows_of(Workload(options.scale, options.pull_size))
    selected: list[str] = []
    for name in options.names:
        matching = [row for row in rows if f"{row}-".startswith(f"{name}-")]
        if not matching:
            parser.error(f"no row is named {name!r}; the rows are {', '.join(rows)}")
        selected += matching
    program = f"bench.queues --scale {options.scale:g} --pull-size {options.pull_size}"
    status = 0
    for row in selected or rows:
        words = [row, "--rounds", options.rounds, "--results", options.results]
        try:
            run_benchmarks(program, TITLE, rows, words, uses_load_generator=False)
        except Invalid as error:
            print(f"{row}: failed: {error}", flush=True)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
