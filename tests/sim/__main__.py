"""Run simulated clusters and print statistics. Exit with status 1 if an invariant is violated.

``--first 7 --seeds 1`` replays one seed. ``--bug NAME`` first injects a bug, which should make the
run fail.
"""

import argparse
import datetime
import json
import os
import platform
import sys
import tempfile
import time
from pathlib import Path

from tests.sim.cover import LINES_MIN, report_coverage
from tests.sim.planted import BUGS
from tests.sim.runner import Report, find_bug, format_failures, run

# Most bugs are detected within twenty seeds, and the rarest within a few hundred.
BUG_SEEDS_MAX = 2_000
LONG_SEEDS_MIN = 20_000


def _write_report(
    folder: Path, report: Report, took_s: float, command: str, lines_percent: float, nodes: int
) -> None:
    """Write the statistics in the fault tests' format. ``--lines`` gets its own row."""
    row, title = "fault-simulation", "deterministic cluster simulation"
    figures: dict[str, float] = {
        "seeds": report.seeds,
        "clusters of two beside them": report.pairs,
        "virtual_hours": round(report.virtual_s / 3600, 1),
        "events": report.events,
        "publishes": report.publishes,
        "acknowledged": report.acks,
        "at quorum": report.acks_quorum,
        "of these lost with the memory of most": report.lost,
        "leader_changes": report.leader_changes,
        "failed": len(report.failures),
        "seconds": round(took_s),
    }
    if report.seeds >= LONG_SEEDS_MIN:
        row, title = f"{row}-long", "deterministic cluster simulation, long run"
    if nodes:
        row, title = "fault-simulation-large", f"cluster simulation with {nodes} nodes"
    if lines_percent:
        row, title = f"{row}-lines", "line coverage of the cluster simulation"
        figures = {"seeds": report.seeds, "percent": round(lines_percent, 1)}
    _write(folder, row, title, command, figures)


def _write(folder: Path, row: str, title: str, command: str, figures: dict[str, float]) -> None:
    day = datetime.datetime.now(datetime.UTC).date().isoformat()
    result = {
        "row": row,
        "title": title,
        "command": command,
        "date": day,
        "machine": f"{platform.system()} {platform.release()}, {os.cpu_count()} processors",
        "figures": figures,
    }
    file = folder / f"{day}-{row}.json"
    file.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")


def _find_bugs(first: int, results: Path | None) -> int:
    """Inject each bug in turn, and return how many were not detected."""
    missed = 0
    for bug in BUGS:
        seed = find_bug(bug, first, BUG_SEEDS_MAX)
        missed += seed is None
        sys.stdout.write(f"{bug}: {'NOT FOUND' if seed is None else f'found by seed {seed}'}\n")
    if results is not None:
        figures: dict[str, float] = {"planted": len(BUGS), "found": len(BUGS) - missed}
        title = "bugs injected into the cluster simulation, one at a time"
        _write(results, "fault-simulation-bugs", title, "python -m tests.sim --bugs", figures)
    return missed


def main() -> int:
    """Run the command line and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--seeds", type=int, default=2_000, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--seconds", type=float, default=1e9, help="time limit for starting seeds")
    parser.add_argument("--processes", type=int, default=0, help="workers; 0: one per CPU")
    parser.add_argument("--nodes", type=int, default=0, help="cluster size; 0: three to seven")
    parser.add_argument("--bug", default="", choices=["", *BUGS], help="a bug to inject")
    parser.add_argument("--bugs", action="store_true", help="check that every bug is detected")
    parser.add_argument("--results", type=Path, help="directory for result files")
    parser.add_argument(
        "--lines",
        action="store_true",
        help=f"measure line coverage and require {LINES_MIN}%%",
    )
    args = parser.parse_args()
    if args.bugs:
        return 1 if _find_bugs(args.first, args.results) else 0
    began_s, percent = time.monotonic(), 0.0
    with tempfile.TemporaryDirectory(prefix="sprawl-sim-lines-") as folder:
        lines = Path(folder) if args.lines else None
        report = run(
            args.first,
            args.seeds,
            processes=args.processes,
            seconds=args.seconds,
            bug=args.bug,
            failures_max=1 if args.bug else 3,
            lines=lines,
            nodes=args.nodes,
        )
        took_s = time.monotonic() - began_s
        if lines is not None:
            percent = report_coverage(lines)
    for name in report.__dataclass_fields__:
        if name != "failures":
            sys.stdout.write(f"{name}: {getattr(report, name)}\n")
    seed_s = report.cpu_s / max(1, report.seeds)
    sys.stdout.write(f"{took_s:.1f} s, {seed_s:.3f} CPU seconds per seed\n")
    sys.stdout.write(format_failures(report, args.bug))
    if args.results is not None:
        command = f"make sim SEEDS={report.seeds} FIRST={args.first}"
        if args.nodes:
            command = f"python -m tests.sim --nodes {args.nodes} --first {args.first} --seeds {report.seeds}"
        _write_report(args.results, report, took_s, command, percent, args.nodes)
    if args.lines and percent < LINES_MIN:
        sys.stdout.write(f"line coverage is {percent:.1f}%, below the required {LINES_MIN}%\n")
        return 1
    return 1 if report.failures else 0


if __name__ == "__main__":
    sys.exit(main())
