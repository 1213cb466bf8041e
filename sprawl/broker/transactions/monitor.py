"""Abort the transactions in this node's partitions and groups that no coordinator will end."""

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from itertools import batched
from typing import Final, NamedTuple

from sprawl._native import slot_of
from sprawl.broker.operations.requests.transactions import FindOrphans, Participants
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.participant import Participant
from sprawl.broker.transactions.served_slots import ServedSlots
from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.transactions.records import Marker, Producer, TopicPartition
from sprawl.errors import SprawlError
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.transactions")

_ORPHAN_AGE_NS_MIN: Final = 5 * SECOND_NS
_CHECKS_AT_ONCE: Final = 32


class OpenTransaction(NamedTuple):
    """A transaction in one partition or group. ``start`` tells it from the producer's next one."""

    participant: TopicPartition | str
    producer: Producer
    start: int
    started_ns: int
    coordinator_epoch: int = 0


class OrphanMonitor:
    """Finds open transactions that their coordinator has no record of."""

    def __init__(
        self, slots: ServedSlots, groups: Groups, participant: Participant, router: OperationRouter
    ) -> None:
        self._slots: Final = slots
        self._groups: Final = groups
        self._participant: Final = participant
        self._router: Final = router

    def open_transactions(self) -> list[OpenTransaction]:
        """Return the open transactions in the slots that this node serves."""
        found = [
            OpenTransaction(
                TopicPartition(one.topic_id, one.partition, slot_of(one.topic, one.partition)),
                Producer(one.producer_id, one.producer_epoch),
                one.first_offset,
                one.started_ns,
                max(0, one.coordinator_epoch),
            )
            for one in self._slots.engine.transactions.open_transactions()
        ]
        for one in self._groups.pending.one_per_transaction():
            producer = Producer(one.producer_id, one.producer_epoch)
            found.append(OpenTransaction(one.group, producer, one.at_ns, one.at_ns))
        return [one for one in found if _slot_of(one.participant) in self._slots]

    def find(self, partition: TopicPartition, producer_id: int) -> OpenTransaction | None:
        """Return a producer's open transaction in a partition."""
        for one in self.open_transactions():
            if one.participant == partition and one.producer.producer_id == producer_id:
                return one
        return None

    async def check(self) -> None:
        """Ask the coordinators about all transactions that are not brand new."""
        now_ns = self._slots.view.now_ns()
        by_producer: dict[int, list[OpenTransaction]] = {}
        for one in self.open_transactions():
            if abs(now_ns - one.started_ns) >= _ORPHAN_AGE_NS_MIN:
                by_producer.setdefault(one.producer.producer_id, []).append(one)
        checks = list(by_producer.values())
        for batch in batched(checks, _CHECKS_AT_ONCE, strict=False):
            await asyncio.gather(*map(self._try_abort, batch))

    async def _try_abort(self, suspects: list[OpenTransaction]) -> None:
        with suppress(SprawlError):
            await self.abort_orphans(suspects)

    async def abort_orphans(self, suspects: list[OpenTransaction]) -> None:
        """Durably abort those of one producer's transactions that will never get a marker."""
        request = FindOrphans(suspects[0].producer.producer_id, _participants_of(suspects))
        result = await self._router.run(request)
        if not (orphans := {*result.partitions, *result.groups}):
            return
        # A transaction whose marker arrived during the request is unknown to the coordinator too.
        for one in set(suspects).intersection(self.open_transactions()):
            if one.participant in orphans:
                self._abort(one)
        await self._slots.disk_waits.synced(self._slots.engine.mark())

    def _abort(self, orphan: OpenTransaction) -> None:
        marker = Marker(
            orphan.producer,
            is_commit=False,
            bumps_epoch=False,
            coordinator_epoch=orphan.coordinator_epoch,
        )
        if isinstance(participant := orphan.participant, str):
            where = f"consumer group {participant[:256]!r}"
            self._participant.end_offsets(participant, marker)
        else:
            where = f"partition {participant.partition} of topic id {participant.topic_id}"
            self._participant.append_marker(participant, marker)
        _log.warning(
            "Aborting the transaction of producer %d in %s: its coordinator has no record of it",
            orphan.producer.producer_id,
            where,
        )


def _slot_of(participant: TopicPartition | str) -> int:
    return slot_of_group(participant) if isinstance(participant, str) else participant.slot


def _participants_of(transactions: Iterable[OpenTransaction]) -> Participants:
    participants = [one.participant for one in transactions]
    return Participants(
        tuple(one for one in participants if isinstance(one, TopicPartition)),
        tuple(one for one in participants if isinstance(one, str)),
    )
