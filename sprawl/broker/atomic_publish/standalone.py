"""Write a whole transaction in one commit, on a node without replicas.

The protocol waits for a commit after each step, because its records are in slots that can fail over
separately. A standalone node has them all in one log, and recovers each tick completely or not at all.
It therefore appends the same records without waiting in between: the begin record, the reservations,
the batches, the decision, the markers and the completion.

Readers see neither a batch nor a marker before its fsync, which includes the decision. That is not
true at the durability level ``memory``, so transactions with such a topic take the usual steps.
"""

from collections.abc import Sequence
from typing import Final

from sprawl.broker.atomic_publish.appender import TransactionAppender
from sprawl.broker.atomic_publish.writer import Appended, AppendFailure, append_failure
from sprawl.broker.operations.requests.transactions import (
    AppendResult,
    AppendTransaction,
    TransactionBatch,
)
from sprawl.broker.transactions.service import Transactions
from sprawl.delivery.transactions.records import Producer, slot_of_transaction
from sprawl.errors import SprawlError


class StandaloneWriter:
    """Appends without waiting. The caller must not yield from ``accepts`` to ``try_commit_at_once``."""

    def __init__(self, transactions: Transactions, appender: TransactionAppender) -> None:
        self._transactions: Final = transactions
        self._slots: Final = transactions.slots
        self._appender: Final = appender

    def accepts(self, name: str, batches: Sequence[TransactionBatch]) -> bool:
        """Return whether the transaction with this id can be written in one commit now."""
        slots = self._slots
        if (
            slots.view.cluster.table is not None
            or slot_of_transaction(name) not in slots
            or slots.engine.is_throttling
            or self._transactions.coordinator.commit_gate.is_closed
        ):
            return False
        try:
            topics = self._appender.require_same_topics(batches)
        except SprawlError:
            return False
        return all(topic["config"]["durability"] != "memory" for topic in topics)

    def append(
        self, producer: Producer, batches: Sequence[TransactionBatch], address: str, publisher: str
    ) -> Appended | AppendFailure:
        """Append the batches of a transaction that has begun."""
        request = AppendTransaction(producer, list(batches), address, publisher=publisher)
        try:
            guards = self._transactions.participant.guards(
                producer, [one.target for one in batches]
            )
            receipts, _ = self._appender.store(request, guards)
        except SprawlError as error:
            return append_failure(error, batches, list(range(len(batches))))
        return Appended(receipts, [])

    async def wait_durable(
        self, batches: Sequence[TransactionBatch], appended: Appended
    ) -> Appended:
        """Wait for the commit, and add the batches that readers cannot see yet. Raises Timeout."""
        await self._slots.disk_waits.synced(self._slots.engine.mark())
        receipts = appended.receipts
        blocked = self._appender.find_blocked(batches, receipts)
        return Appended(receipts, [AppendResult(receipts, blocked, pause_s=0.0)])
