"""The cost of ``order: key`` when a few keys have most of the backlog.

``blocked-keys``: ten keys have 10,000 jobs each, and one job of each is leased. ``value`` is the time
from publishing a job with a new key to its delivery, which includes scanning the backlog.
``second_ms`` is that time for a second new key.

``skewed-keys``: a backlog of 300,000 jobs of 1 KB has keys with a Zipf distribution of exponent 1.
``value`` is the node's CPU time per job relative to a backlog without keys. A pull returns at most one
job per key, so the backlog without keys is consumed with the same sequence of pull sizes.
"""

import random
import time
from collections.abc import Iterable, Sequence
from itertools import cycle, islice, repeat
from pathlib import Path
from typing import Final

from bench.queues.queue import Delivery, Usage, open_queue
from bench.queues.workload import LARGE_BYTES, SMALL_BYTES, Workload

BLOCKED_KEYS: Final = 10
JOBS_PER_BLOCKED_KEY: Final = 10_000
SKEWED_JOBS: Final = 300_000


def measure_blocked(workload: Workload, folder: Path) -> dict[str, float]:
    """Time the delivery of new keys behind blocked ones."""
    count = BLOCKED_KEYS * workload.count(JOBS_PER_BLOCKED_KEY)
    keys = [f"key-{number}" for number in range(BLOCKED_KEYS)]
    with open_queue(folder / "node", workload) as queue:
        queue.publish(islice(cycle(keys), count), SMALL_BYTES)
        queue.wait_until_idle()
        running: list[Delivery] = []
        while len(running) < BLOCKED_KEYS:
            running += queue.pull(BLOCKED_KEYS - len(running))
        waits_ms = []
        for key in ("new", "second"):
            began_s = time.perf_counter()
            queue.publish([key], SMALL_BYTES)
            running += queue.pull(1)
            waits_ms.append((time.perf_counter() - began_s) * 1e3)
        queue.settle("ack", running)
        queue.drain(count - BLOCKED_KEYS)
        queue.verify()
    return {"value": waits_ms[0], "second_ms": waits_ms[1], "cpu_us_each": queue.usage.cpu_us_each}


def measure_skewed(workload: Workload, folder: Path, *, keys_count: int) -> dict[str, float]:
    """Compare a backlog with skewed keys to one without keys."""
    count = workload.count(SKEWED_JOBS)

    def drain(name: str, keys: Iterable[str | None], pull_sizes: Sequence[int] = ()) -> Usage:
        with open_queue(folder / name, workload) as queue:
            queue.publish(keys, LARGE_BYTES)
            queue.wait_until_idle()
            queue.drain(count, pull_sizes)
            queue.verify()
        return queue.usage

    ranks = range(1, keys_count + 1)
    names, weights = [f"key-{rank}" for rank in ranks], [1 / rank for rank in ranks]
    keyed = drain("keyed", random.Random(0).choices(names, weights, k=count))
    base = drain("base", repeat(None, count), keyed.pull_sizes)
    figures = keyed.compared_with(base)
    return {
        "value": figures.pop("cpu_ratio"),
        **figures,
        "pull_size": count / len(keyed.pull_sizes),
        "base_pull_size": count / len(base.pull_sizes),
    }
