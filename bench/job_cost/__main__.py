"""Run the rows and save their results."""

import argparse
import tempfile
from pathlib import Path

from bench.builds import baseline_build
from bench.job_cost.measure import Timing, measure_row
from bench.job_cost.rows import BASELINE, MAIN_ROWS, ROWS
from bench.peers.measure import Invalid, Missing
from bench.results import RESULTS
from bench.runner import record_row

PROGRAM = "python -m bench.job_cost"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog=PROGRAM,
        description="Measure the cost of a job in a mostly empty queue.",
        epilog="rows:\n" + "\n".join(f"  {name:24}{row.title}" for name, row in ROWS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("rows", nargs="*", choices=ROWS, metavar="ROW", help=f"default: {' '.join(MAIN_ROWS)}")
    add("--rounds", type=int, default=Timing.rounds)
    add("--seconds", type=float, default=Timing.load_s, help="of load, per system and round")
    add("--idle-seconds", type=float, default=Timing.idle_s, help="without jobs, per round")
    add("--settle-seconds", type=float, default=Timing.settle_s, help="between start and rounds")
    add("--systems", type=lambda text: text.split(","), help="run only these, such as sprawl")
    add("--top", type=int, default=0, metavar="N", help="list the N most called Python functions")
    add("--results", type=Path, default=RESULTS)
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    timing = Timing(options.rounds, options.seconds, options.idle_seconds, options.settle_seconds)
    for name in options.rows or MAIN_ROWS:
        row = ROWS[name]
        wanted = options.systems or [
            system for system in row.systems if system != BASELINE or baseline_build()
        ]
        systems = {system: one for system, one in row.systems.items() if system in wanted}
        if not systems:
            raise SystemExit(f"bench: {name} has only the systems {', '.join(row.systems)}")
        with tempfile.TemporaryDirectory(prefix="sprawl-bench-") as folder:
            try:
                samples = measure_row(systems, row.metric, timing, Path(folder), options.top)
            except (Invalid, Missing) as error:
                raise SystemExit(f"bench: {name}: {error}") from error
        command = (
            f"{PROGRAM} {name} --rounds {timing.rounds} --seconds {timing.load_s:g} "
            f"--idle-seconds {timing.idle_s:g} --settle-seconds {timing.settle_s:g}"
        )
        description = {"row": name, "title": row.title, "unit": row.unit, "reproduce": command}
        record_row(options.results, description, samples, ["sprawl", "redis", "jetstream"])


if __name__ == "__main__":
    main()
