"""Send each parser its deepest and widest input, and report the event loop's longest stall.

    python -m bench.parsers
    python -m bench.parsers 'job-batch/*' 'kafka/Fetch/*' --verbose

A stall is the node's CPU time between two runs of a 1 ms timer on its event loop, so other load on the
machine matters little. The node has one CPU, and a thread that keeps the GIL counts. Input within the
limits and beyond them has the same target of 0.25 s. Only a run of all cases saves its result.

Most Kafka cases take seconds, so they start with a sample that has an eighth of the items. The full
request follows if the sample's stall exceeds a tenth of the target.

The sample can miss a cost that grows faster than the request, such as garbage collection.
``--full`` runs every case in full.
"""

import argparse
import sys
import tempfile
import time
from contextlib import closing
from fnmatch import fnmatchcase
from http.client import HTTPException
from itertools import chain
from pathlib import Path
from typing import Final

from bench.parsers import bodies, heads, kafka, messages, sockets, sqs
from bench.parsers.target import FAILED, SAMPLE_RATIO, Case, Target
from bench.results import RESULTS
from bench.runner import record_row

STALL_S_MAX: Final = 0.25
_SAMPLE_STALL_S_MAX: Final = 0.8 * STALL_S_MAX / SAMPLE_RATIO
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
    parser.add_argument("--full", action="store_true", help="send no samples; this takes longer")
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    stalls_s, failures = dict[str, float](), 0
    with tempfile.TemporaryDirectory() as folder, closing(Target(Path(folder))) as target:
        target.start()
        http = (module.cases() for module in (heads, bodies, messages, sockets, sqs))
        for case in chain(*http, kafka.cases(target)):
            if not any(fnmatchcase(case.name, one) for one in options.patterns or ["*"]):
                continue
            problem = "not run"
            if case.send_sample is not None and not options.full:
                sample = Case(f"{case.name} (sample)", case.send_sample, case.expected)
                stall_s, problem, line = _run(target, sample, _SAMPLE_STALL_S_MAX)
            if problem:
                stall_s, problem, line = _run(target, case, STALL_S_MAX)
            if problem or options.verbose:
                print(f"{line}  {problem}", flush=True)
            stalls_s[case.name] = stall_s
            failures += bool(problem)
    if not stalls_s:
        parser.error("no case matches")
    slowest = max(stalls_s, key=stalls_s.__getitem__)
    print(f"{failures} of {len(stalls_s)} cases failed; {slowest} took {stalls_s[slowest]:.3f} s")
    if not options.patterns:
        result = {"value": stalls_s[slowest], "cases": len(stalls_s), "failures": failures}
        record_row(options.results, ROW, {"sprawl": [result | {"full": int(options.full)}]})
    return int(failures > 0)


def _run(target: Target, case: Case, stall_s_max: float) -> tuple[float, str, str]:
    """Send a case, and reset the node. Return its stall, its problem if any, and a summary."""
    started_s = time.monotonic()
    status, stall_s = target.measure(case)
    took_s = time.monotonic() - started_s
    problem = "too slow" if stall_s > stall_s_max else ""
    if status not in case.expected:
        problem += f" unexpected status: {target.response[:300]!r}"
    if status == FAILED or took_s > _RESTART_AFTER_S:
        target.start()
    else:
        try:
            target.prepare()
        except AssertionError, HTTPException, OSError:
            target.start()
    return stall_s, problem, f"{stall_s:6.3f} s of {took_s:4.1f} s  {status:3}  {case.name}"


if __name__ == "__main__":
    sys.exit(main())
