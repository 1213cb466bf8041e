"""Append the batches of a transaction on the leader of their partitions."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import orjson

from sprawl._native import Engine, topic_id_text
from sprawl.broker.atomic_publish.batches import locate_errors
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.follower_commits import FollowerCommits
from sprawl.broker.node_view import NodeView
from sprawl.broker.operations.requests.transactions import (
    AppendResult,
    AppendTransaction,
    AwaitStableOffsets,
    BatchReceipt,
    TransactionBatch,
)
from sprawl.broker.transactions.participant import Participant, VerificationGuard
from sprawl.common.engine_types import TopicInfo
from sprawl.common.model import slots_of
from sprawl.delivery.transactions.records import TopicPartition
from sprawl.errors import NotFound, SprawlError, Unavailable
from sprawl.limits import HTTP_TRANSACTION_READABLE_WAIT_S
from sprawl.system.clock import SECOND_NS

_POLL_S: Final = 0.005


class TransactionAppender:
    """Serves the operations that a transaction sends to a partition leader."""

    def __init__(
        self,
        engine: Engine,
        view: NodeView,
        disk: DiskWaits,
        participant: Participant,
    ) -> None:
        self._engine: Final = engine
        self._now_ns: Final = view.now_ns
        self._disk_waits: Final = disk
        self._follower_commits: Final = FollowerCommits(engine, disk)
        self._participant: Final = participant

    async def append(self, request: AppendTransaction) -> AppendResult:
        """Append the batches and wait until they are durable. A repeated request stores nothing.

        Raises like a publish. Some batches may then be stored, so the caller must abort.
        """
        producer, batches = request.producer, request.batches
        if self._engine.is_throttling:
            await self._await_throttle(batches)
        self.require_same_topics(batches)
        targets = [batch.target for batch in batches]
        guards = await self._participant.verify(
            producer, targets, sender_verifies=request.sender_verifies
        )
        if not request.sender_verifies:
            self.require_same_topics(batches)
        receipts, mark = self.store(request, guards)
        ends = []
        if request.sender_confirms:
            slots = slots_of(target.slot for target in targets)
            ends = await self._follower_commits.sync_as_leader(slots)
        else:
            await self._disk_waits.synced(mark)
        blocked = self.find_blocked(batches, receipts)
        return AppendResult(receipts, blocked, pause_s=0.0, unconfirmed=ends)

    def store(
        self, request: AppendTransaction, guards: Sequence[VerificationGuard]
    ) -> tuple[list[BatchReceipt], int]:
        """Append verified batches. Return their receipts, and the mark of their commit."""
        log, producer, now_ns = self._engine.transactions, request.producer, self._now_ns()
        sequence = producer.producer_id, producer.epoch, 0
        receipts, mark = [], 0
        try:
            for batch in request.batches:
                log.admit(batch.topic, request.address, now_ns)
            self._disk_waits.schedule_tick()
            for batch, guard in zip(request.batches, guards, strict=True):
                receipt, batch_mark = log.append_messages(
                    batch.topic,
                    batch.target.partition,
                    batch.messages,
                    sequence,
                    guard,
                    request.address,
                    now_ns,
                    request.publisher,
                )
                receipts.append(_parse_receipt(batch, receipt))
                mark = max(mark, batch_mark)
        except SprawlError:
            with locate_errors(batch.first_index):
                raise
        return receipts, mark

    def find_blocked(
        self, batches: Sequence[TransactionBatch], receipts: Sequence[BatchReceipt]
    ) -> list[tuple[TopicPartition, int]]:
        """Return the partition and offset of each batch that follows an open transaction."""
        last_stable_offset = self._engine.transactions.last_stable_offset
        return [
            (batch.target, receipt.base_offset)
            for batch, receipt in zip(batches, receipts, strict=True)
            if last_stable_offset(batch.target.topic_id, receipt.partition) < receipt.base_offset
        ]

    async def await_stable_offsets(self, request: AwaitStableOffsets) -> None:
        """Wait briefly until the last stable offset of each partition has passed its offset."""
        last_stable_offset = self._engine.transactions.last_stable_offset
        start_s = time.monotonic()
        for target, offset in request.offsets:
            with suppress(NotFound):
                while (  # noqa: ASYNC110 # the engine has no event
                    last_stable_offset(target.topic_id, target.partition) <= offset
                    and (waited_s := time.monotonic() - start_s) < HTTP_TRANSACTION_READABLE_WAIT_S
                ):
                    await asyncio.sleep(max(_POLL_S, waited_s / 8))

    async def _await_throttle(self, batches: Sequence[TransactionBatch]) -> None:
        ticket, size = None, sum(len(text) for batch in batches for _, text in batch.messages)
        while True:
            ticket, delay_ns = self._engine.throttle.queue_transaction(ticket, size, self._now_ns())
            if not delay_ns:
                return
            await asyncio.sleep(delay_ns / SECOND_NS)

    def require_same_topics(self, batches: Sequence[TransactionBatch]) -> list[TopicInfo]:
        """Return the topics of batches. Raises Unavailable unless the sender meant these partitions."""
        topics = {name: self._engine.topics.get(name) for name in {one.topic for one in batches}}
        for batch in batches:
            topic = topics[batch.topic]
            if (
                topic is None
                or topic["topic_id"] != topic_id_text(batch.target.topic_id)
                or batch.target.partition >= len(topic["partitions"])
            ):
                detail = f"topic {batch.topic} has just been created, changed or deleted"
                location = f"/messages/{batch.first_index}"
                raise Unavailable(detail, code="no_leader", location=location, retry_after_s=1)
        return list(filter(None, topics.values()))


def _parse_receipt(batch: TransactionBatch, text: bytes) -> BatchReceipt:
    receipt = orjson.loads(text)
    return BatchReceipt(
        batch.target.topic_id,
        receipt["partition"],
        receipt["offset"],
        receipt["timestamp"],
        receipt["durability"],
    )
