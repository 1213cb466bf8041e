"""``python -m tests.faults.gate all|gate SECONDS STATUS``: says how long these rows took together, and keeps that as the rows keep their figures."""

import sys

from tests.faults.scene import note_result


def main() -> None:
    rows, seconds, status = sys.argv[1:]
    sys.stdout.write(f"{rows} rows: {seconds} s\n")
    row, options = ("gate", "") if rows == "all" else ("gate-rows", " ROWS=gate")
    figures = {"seconds": int(seconds), "status": int(status)}
    note_result(row, f"{rows} rows in their short form", None, figures, options)


if __name__ == "__main__":
    main()
