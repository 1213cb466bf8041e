"""The rate of other jobs while 1,000,000 jobs wait an hour for a retry.

Two nodes get the same jobs. One nacks them and the other acknowledges them. Both then drain further
backlogs in alternating rounds. ``value`` is the rate with waiting jobs relative to that without.
``bytes_each`` is the difference in node memory per waiting job.

In ``retries-keyed`` every job has its own key, which a waiting job holds.
"""

from collections.abc import Iterable
from itertools import repeat
from pathlib import Path
from typing import Final

from bench.queues.queue import Queue, open_queue
from bench.queues.workload import SMALL_BYTES, Workload

WAITING_JOBS: Final = 1_000_000
RETRY_DELAY_S: Final = 3_600
ROUNDS: Final = 6
ROUND_JOBS: Final = 50_000
_FILL_PULL_SIZE: Final = 1_000


def _settle_all(queue: Queue, count: int, verb: str, **options: object) -> None:
    while count:
        jobs = queue.pull(min(count, _FILL_PULL_SIZE))
        queue.settle(verb, jobs, **options)
        count -= len(jobs)


def measure(workload: Workload, folder: Path, *, has_keys: bool) -> dict[str, float]:
    """Compare a queue with waiting jobs to one without."""
    waiting, round_jobs = workload.count(WAITING_JOBS), round(workload.shrink(ROUND_JOBS))

    def keys(prefix: str, count: int) -> Iterable[str | None]:
        return (f"{prefix}-{at}" for at in range(count)) if has_keys else repeat(None, count)

    with (
        open_queue(folder / "retrying", workload) as retrying,
        open_queue(folder / "base", workload) as base,
    ):
        retrying.publish(keys("first", waiting), SMALL_BYTES)
        _settle_all(retrying, waiting, "nack", delay_s=RETRY_DELAY_S)
        base.publish(keys("first", waiting), SMALL_BYTES)
        _settle_all(base, waiting, "ack")
        extra_bytes = retrying.server.first_bytes() - base.server.first_bytes()
        for number in range(ROUNDS):
            for queue in (retrying, base) if number % 2 else (base, retrying):
                queue.publish(keys(str(number), round_jobs), SMALL_BYTES)
                queue.wait_until_idle()
                queue.drain(round_jobs)
        retrying.verify(waiting)
        base.verify()
    figures = retrying.usage.compared_with(base.usage)
    return {"value": figures.pop("rate_ratio"), **figures, "bytes_each": extra_bytes / waiting}
