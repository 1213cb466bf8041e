"""Simulate whole nodes. Run ``python -m tests.simulation --help`` for the options."""

import argparse
import sys
from pathlib import Path

from tests.simulation.preload import ensure_preloaded


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.simulation", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, help="run this seed, and keep its logs and trace")
    add("--plan", type=Path, nargs="+", default=[], help="run saved plans in the same way")
    add("--seeds", type=int, default=4, help="the number of seeds (default: 4)")
    add("--first", type=int, help="the first seed (default: random)")
    add("--seconds", type=float, default=float("inf"), help="start no seed after this time")
    add("--steps", type=int, default=60, help="steps on one node (default: 60); clusters run half")
    add("--jobs", action="store_true", help="run seeds of tests/simulation/job_lifecycle.py")
    add("--job-steps", action="store_true", help="run seeds of tests/simulation/step_lifecycle.py")
    add("--replicas", action="store_true", help="run seeds of tests/simulation/replica_faults.py")
    add("--replay", action="store_true", help="run twice, and require the same trace")
    add("--keep-going", action="store_true", help="continue after a failed seed")
    add("--shrink", type=float, default=0, metavar="S", help="shrink a failure for S seconds")
    add("--bug", help="plant a bug of tests/simulation/planted.py")
    add("--scenario", metavar="NAME", help="run a scenario of tests/simulation/scenarios.py")
    add("--output", type=Path, default=Path("build/simulation"), help="where to keep logs")
    return parser.parse_args()


def main() -> int:
    options = parse_options()
    ensure_preloaded()
    from tests.simulation.timers import shorten_timers

    shorten_timers()
    from tests.simulation.command import run_command

    return run_command(options)


if __name__ == "__main__":
    sys.exit(main())
