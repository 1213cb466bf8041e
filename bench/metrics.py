"""Measure the cost of metrics. Usage: ``python -m bench.metrics``.

The publish figures run simultaneous one-second loads on this build (or ``SPRAWL_BIN``) and the
``sprawl`` program in ``SPRAWL_BASELINE_BIN``, and report the median ratio. The target is 0.97 or
more. ``scrape`` needs no baseline.
"""

import os
import sys
import time
from contextlib import ExitStack
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

from bench.auth import LOADS, side_by_side, start
from bench.peers.measure import Missing, load_command
from bench.runner import Benchmark, run_benchmarks


def compare(folder: Path, load: tuple[str, ...], pairs: int = 9) -> dict[str, float]:
    """Compare the publish rates of the two builds."""
    if not (baseline := os.environ.get("SPRAWL_BASELINE_BIN")):
        raise Missing("set SPRAWL_BASELINE_BIN to the sprawl program to compare with")
    with ExitStack() as stack:
        commands = {
            name: load_command(["http-post", *load], start(stack, folder / name, {}, binary), 1)
            for name, binary in (("baseline", baseline), ("current", None))
        }
        return side_by_side(commands, pairs)


def scrape(folder: Path, topics: int = 100_000) -> dict[str, float]:
    """Time a scrape and a health check after one publish to each of many topics."""
    with ExitStack() as stack:
        connection = HTTPConnection(start(stack, folder / "node", {}))
        stack.callback(connection.close)

        def request_ms(method: str, path: str, body: bytes | None = None) -> float:
            began_s = time.perf_counter()
            connection.request(method, path, body, {"Accept": "text/plain"})
            response = connection.getresponse()
            text = response.read()
            assert response.status in (200, 201), text
            return (time.perf_counter() - began_s) * 1_000

        for number in range(topics):
            request_ms("POST", f"/v1/topics/t{number}/messages", b"x")
        paths = {"value": "/metrics", "health_ms": "/health", "status_ms": "/status"}
        return {key: median(request_ms("GET", paths[key]) for _ in range(20)) for key in paths}


FIGURES: dict[str, Benchmark] = {
    f"metrics-{name}": (f"{name} publishes", "of the baseline", partial(compare, load=LOADS[name]))
    for name in ("single", "batch")
}
FIGURES["scrape"] = ("a scrape with 100,000 topics", "ms", scrape)


if __name__ == "__main__":
    sys.exit(run_benchmarks("bench.metrics", __doc__ or "", FIGURES))
