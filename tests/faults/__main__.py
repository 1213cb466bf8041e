"""Command line for the history checker.

``python -m tests.faults check FILE`` checks a history and exits with 1 on a violation.

``python -m tests.faults good FILE --publishes 1000000`` generates a valid one for timing.
"""

import argparse
import sys
import time
from pathlib import Path

from tests.faults.checker import check
from tests.faults.good_history import good_history
from tests.faults.history import read_records, write_events


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    checking = commands.add_parser("check", help="check a history")
    checking.add_argument("file", type=Path)
    checking.add_argument(
        "--allow-corruption",
        action="store_true",
        help="allow losses that are reported as corruption",
    )
    making = commands.add_parser("good", help="make a history that keeps every guarantee")
    making.add_argument("file", type=Path)
    making.add_argument("--publishes", type=int, default=1_000_000)
    making.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    if given.command == "good":
        write_events(given.file, good_history(given.seed, given.publishes))
        return 0
    began = time.process_time()
    try:
        report = check(read_records(given.file), allows_corruption=given.allow_corruption)
    except (OSError, ValueError) as error:
        parser.exit(2, f"{error}\n")
    sys.stdout.write("\n".join(report.lines()))
    sys.stdout.write(f" ({time.process_time() - began:.1f} s CPU)\n")
    return 0 if report.is_good else 1


if __name__ == "__main__":
    sys.exit(main())
