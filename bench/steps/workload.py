"""The measurement that the programs of all systems share. Each runs a worker and its callers in one process."""

import asyncio
import json
import statistics
import sys
import time
from collections.abc import Awaitable, Callable

ADDRESS, STEPS_COUNT, CALLERS_COUNT = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
WARMUP_S = 1.5
MEASURED_S = 4.0


async def measure(call: Callable[[int], Awaitable[float]]) -> None:
    """Print the rate of jobs, and the median of the seconds that each reports for its steps."""
    begin_s = time.monotonic() + WARMUP_S
    durations_s: list[float] = []

    async def keep_calling() -> None:
        while time.monotonic() < begin_s + MEASURED_S or len(durations_s) < 3:
            duration_s = await call(STEPS_COUNT)
            if time.monotonic() >= begin_s:
                durations_s.append(duration_s)

    await asyncio.gather(*(keep_calling() for _ in range(CALLERS_COUNT)))
    rate = len(durations_s) / (time.monotonic() - begin_s)
    print(json.dumps({"jobs_per_s": rate, "job_s": statistics.median(durations_s)}), flush=True)
