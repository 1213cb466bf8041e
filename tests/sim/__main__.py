"""``python -m tests.sim``: runs simulated clusters, and says what came of them; ends with 1 when something did not hold.

``--first 7 --seeds 1`` repeats one seed. ``--bug NAME`` plants a defect first, which has to be found.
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

from tests.sim.cover import LINES_MIN, tell
from tests.sim.planted import BUGS
from tests.sim.runner import Report, run, told

# Most are found by one of the first twenty seeds, the rarest by one of some hundred.
BUG_SEEDS_MAX = 2_000
LONG_SEEDS_MIN = 20_000


def _note(
    folder: Path, report: Report, took_s: float, command: str, lines_percent: float, nodes: int
) -> None:
    """Writes the figures as the fault tests write theirs; those of ``--lines`` are a row of their own."""
    row, title = "fault-simulation", "whole clusters in one process, from seeds"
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
        "seeds with subscriptions": report.subscribed,
        "deliveries": report.deliveries,
        "settled": report.settled,
        "failed": len(report.failures),
        "seconds": round(took_s),
    }
    if report.seeds >= LONG_SEEDS_MIN:
        row, title = f"{row}-long", "the same in one long run"
    if nodes:
        row, title = "fault-simulation-large", f"the same with {nodes} nodes in each"
    if lines_percent:
        row, title = f"{row}-lines", "lines of the cluster's cores that simulated lives run"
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
    """Plants each defect in turn; how many were not found."""
    missed = 0
    for bug in BUGS:
        report = run(first, BUG_SEEDS_MAX, bug=bug, failures_max=1)
        seeds = ", ".join(map(str, report.failures))
        missed += not report.failures
        sys.stdout.write(f"{bug}: {f'found by seed {seeds}' if seeds else 'NOT FOUND'}\n")
    if results is not None:
        figures: dict[str, float] = {"planted": len(BUGS), "found": len(BUGS) - missed}
        title = "defects that were planted in the cluster's cores, one at a time"
        _write(results, "fault-simulation-bugs", title, "python -m tests.sim --bugs", figures)
    return missed


def main() -> int:
    """Runs the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim", description=__doc__)
    parser.add_argument("--seeds", type=int, default=2_000, help="how many")
    parser.add_argument("--first", type=int, default=0, help="the first of them")
    parser.add_argument("--seconds", type=float, default=1e9, help="after which none is begun")
    parser.add_argument("--processes", type=int, default=0, help="0: one for each processor")
    parser.add_argument("--nodes", type=int, default=0, help="of each cluster; 0: three to five")
    parser.add_argument("--bug", default="", choices=["", *BUGS], help="a defect to plant")
    parser.add_argument("--bugs", action="store_true", help="plant all, one after another")
    parser.add_argument("--results", type=Path, help="a folder for the figures")
    parser.add_argument(
        "--lines",
        action="store_true",
        help=f"which lines of the cores are run: {LINES_MIN} %% at least",
    )
    given = parser.parse_args()
    if given.bugs:
        return 1 if _find_bugs(given.first, given.results) else 0
    began_s, percent = time.monotonic(), 0.0
    with tempfile.TemporaryDirectory(prefix="sprawl-sim-lines-") as folder:
        lines = Path(folder) if given.lines else None
        report = run(
            given.first,
            given.seeds,
            processes=given.processes,
            seconds=given.seconds,
            bug=given.bug,
            failures_max=1 if given.bug else 3,
            lines=lines,
            nodes=given.nodes,
        )
        took_s = time.monotonic() - began_s
        if lines is not None:
            percent = tell(lines)
    for name in report.__dataclass_fields__:
        if name != "failures":
            sys.stdout.write(f"{name}: {getattr(report, name)}\n")
    seed_s = report.cpu_s / max(1, report.seeds)
    sys.stdout.write(f"{took_s:.1f} s, {seed_s:.3f} s of a processor a seed\n")
    sys.stdout.write(told(report, given.bug))
    if given.results is not None:
        command = f"make sim SEEDS={report.seeds} FIRST={given.first}"
        if given.nodes:
            command = f"python -m tests.sim --nodes {given.nodes} --first {given.first} --seeds {report.seeds}"
        _note(given.results, report, took_s, command, percent, given.nodes)
    if given.lines and percent < LINES_MIN:
        sys.stdout.write(f"{percent:.1f} % of the lines of the cores are run, not {LINES_MIN} %\n")
        return 1
    return 1 if report.failures else 0


if __name__ == "__main__":
    sys.exit(main())
