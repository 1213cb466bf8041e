"""Find the members of job batches that will never have an outcome, and count them as lost.

A member can expire, be purged, skipped, dropped or filtered, or lose its topic or subscription. Its
partition's leader may never read it, so it reports nothing. The leader of the job batch therefore
asks which offsets are settled. It sends one request for each subscription, topic and leader, however
many job batches are open.
"""

import asyncio
import logging
from collections import defaultdict
from typing import Final, NamedTuple

from sprawl._native import JobBatchTable, slot_of, topic_id_text
from sprawl.broker.job_batches.runner import JobBatchRunner
from sprawl.broker.operations.requests.job_batches import (
    FindUnreported,
    MemberPartition,
    Ranges,
    ResolveSubscription,
)
from sprawl.broker.operations.requests.topics import DescribeTopic
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.errors import NotFound, SprawlError
from sprawl.limits import OFFSET_MAX

_REQUESTS_AT_ONCE: Final = 16

_log: Final = logging.getLogger("sprawl.delivery")


class _Group(NamedTuple):
    """The partitions of a topic that one node leads, as a subscription reads them."""

    subscription_id: int
    subscription: str
    topic_id: int
    topic: str
    leader: str | None


class LostMembers:
    """Compares the pending members of this node's job batches with their subscriptions' progress."""

    def __init__(
        self,
        table: JobBatchTable,
        runner: JobBatchRunner,
        slots: ServedSlots,
        router: OperationRouter,
    ) -> None:
        self._table: Final = table
        self._runner: Final = runner
        self._slots: Final = slots
        self._router: Final = router
        self._limiter: Final = asyncio.Semaphore(_REQUESTS_AT_ONCE)
        # A search has a bounded cost. These are the offsets at which the unfinished ones continue.
        self._cursors: dict[tuple[int, tuple[int, int]], int] = {}

    async def check(self) -> None:
        """Examine each partition that has pending members. An unavailable one is left out."""
        groups = defaultdict[_Group, list[MemberPartition]](list)
        cursors, self._cursors = self._cursors, {}
        for source, subscription, topic, first in self._table.watched():
            subscription_id, (topic_id, number) = source
            slot = slot_of(topic, number)
            leader = self._slots.leader_of(slot)[0]
            groups[_Group(subscription_id, subscription, topic_id, topic, leader)] += [
                MemberPartition(topic_id, number, slot, offset)
                for offset in sorted({first, max(first, cursors.get(source, 0))})
            ]
        await asyncio.gather(*(self._check_group(*group) for group in groups.items()))

    async def _check_group(self, group: _Group, partitions: list[MemberPartition]) -> None:
        async with self._limiter:
            try:
                await self._find_lost(group, partitions)
            except SprawlError as error:
                if not error.retryable:
                    _log.warning(
                        "cannot check job batches of %s: %s", group.subscription, error.detail
                    )

    async def _find_lost(self, group: _Group, partitions: list[MemberPartition]) -> None:
        number, suspects = group.subscription_id, []
        results = await self._router.run(FindUnreported(number, partitions))
        if None in results and await self._is_removed(group):
            for partition in partitions:
                self._mark_lost(number, partition, [(0, OFFSET_MAX)])
            return
        for partition, result in zip(partitions, results, strict=True):
            source, (ranges, cursor) = (number, partition.id), result or ([], None)
            self._cursors[source] = cursor or 0
            if self._table.pending_in(source, ranges):
                suspects.append(partition)
        if suspects:
            # A failover can undo a settlement that is not durable, and then the job would run.
            results = await self._router.run(FindUnreported(number, suspects, is_durable=True))
            for partition, result in zip(suspects, results, strict=True):
                self._mark_lost(number, partition, [] if result is None else result[0])

    async def _is_removed(self, group: _Group) -> bool:
        """Return True if the topic or the subscription is deleted, or the one has left the other."""
        try:
            number, unread = await self._router.run(
                ResolveSubscription(group.subscription, [group.topic])
            )
            topic = await self._router.run(DescribeTopic(group.topic))
        except NotFound:
            return True
        is_same = (number, topic.topic_id) == (group.subscription_id, topic_id_text(group.topic_id))
        return bool(unread) or not is_same

    def _mark_lost(self, subscription_id: int, partition: MemberPartition, ranges: Ranges) -> None:
        now_ns = self._slots.view.now_ns()
        self._table.set_states((subscription_id, partition.id), ranges, "lost", now_ns)
        self._runner.apply_changes()
