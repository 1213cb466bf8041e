"""Run each HTTP request as a transaction of its own, while a member runs version 0.3.0.

That version knows no key claims. It uses a key's id as the transactional id, and keeps the receipts in
that id's record, so a retry on any node gets them instead of a new transaction.
"""

import asyncio
import secrets
from contextlib import nullcontext
from typing import Final

from msgspec import msgpack

from sprawl.broker.atomic_publish.batches import group_by_partition
from sprawl.broker.atomic_publish.request import TransactionRequest
from sprawl.broker.atomic_publish.writer import (
    AppendFailure,
    TransactionWriter,
    gather_outcomes,
    not_committed,
    retry_error,
)
from sprawl.broker.operations.requests.transactions import (
    AwaitStableOffsets,
    BeginResult,
    BeginTransaction,
    EndTransaction,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.receipts import RequestReceipts, base_offsets
from sprawl.broker.transactions.service import Transactions
from sprawl.delivery.transactions.records import HTTP_ID_PREFIX, TopicPartition
from sprawl.errors import Conflict, NotFound
from sprawl.limits import HTTP_TRANSACTION_ABORTED_RETENTION_S, HTTP_TRANSACTION_TIMEOUT_S


class UnsharedTransactions:
    """Drives HTTP transactions with the operations of version 0.3.0."""

    def __init__(self, router: OperationRouter, transactions: Transactions) -> None:
        self._router: Final = router
        self._transactions: Final = transactions
        self._writer: Final = TransactionWriter(transactions.slots, router)

    async def run(self, request: TransactionRequest) -> None:
        """Finish a request whose topics are set, or raise."""
        batches, (batch_numbers,) = group_by_partition([request], {})
        for batch in batches:
            batch.messages[:] = [(index, text.decode()) for index, text in batch.messages]
        name = request.key_id if request.window_s else HTTP_ID_PREFIX + secrets.token_hex(16)
        # With a key, the outcome stays unknown until the coordinator has looked for a commit.
        with nullcontext() if request.window_s else not_committed():
            begun = await self._begin(name, tuple(batch.target for batch in batches), request)
        if begun.receipt is not None:
            request.replay(begun.receipt)
            return
        appended = await self._writer.append(begun.producer, batches, request.address)
        if isinstance(appended, AppendFailure):
            await self._transactions.abort(EndTransaction(name, begun.producer, None))
            raise appended.error
        stored = RequestReceipts(request.fingerprint(), appended.receipts, batch_numbers)
        try:
            await self._transactions.commit(
                EndTransaction(name, begun.producer, msgpack.encode(stored))
            )
        except Conflict as error:
            raise retry_error(error) from error
        if blocked := [result.blocked for result in appended.results if result.blocked]:
            await gather_outcomes(lambda one: self._router.run(AwaitStableOffsets(one)), blocked)
        await asyncio.sleep(max(result.pause_s for result in appended.results))
        request.succeed(appended.receipts, batch_numbers, base_offsets(appended.receipts))

    async def find_receipts(self, request: TransactionRequest) -> bytes | None:
        """Return the receipts of an earlier attempt that commits. One that stays open is aborted."""
        try:
            await self._transactions.describe(request.key_id)
        except NotFound:
            return None
        begun = await self._begin(request.key_id, (), request)
        if begun.receipt is None:
            await self._transactions.abort(EndTransaction(request.key_id, begun.producer, None))
        return begun.receipt

    async def _begin(
        self, name: str, partitions: tuple[TopicPartition, ...], request: TransactionRequest
    ) -> BeginResult:
        # The coordinator must remember a commit for as long as this node may repeat it.
        retention_s = max(HTTP_TRANSACTION_ABORTED_RETENTION_S, request.window_s)
        timeout_ms = HTTP_TRANSACTION_TIMEOUT_S * 1000
        return await self._router.run(
            BeginTransaction(name, partitions, request.owner, timeout_ms, retention_s * 1000)
        )
