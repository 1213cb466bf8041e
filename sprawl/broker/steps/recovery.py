"""Wake the jobs whose signal a restore has recovered without its effect.

A signal and the end of its job's suspension are separate commits, and a backup or a bucket can have
only the first.
"""

from collections.abc import Callable
from typing import Final

from sprawl.broker.messages.read import read_partition
from sprawl.broker.pacing import paced
from sprawl.broker.steps.service import Steps
from sprawl.broker.steps.store import StepStore, decode_record
from sprawl.cluster.first_epoch import restore_time_ns
from sprawl.common.engine_types import PartitionInfo
from sprawl.delivery.subscriptions.consumer import not_leader_error


class SignalRecovery:
    """Reads each steps topic once after a node starts, as long as it has restored records."""

    def __init__(self, steps: Steps, is_subscribed: Callable[[StepStore, str], bool]) -> None:
        self._steps: Final = steps
        self._is_subscribed: Final = is_subscribed
        # By topic, the jobs with a signal that are still to be checked.
        self._unchecked: Final[dict[str, list[str]]] = {}

    async def check(self, store: StepStore, partition: PartitionInfo, epoch: int) -> None:
        """Wake the jobs that wait for a stored signal. After a SprawlError, the next call continues."""
        if store.topic not in self._unchecked:
            oldest_ns = partition["oldest_ns"]
            if oldest_ns is None or oldest_ns > restore_time_ns(epoch):
                return
            self._unchecked[store.topic] = await _find_signalled(store, partition)
        job_ids = self._unchecked[store.topic]
        async for _ in paced(range(len(job_ids))):
            if self._is_subscribed(store, job_id := job_ids[-1]):
                with store.holding() as held:
                    log = await store.hold(job_id, held)
                    wait = log.wait_to_end()
                    await store.commit([log])
                if wait is not None:
                    await self._steps.wake(store, job_id, wait)
            job_ids.pop()


async def _find_signalled(store: StepStore, partition: PartitionInfo) -> list[str]:
    offset, job_ids = partition["low_offset"], set[str]()
    while offset < partition["high_offset"]:
        page = await read_partition(store.explainer.router, store.topic, 0, offset)
        if page.next_offset <= offset:
            raise not_leader_error()
        offset = page.next_offset
        async for record in paced(page.messages):
            if any(one.kind == "signal" for one in decode_record(record.data).entries):
                job_ids.add((record.key or b"").decode())
    return list(job_ids)
