"""Send each parser its deepest and widest input, and report the event loop's longest stall.

    python -m bench.parsers
    python -m bench.parsers 'job-batch/*' 'kafka/Fetch/*' --verbose

A stall is the CPU time of the event loop's thread between two runs of a 1 ms timer, so other load on
the machine matters little. Input within the limits and beyond them has the same target of 0.25 s.
Only a run of all cases saves its result.
"""

import argparse
import sys
import tempfile
import time
from contextlib import closing
from fnmatch import fnmatchcase
from itertools import chain
from pathlib import Path
from typing import Final

from bench.parsers import bodies, heads, kafka, messages, sockets, sqs
from bench.parsers.target import Target
from bench.results import RESULTS
from bench.runner import record_row

STALL_S_MAX: Final = 0.25
# A request that takes longer may have left enough state to slow down the next ones.
_RESTART_AFTER_S: Final = 5
ROW: Final = {
    "row": "parsers",
    "title": "Longest event loop stall of one request",
    "unit": "s",
    "reproduce": "python -m bench.parsers",
}


def main() -> int:
    """Run the benchmark. Return 1 if a case misses the target or has an unexpected status."""
    parser = argparse.ArgumentParser(prog="python -m bench.parsers", description=__doc__)
    parser.add_argument("patterns", nargs="*", help="run only the cases that match a glob")
    parser.add_argument("--verbose", action="store_true", help="also print the cases that pass")
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    stalls_s, failures = dict[str, float](), 0
    with tempfile.TemporaryDirectory() as folder, closing(Target(Path(folder))) as target:
        target.start()
        http = (module.cases() for module in (heads, bodies, messages, sockets, sqs))
        for case in chain(*http, kafka.cases(target)):
            if not any(fnmatchcase(case.name, one) for one in options.patterns or ["*"]):
                continue
            started_s = time.monotonic()
            status, stall_s = target.measure(case)
            stalls_s[case.name] = stall_s
            verdict = "too slow" if stall_s > STALL_S_MAX else ""
            if status not in case.expected:
                verdict += f" unexpected status: {target.response[:300]!r}"
            failures += bool(verdict)
            if verdict or options.verbose:
                print(f"{stall_s:6.3f} s  {status:3}  {case.name}  {verdict}", flush=True)
            if time.monotonic() - started_s > _RESTART_AFTER_S:
                target.start()
            else:
                target.prepare()
    if not stalls_s:
        parser.error("no case matches")
    slowest = max(stalls_s, key=stalls_s.__getitem__)
    print(f"{failures} of {len(stalls_s)} cases failed; {slowest} took {stalls_s[slowest]:.3f} s")
    if not options.patterns:
        sample = {"value": stalls_s[slowest], "cases": len(stalls_s), "failures": failures}
        record_row(options.results, ROW, {"sprawl": [sample]})
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
