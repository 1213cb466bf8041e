"""Publish jobs in a transaction whose commit also changes their job batch.

The transactional id is in the job batch's slot. The job batch's record names it, and precedes the
decision in that slot's log. Any later leader therefore finds both, and knows whether the jobs exist.

A backup pauses commits, so it has a final job if and only if it has the decision.
"""

import secrets
from collections.abc import Callable, Sequence
from typing import Final

from sprawl._native import JobBatchTable, slot_of, topic_id_parse
from sprawl.broker.atomic_publish.batches import random_partition
from sprawl.broker.atomic_publish.standalone import StandaloneWriter
from sprawl.broker.atomic_publish.writer import AppendFailure, TransactionWriter, retry_error
from sprawl.broker.operations.requests.topics import TopicDescription
from sprawl.broker.operations.requests.transactions import (
    BeginSharedTransaction,
    EndTransaction,
    TransactionBatch,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.service import Transactions
from sprawl.common.native_types import JobBatchDestination, JobBatchTopic
from sprawl.delivery.job_batches import JobBatchStore
from sprawl.delivery.transactions.records import SHARED_ID_PREFIX, TopicPartition
from sprawl.errors import Conflict, SprawlError, TooLarge
from sprawl.limits import HTTP_TRANSACTION_PARTITIONS_MAX, HTTP_TRANSACTION_TIMEOUT_S

RecordOffsets = Callable[[str, list[int]], None]
"""Writes a transactional id, and the first offset in each partition, to the job batch's record."""


def topic_layout(topic: TopicDescription) -> JobBatchTopic:
    """Return what the engine needs to choose the partitions of a topic's jobs."""
    topic_id = topic_id_parse(topic.topic_id)
    assert topic_id is not None, "the engine formats valid ids"
    return topic_id, len(topic.partitions), topic.config["partitioner"], random_partition(topic)


class JobPublisher:
    """Runs the transactions of job batches. ``on_ended`` follows each change that one causes.

    The caller must cancel a call to ``publish`` as soon as the slot is unloaded. The next load
    treats its transaction as aborted, so it must not commit.
    """

    def __init__(
        self,
        store: JobBatchStore,
        transactions: Transactions,
        standalone: StandaloneWriter,
        router: OperationRouter,
        on_ended: Callable[[], object],
    ) -> None:
        self._store: Final = store
        self._transactions: Final = transactions
        self._writer: Final = TransactionWriter(transactions.slots, router)
        self._standalone: Final = standalone
        self._now_ns: Final = transactions.slots.view.now_ns
        self._on_ended: Final = on_ended

    async def publish(
        self,
        slot: int,
        run: int,
        destinations: Sequence[JobBatchDestination],
        record: RecordOffsets,
        *,
        author: str,
        address: str = "",
    ) -> None:
        """Publish all jobs or none, for the submission ``run``. Raises as a transaction does.

        Like any change of a job batch, this may not be durable yet when it returns.
        """
        batches = _record_batches(destinations)
        targets = tuple(batch.target for batch in batches)
        prefix = SHARED_ID_PREFIX + secrets.token_hex(10)
        name = JobBatchTable.transaction_id_in_slot(prefix, slot)
        begin = BeginSharedTransaction(name, targets, author, HTTP_TRANSACTION_TIMEOUT_S * 1000, 0)
        is_one_commit = self._standalone.accepts(name, batches)
        producer = self._transactions.serve_begin_shared(begin)
        try:
            if is_one_commit:
                appended = self._standalone.append(producer, batches, address, author)
            else:
                # No other coordinator can commit it, so the participants need not verify it.
                appended = await self._writer.append(
                    producer, batches, address, publisher=author, sender_verifies=True
                )
            if isinstance(appended, AppendFailure):
                raise appended.error
            record(name, [receipt.base_offset for receipt in appended.receipts])
            commit = EndTransaction(name, producer, b"", 1, targets)
            if not (is_one_commit and self._transactions.try_commit_at_once(commit)):
                await self._commit(commit)
        except SprawlError:
            if not self._store.is_committed(name):
                await self._transactions.abort(EndTransaction(name, producer, None, 1, targets))
            raise
        finally:
            is_committed = self._store.is_committed(name)
            self._store.table.end_transaction(run, name, is_committed, self._now_ns())
            self._on_ended()

    async def _commit(self, request: EndTransaction) -> None:
        try:
            await self._transactions.serve_end(request)
        except Conflict as error:
            raise retry_error(error) from error


def _record_batches(destinations: Sequence[JobBatchDestination]) -> list[TransactionBatch]:
    if len(destinations) > HTTP_TRANSACTION_PARTITIONS_MAX:
        raise TooLarge(
            f"the jobs go to {len(destinations)} partitions, which exceeds "
            f"http_transaction_partitions_max {HTTP_TRANSACTION_PARTITIONS_MAX}"
        )
    return [
        TransactionBatch(topic, TopicPartition(topic_id, number, slot_of(topic, number)), messages)
        for topic, topic_id, number, messages in destinations
    ]
