"""Wake the jobs whose signal a restore has recovered without its effect.

A signal and the end of its job's suspension are separate commits, and a backup or a bucket can have
only the first.
"""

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

    def __init__(self, steps: Steps) -> None:
        self._steps: Final = steps
        self._checked_topics: Final[set[str]] = set()

    async def check(self, store: StepStore, partition: PartitionInfo, first_epoch: int) -> None:
        """Wake the jobs of a topic that wait for a stored signal. Raises SprawlError."""
        oldest_ns, restored_ns = partition["oldest_ns"], restore_time_ns(first_epoch)
        if store.topic in self._checked_topics or oldest_ns is None or oldest_ns > restored_ns:
            return
        offset, signalled = partition["low_offset"], set[str]()
        while offset < partition["high_offset"]:
            page = await read_partition(store.explainer.router, store.topic, 0, offset)
            if page.next_offset <= offset:
                raise not_leader_error()
            offset = page.next_offset
            async for record in paced(page.messages):
                if any(one.kind == "signal" for one in decode_record(record.data).entries):
                    signalled.add((record.key or b"").decode())
        async for job_id in paced(signalled):
            with store.holding() as hold:
                log = await hold(job_id)
                wait = log.wait_to_end()
                await store.commit([log])
            if wait is not None:
                await self._steps.wake(store, job_id, wait)
        self._checked_topics.add(store.topic)
