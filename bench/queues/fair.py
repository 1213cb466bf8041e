"""The rate of fair delivery relative to plain delivery of the same backlog, with ``order: none``.

The rows are named ``fair-TIER-KEYS-LAYOUT``. From ``memory``, the backlog is 200,000 jobs of 100
bytes, and the memory tier grows with ``--scale``. From ``disk``, it is 300,000 jobs of 1 KB, which is
three times the memory tier. The keys are ``interleaved``, or ``sequential``: published key after key.
"""

from pathlib import Path
from typing import Final

from bench.queues.queue import Usage, open_queue
from bench.queues.workload import LARGE_BYTES, SMALL_BYTES, Workload
from sprawl.limits import MEMORY_BYTES_DEFAULT

MEMORY_JOBS: Final = 200_000
DISK_JOBS: Final = 300_000


def measure(
    workload: Workload, folder: Path, *, is_on_disk: bool, keys_count: int, is_interleaved: bool
) -> dict[str, float]:
    """Drain the same backlog on two nodes, with and without ``fair``."""
    count = workload.count(DISK_JOBS if is_on_disk else MEMORY_JOBS)
    memory_bytes = None if is_on_disk else int(MEMORY_BYTES_DEFAULT * max(workload.scale, 1))
    names = [f"key-{number}" for number in range(keys_count)]
    keys = [
        names[at % keys_count if is_interleaved else at * keys_count // count]
        for at in range(count)
    ]

    def drain(name: str, **options: object) -> Usage:
        with open_queue(folder / name, workload, memory_bytes, order="none", **options) as queue:
            queue.publish(keys, LARGE_BYTES if is_on_disk else SMALL_BYTES)
            queue.wait_until_idle()
            queue.drain(count)
            queue.verify()
        return queue.usage

    figures = drain("fair", fair=True).compared_with(drain("plain"))
    return {"value": figures.pop("rate_ratio"), **figures}
