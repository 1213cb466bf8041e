"""Look up and remove dead letters in a dead-letter topic that is an SQS queue.

Such a queue has its own consumers, so its subscription and not only the redrive ledger decides
which dead letters are left.

A redrive and an SQS move task both mark a letter in the source queue's ledger, so neither copies a
letter that the other has.
"""

import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from typing import Final, Literal, NamedTuple

from sprawl._native import Engine, parse_job_id, slot_of
from sprawl.broker.dead_letters.offset_set import OffsetSet, to_ranges
from sprawl.broker.messages.lookup import existing_topic_name
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.job_batches import (
    CancelMembers,
    ClassifyMessages,
    MemberPartition,
    ResolveSubscription,
)
from sprawl.broker.operations.requests.sqs_queues import DescribeQueue
from sprawl.broker.operations.router import OperationRouter
from sprawl.common.features import Feature
from sprawl.errors import Conflict, NotFound

_log: Final = logging.getLogger("sprawl.delivery")


class _Letters(NamedTuple):
    """Dead letters in one partition of a queue, and the id of the queue's subscription."""

    subscription_id: int
    partition: MemberPartition
    ids_by_offset: dict[int, str]


class LetterQueues:
    """Works on any node. Each method ignores the dead letters of topics that are not queues."""

    def __init__(self, engine: Engine, view: NodeView, router: OperationRouter) -> None:
        self._engine: Final = engine
        self._view: Final = view
        self._router: Final = router

    async def find_unavailable(
        self, letter_ids: Iterable[str]
    ) -> dict[str, Literal["leased", "deleted"]]:
        """Return the dead letters that their queue's consumers have or have deleted."""
        found: dict[str, Literal["leased", "deleted"]] = {}
        if not self._view.cluster.supports(Feature.LINKED_REDRIVES):
            return found
        async for number, partition, ids in self._by_partition(letter_ids):
            ranges = await self._router.run(ClassifyMessages(number, partition, to_ranges(ids)))
            waiting, settled = map(OffsetSet.of_ranges, ranges)
            for offset, letter_id in ids.items():
                if offset not in waiting:
                    found[letter_id] = "deleted" if offset in settled else "leased"
        return found

    async def remove(self, letter_ids: Iterable[str]) -> None:
        """Durably keep the queues from delivering dead letters again."""
        async for number, partition, ids in self._by_partition(letter_ids):
            try:
                await self._router.run(CancelMembers(number, partition, to_ranges(ids)))
            except Conflict as error:
                # The ledger still keeps a move task from redriving them again.
                _log.warning("handled dead letters stay in their SQS queue: %s", error.detail)

    async def count(self, topic: str) -> int | None:
        """Return the number of messages that a queue has left, or None for another topic."""
        if not self._is_queue_topic(topic):
            return None
        try:
            counts = (await self._router.run(DescribeQueue(topic, with_counts=True))).counts
        except NotFound:
            return None
        return None if counts is None else counts.visible + counts.in_flight + counts.delayed

    def _is_queue_topic(self, name: str) -> bool:
        topic = self._engine.topics.get(name)
        return topic is not None and bool(topic["config"].get("sqs_queue"))

    async def _by_partition(self, letter_ids: Iterable[str]) -> AsyncIterator[_Letters]:
        partitions = defaultdict[tuple[int, int], dict[int, str]](dict)
        for letter_id in letter_ids:
            if (position := parse_job_id(letter_id)) is not None:
                partitions[position[:2]][position[2]] = letter_id
        for (topic_id, number), ids in partitions.items():
            name = existing_topic_name(self._engine, topic_id)
            if name is None or not self._is_queue_topic(name):
                continue
            try:
                subscription_id, unread = await self._router.run(ResolveSubscription(name, [name]))
            except NotFound:
                continue
            if not unread:
                partition = MemberPartition(topic_id, number, slot_of(name, number))
                yield _Letters(subscription_id, partition, ids)
