"""``python -m tests.faults.gate SECONDS STATUS``: says how long all rows took together, and keeps that as the rows keep their figures."""

import sys

from tests.faults.scene import note_result


def main() -> None:
    seconds, status = map(int, sys.argv[1:])
    sys.stdout.write(f"all rows: {seconds} s\n")
    note_result(
        "gate", "all rows in their short form", None, {"seconds": seconds, "status": status}
    )


if __name__ == "__main__":
    main()
