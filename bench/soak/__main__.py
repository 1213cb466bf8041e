"""The command line of the soak test."""

import argparse
import logging
import sys
from pathlib import Path
from typing import Any

from bench import soak
from bench.results import RESULTS
from bench.soak.run import Soak
from bench.sustained.report import ResultFile
from bench.sustained.runner import exit_on_sigterm

MINUTES_MIN, FULL_RUN_MINUTES = 2, 60


def format_sample(sample: dict[str, Any]) -> str:
    def per_node(name: str, scale: float = 1) -> str:
        return " ".join(f"{node[name] * scale:.0f}" for node in sample["nodes"])

    return (
        f"minute {sample['minute']:4.1f}: p99 {sample['p99_ms']:.1f} ms;"
        f" memory {per_node('memory_mib')} MiB,"
        f" {per_node('node_memory_mib')} without workers; descriptors {per_node('descriptors')};"
        f" disk {per_node('disk_used_bytes', 2**-20)} MiB;"
        f" clients {per_node('client_connections')}; backlog {sum(sample['backlogs'].values())}"
    )


def main() -> int:
    """Run the soak test. Return 1 if a check fails."""
    parser = argparse.ArgumentParser(prog="python -m bench.soak", description=soak.__doc__)
    parser.add_argument("--minutes", type=float, default=FULL_RUN_MINUTES)
    parser.add_argument("--results", type=Path, help="default: perf/results, for a full hour")
    parser.add_argument(
        "--history-days", type=int, default=0, help="start from a generated directory bucket"
    )
    parser.add_argument("--load", type=float, default=1, help="a factor for all request rates")
    options = parser.parse_args()
    if not options.load > 0:
        parser.error(f"--load is {options.load:g}, but must be above 0")
    if options.minutes < MINUTES_MIN:
        parser.error(f"--minutes is {options.minutes:g}, but must be at least {MINUTES_MIN}")
    directory = options.results or (RESULTS if options.minutes >= FULL_RUN_MINUTES else None)
    file = ResultFile(directory, "soak", ["sprawl"]) if directory else None
    printed = 0

    def save(result: dict[str, Any]) -> None:
        nonlocal printed
        for sample in result["samples"][printed:]:
            print(format_sample(sample), flush=True)
        printed = len(result["samples"])
        if file:
            file.write(result)

    logging.basicConfig(format="%(asctime)s %(message)s")
    exit_on_sigterm()
    run = Soak(options.minutes * 60, save, options.history_days, options.load)
    run.run()
    result = run.result
    print(f"acknowledged: {result['acknowledged']}\nold reads by tier: {dict(result['reads'])}")
    print(f"numbered stream: {result['sequence']['sent']:,} messages; {result['kills']} kills")
    print(f"Python jobs: {dict(result['jobs'])}; JavaScript jobs: {result['javascript']['sent']:,}")
    ratios = ", ".join(f"{name} {ratio:.2f}×" for name, ratio in result["growth"].items())
    remark = "" if result["has_steady_state"] else " (not judged: the run is too short)"
    print(f"last third against middle third: {ratios}{remark}")
    print("\n".join(f"FAILED: {failure}" for failure in result["failures"]) or "passed")
    return 1 if result["failures"] else 0


if __name__ == "__main__":
    sys.exit(main())
