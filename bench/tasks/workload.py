"""The code that all applications share. ``python SYSTEM_app.py COMMAND ...`` runs a client."""

import itertools
import json
import mmap
import os
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

PORT = int(os.environ["BENCH_PORT"])
HAS_RESULTS = "BENCH_RESULTS" in os.environ
WAIT_S = 0.02

with Path("count").open("r+b") as file:
    _count = memoryview(mmap.mmap(file.fileno(), 8)).cast("Q")
_numbers = itertools.count(1)


def finish(user: int) -> int:
    """Count a task where the benchmark can read it, and return the task's result."""
    _count[0] = next(_numbers)
    return user


def time_round_trips(call: Callable[[int], object]) -> dict[str, float]:
    """Time up to 500 calls within four seconds, after 20 others. The queue is idle before each."""
    times_ms: list[float] = []
    for user in range(20):
        call(user)
    end_s = time.perf_counter() + 4
    while len(times_ms) < 500 and time.perf_counter() < end_s:
        time.sleep(0.005)
        user, began_s = len(times_ms), time.perf_counter()
        result = call(user)
        times_ms.append((time.perf_counter() - began_s) * 1e3)
        assert result == user
    return {
        "value": statistics.median(times_ms),
        "p90_ms": statistics.quantiles(times_ms, n=10)[-1],
    }


def run_client(fill: Callable[[str, int], object], call: Callable[[int], object]) -> None:
    """Run ``fill TASK COUNT``, which enqueues a backlog, or ``call``, which prints its measurements."""
    match sys.argv[1:]:
        case ["fill", task, count]:
            fill(task, int(count))
        case ["call"]:
            print(json.dumps(time_round_trips(call)))
