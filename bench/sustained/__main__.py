"""The command line of the sustained benchmarks."""

import argparse
import sys
from pathlib import Path

from bench import sustained
from bench.peers.measure import build_load
from bench.results import RESULTS
from bench.sustained import report
from bench.sustained.meter import FULL_RUN_S, WARMUP_S_MAX
from bench.sustained.rows import ROWS
from bench.sustained.runner import Runner, exit_on_sigterm


def parse_options() -> argparse.Namespace:
    rows = (f"  {row.name:20} {row.title} [{' '.join(row.sides)}]" for row in ROWS.values())
    parser = argparse.ArgumentParser(
        prog="python -m bench.sustained",
        description=sustained.__doc__,
        epilog="\n".join(["rows and their systems:", *rows]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help="default: all")
    parser.add_argument(
        "--seconds", type=float, default=FULL_RUN_S, help="measured time per sample"
    )
    parser.add_argument(
        "--warmup-seconds",
        type=float,
        default=WARMUP_S_MAX,
        help=f"the longest wait for Kafka's JIT compiler, per sample (default: {WARMUP_S_MAX:g})",
    )
    parser.add_argument("--rounds", type=int, default=3, help="make perf requires 3")
    parser.add_argument("--systems", nargs="+", default=[], help="run only these systems")
    parser.add_argument(
        "--results",
        type=Path,
        help=f"default: perf/results, unless --systems is set or --seconds is below {FULL_RUN_S:g}",
    )
    options = parser.parse_args()
    if unknown := set(options.rows) - set(ROWS):
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}; see --help")
    options.rows = [ROWS[name] for name in options.rows or ROWS]
    if unknown := set(options.systems).difference(*(row.sides for row in options.rows)):
        parser.error(f"these rows have no system {', '.join(sorted(unknown))}; see --help")
    if options.seconds <= 0 or options.rounds <= 0:
        parser.error("--seconds and --rounds must be positive")
    if options.results is None and options.seconds >= FULL_RUN_S and not options.systems:
        options.results = RESULTS
    return options


def main() -> int:
    """Measure the rows. Return 1 if a system has no valid result."""
    options = parse_options()
    exit_on_sigterm()
    build_load()
    runner, results = Runner(options.seconds, options.rounds, options.warmup_seconds), []
    for row in options.rows:
        wanted = options.systems or [name for name in row.sides if not row.sides[name].is_optional]
        if names := [name for name in row.sides if name in wanted]:
            results.append(runner.measure(row, names))
            print(report.table(results[-1]), end="\n\n", flush=True)
            # A failed run must not replace the published result.
            has_failed = any("note" in entry for entry in results[-1]["systems"].values())
            if options.results and not (has_failed and options.results == RESULTS):
                report.ResultFile(options.results, row.name, names).write(results[-1])
    print(report.against_targets(results))
    return int(any("note" in entry for one in results for entry in one["systems"].values()))


if __name__ == "__main__":
    sys.exit(main())
