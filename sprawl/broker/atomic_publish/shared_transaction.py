"""Run one transaction for a group of requests: begin, reserve the keys, append, and commit.

If the nodes follow each other's slots, as any three do, that takes one round trip to reserve keys,
one to append, and two to decide and mark. Otherwise each of these steps takes one more.
"""

import asyncio
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from typing import Final, Protocol

import orjson
from msgspec import msgpack

from sprawl.broker.atomic_publish.batches import Layout, group_by_partition, located
from sprawl.broker.atomic_publish.request import TransactionRequest
from sprawl.broker.atomic_publish.responses import Responses
from sprawl.broker.atomic_publish.standalone import StandaloneWriter
from sprawl.broker.atomic_publish.writer import (
    Appended,
    AppendFailure,
    TransactionWriter,
    gather_results,
    not_committed,
    retry_error,
)
from sprawl.broker.operations.requests.transactions import (
    BeginSharedTransaction,
    EndTransaction,
    KeyReservation,
    Participants,
    ReserveKeys,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.receipts import KeyedRequest, SharedReceipts
from sprawl.broker.transactions.service import Transactions
from sprawl.delivery.transactions.key_index import hash_key
from sprawl.delivery.transactions.records import (
    SHARED_ID_PREFIX,
    Producer,
    TopicPartition,
    slot_of_transaction,
)
from sprawl.delivery.transactions.state_machine import TransactionRejected
from sprawl.errors import Conflict, RateLimited, SprawlError, StorageFull
from sprawl.limits import HTTP_TRANSACTION_TIMEOUT_S

_LOCAL_ID_ATTEMPTS: Final = 64
# The cause of an abort is not reported to the other requests, because it may name their topics.
_ABORTED: Final = Conflict("the shared transaction was aborted", code="transaction_aborted")
# A change of coordinator is not the fault of any request, so all of them run again.
_UNVERIFIED: Final = AppendFailure(_ABORTED, [])


class Scheduler(Protocol):
    """Takes back the requests that a shared transaction has not committed."""

    def look_up(self, request: TransactionRequest, error: SprawlError | None = None) -> None:
        """Replay the key's receipts. If it has none, fail with ``error``, or else queue it again."""

    def retry(self, request: TransactionRequest, error: SprawlError, *, is_alone: bool) -> None:
        """Run the request in another transaction, or fail it with ``error`` if it is too old."""

    def isolate_topics(self, topics: Iterable[str]) -> None:
        """Keep the requests for these topics apart from other requests for a short time."""


class SharedTransaction:
    """One transaction for requests that have the same credential and the same ``window_s``."""

    def __init__(
        self,
        requests: Sequence[TransactionRequest],
        scheduler: Scheduler,
        transactions: Transactions,
        router: OperationRouter,
        writer: TransactionWriter,
        standalone: StandaloneWriter,
    ) -> None:
        # The requests that this transaction must still finish or hand back.
        self._requests = requests
        self._scheduler: Final = scheduler
        self._transactions: Final = transactions
        self._router: Final = router
        self._writer: Final = writer
        self._standalone: Final = standalone
        # Whether no step waits for its commit, so that the task does not yield before the last one.
        self._is_one_commit = False
        self._responses: Final = Responses(router)
        self._owner: Final = requests[0].owner
        self._window_s: Final = requests[0].window_s
        self._id: Final = _new_id(transactions)

    async def run(self, on_ended: Callable[[], object]) -> None:
        """Finish every request, or hand it back. ``on_ended`` precedes the wait for readability."""
        try:
            await self._run()
        except BaseException as error:
            for request in self._take_requests():
                request.fail(error)
            # An error fails the requests, not the node.
            if not isinstance(error, Exception):
                raise
        finally:
            on_ended()
        await self._responses.send_when_readable()

    async def _run(self) -> None:
        unkeyed: dict[str, int] = {}
        layout = group_by_partition(self._requests, unkeyed)
        self._is_one_commit = self._standalone.accepts(self._id, layout.batches)
        try:
            producer = await self._begin(layout)
        except RateLimited as error:
            if not self._window_s:
                raise
            for request in self._take_requests():
                self._scheduler.look_up(request, error)
            return
        if self._window_s:
            await self._reserve_keys(producer)
            if not self._requests:
                await self._transactions.abort(EndTransaction(self._id, producer, None, 0, ()))
                return
            if len(self._requests) < len(layout.batch_numbers):
                layout = group_by_partition(self._requests, unkeyed)
        started_s = time.monotonic()
        appended = await self._append(producer, layout)
        if isinstance(appended, Appended):
            appended = expiry_failure(layout, time.monotonic() - started_s) or appended
        if isinstance(appended, AppendFailure):
            self._scheduler.isolate_topics(
                layout.batches[number].topic for number in appended.batch_numbers
            )
            await self._transactions.abort(
                EndTransaction(self._id, producer, None, 1, _partitions(layout))
            )
            self._hand_back(producer, layout, appended)
            return
        await self._commit(producer, layout, appended)

    async def _begin(self, layout: Layout) -> Producer:
        timeout_ms = HTTP_TRANSACTION_TIMEOUT_S * 1000
        request = BeginSharedTransaction(
            self._id, _partitions(layout), self._owner, timeout_ms, self._window_s
        )
        if self._is_one_commit:
            return self._transactions.serve_begin_shared(request)
        # With a key, the outcome stays unknown until an earlier commit has been ruled out.
        with nullcontext() if self._window_s else not_committed():
            return await self._router.run(request)

    async def _reserve_keys(self, producer: Producer) -> None:
        """Keep only the requests whose keys this transaction has reserved."""
        requests = self._requests

        async def reserve(group: list[int]) -> list[int]:
            reservations = [
                KeyReservation(requests[at].key_id, requests[at].replaced_reservations)
                for at in group
            ]
            request = ReserveKeys(producer.producer_id, self._owner, self._window_s, reservations)
            if self._is_one_commit:
                return self._transactions.keys.append_reservations(request)
            return await self._writer.reserve(request)

        groups = self._writer.group_by_leader([slot_of_transaction(one.key_id) for one in requests])
        results = await gather_results(reserve, groups)
        rejected: dict[int, SprawlError | None] = {}
        for group, result in zip(groups, results, strict=True):
            if isinstance(result, SprawlError):
                rejected.update(dict.fromkeys(group, result))
            else:
                rejected.update((group[at], None) for at in result)
        self._requests = [one for at, one in enumerate(requests) if at not in rejected]
        for at, error in rejected.items():
            # A retry gets its receipts even at the limit on keys.
            if error is None or isinstance(error, RateLimited):
                self._scheduler.look_up(requests[at], error)
            else:
                requests[at].fail(error)

    async def _append(self, producer: Producer, layout: Layout) -> Appended | AppendFailure:
        """Append the batches. If this node is the coordinator, it verifies them meanwhile."""
        address = self._requests[0].address
        if self._is_one_commit:
            return self._standalone.append(producer, layout.batches, address, self._owner)
        is_local = slot_of_transaction(self._id) in self._transactions.slots
        appending = self._writer.append(
            producer,
            layout.batches,
            address,
            publisher=self._owner,
            sender_verifies=is_local,
        )
        if not is_local:
            return await appending
        is_verified, appended = await asyncio.gather(self._verify(producer), appending)
        return appended if is_verified or isinstance(appended, AppendFailure) else _UNVERIFIED

    async def _verify(self, producer: Producer) -> bool:
        """Return whether the begin record became durable before any other coordinator took over.

        Otherwise that one may have lacked it, and told a participant to abort its batch.
        """
        coordinator = self._transactions.coordinator
        try:
            await coordinator.verify_participants(self._id, producer, Participants(), None)
        except SprawlError, TransactionRejected:
            return False
        return True

    async def _commit(self, producer: Producer, layout: Layout, appended: Appended) -> None:
        pairs = list(zip(self._requests, layout.batch_numbers, strict=True))
        stored = b""
        if self._window_s:
            keyed = [KeyedRequest(hash_key(one.key_id), one.fingerprint(), of) for one, of in pairs]
            stored = msgpack.encode(SharedReceipts(appended.receipts, keyed))
        request = EndTransaction(self._id, producer, stored, len(pairs), _partitions(layout))
        try:
            if not (self._is_one_commit and self._transactions.try_commit_at_once(request)):
                await self._transactions.commit(request)
            if self._is_one_commit:
                appended = await self._standalone.wait_durable(layout.batches, appended)
        except Conflict as error:
            self._hand_back(producer, layout, AppendFailure(retry_error(error), []))
            return
        self._take_requests()
        self._responses.send_or_defer(pairs, appended)

    def _hand_back(self, producer: Producer, layout: Layout, failure: AppendFailure) -> None:
        """After an abort, fail the requests that the error is about, and retry the others."""
        requests, error, failed = self._take_requests(), failure.error, set(failure.batch_numbers)
        if len(requests) == 1 and failure is not _UNVERIFIED:
            requests[0].fail(error)
            return
        # A final error may be about another request's message in the same batch, and a request
        # may fit in storage that the whole batch does not.
        applies_to_all = error.retryable and not isinstance(error, StorageFull)
        for request, numbers in zip(requests, layout.batch_numbers, strict=True):
            request.replaced_reservations += (producer.producer_id,)
            index = next((at for at, number in enumerate(numbers) if number in failed), None)
            if index is not None and applies_to_all:
                request.fail(located(error, index) if error.location else error)
            else:
                self._scheduler.retry(request, retry_error(_ABORTED), is_alone=index is not None)

    def _take_requests(self) -> Sequence[TransactionRequest]:
        requests, self._requests = self._requests, ()
        return requests


def expiry_failure(layout: Layout, elapsed_s: float) -> AppendFailure | None:
    """Return a failure if a message's own TTL may have ended. The coordinator checks the topics' TTLs."""
    if elapsed_s < 1:
        return None
    numbers = [
        number
        for number, batch in enumerate(layout.batches)
        if any(
            0 < (orjson.loads(text).get("ttl_s") or 0) <= elapsed_s for _, text in batch.messages
        )
    ]
    cause = Conflict("the TTL of a message ended before the commit", code="transaction_aborted")
    return AppendFailure(retry_error(cause), numbers) if numbers else None


def _partitions(layout: Layout) -> tuple[TopicPartition, ...]:
    return tuple(batch.target for batch in layout.batches)


def _new_id(transactions: Transactions) -> str:
    """Return a random transactional id, preferably one that this node coordinates."""
    for _ in range(_LOCAL_ID_ATTEMPTS):
        name = SHARED_ID_PREFIX + secrets.token_hex(12)
        if slot_of_transaction(name) in transactions.slots:
            break
    return name
