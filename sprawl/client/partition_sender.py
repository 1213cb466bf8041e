"""Send one producer's batches to one partition, in order and without duplicates.

The protocol is that of Kafka's idempotent producer. Each sender has its own producer id, and a
batch keeps its sequence number across retries. Pipelining starts only after the first
acknowledgement on a connection, so a lost first batch cannot be overtaken. A batch is renumbered
only if it is known not to be stored.

Responses to the oldest batch:
    Success: Complete the batch and allow ``LANE_BATCHES_MAX`` in flight.
    Retryable error: Back off, then resend the pending batches unchanged.
    ``sequence_gap``: Resend under a new producer id.
    ``sequence_too_old``, ``producer_fenced``: The same, but fail if the batch may be stored.
    ``too_large``, ``idempotency_conflict``: Bisect the batch to isolate the offending record.
    Missing partition: Hand the queue back for rerouting.
    Other errors: Fail the batch and any that may be stored, then renumber the rest.
"""

import asyncio
import math
import secrets
from collections import deque
from collections.abc import Awaitable, Callable
from copy import copy
from itertools import islice
from typing import Final
from urllib.parse import quote

from sprawl.client import bounds
from sprawl.client._values import plain_text
from sprawl.client.address import Address
from sprawl.client.backend import encode_batch
from sprawl.client.batch import Part
from sprawl.client.caller import Caller
from sprawl.client.codec import IDEMPOTENCY_KEY
from sprawl.client.http import Connection, Request, Response
from sprawl.client.placed import placed_of
from sprawl.client.pool import Pool, is_hop_error
from sprawl.errors import Closed, SprawlError, Timeout

_SEQUENCE_MODULUS: Final = 2**31
_EPOCH_MAX: Final = 2**15 - 1
# Errors with which a node rejects a whole batch because of a single record.
_RECORD_ERRORS: Final = frozenset({"too_large", "idempotency_conflict", "invalid_batch"})


class _Pending:
    """A batch queued for one partition, with its encoded body and the state of its request."""

    __slots__ = ("body", "future", "is_unknown", "part", "since_s")

    def __init__(self, part: Part, since_s: float) -> None:
        self.part: Final = part
        self.since_s: Final = since_s
        self.body: bytes | None = None
        self.future: asyncio.Future[Response] | None = None
        self.is_unknown = False

    @property
    def needs_individual_receipts(self) -> bool:
        """Whether the records must be resent one by one if the node reports a duplicate.

        This applies when the duplicate was detected by idempotency keys, not by producer sequence.
        The node then reports only the first offset, and the others need not be consecutive.
        """
        records = self.part.records
        return (
            len(records) > 1
            and not self.is_unknown
            and all(IDEMPOTENCY_KEY in dict(record[2] or ()) for record in records)
        )

    def settle(self, error: SprawlError) -> None:
        """Fail the records with a copy of ``error`` that says whether they may have been stored."""
        own, sent = copy(error).with_traceback(error.__traceback__), self.future
        has_response = sent is None or (
            sent.done() and not sent.cancelled() and not sent.exception()
        )
        own.may_be_done = self.is_unknown or not has_response
        self.part.settle(own)


class PartitionSender:
    """The ordered queue of batches for one partition."""

    def __init__(
        self,
        caller: Caller,
        topic: str,
        partition: int,
        *,
        durability: str | None,
        codec: int,
        turns: asyncio.Semaphore,
        find_route: Callable[[], Awaitable[Callable[[Part], None] | None]] | None = None,
    ) -> None:
        self._find_route = find_route
        self._caller = caller
        self._topic = topic
        self._partition = partition
        self._codec = codec
        self._connection_limit = turns
        self._request_target = f"/v1/topics/{quote(topic, safe='')}/messages?partition={partition}"
        headers = [("Content-Type", "application/x-sprawl-batch")]
        if durability is not None:
            headers.append(("Sprawl-Durability", plain_text(durability)))
        self._headers = tuple(headers)
        self._queue: deque[_Pending] = deque()
        self._sequence = 0
        self._producer_id = 0
        self._producer_epoch = 0
        self._failure_count = 0
        self._tls_failed: set[Address] = set()
        self._reset_sequence()

    @property
    def is_idle(self) -> bool:
        """Whether nothing is queued or in flight."""
        return not self._queue

    def push(self, part: Part) -> None:
        """Queue records for sending. The caller must ensure that ``run`` is running."""
        self._queue.append(_Pending(part, asyncio.get_running_loop().time()))

    def fail(self, error: SprawlError) -> None:
        """Fail every queued part."""
        while self._queue:
            self._queue.popleft().settle(error)

    async def run(self) -> None:
        """Send until the queue is empty."""
        while self._queue:
            async with self._connection_limit:
                error = await self._send_on_connection()
            if error is not None and self._queue:
                await self._back_off(error)

    async def _send_on_connection(self) -> SprawlError | None:
        """Send on one connection. Return the error that interrupted sending, if any."""
        pool = None
        try:
            pool = self._partition_pool()
            connection = await pool.lend()
        except SprawlError as error:
            return self._on_connection_error(error, pool)
        try:
            await self._send_all(pool, connection)
        except SprawlError as error:
            connection.close()
            return self._on_connection_error(error, pool)
        except asyncio.CancelledError:
            self._mark_in_flight_unknown()
            raise
        finally:
            for sent in self._queue:
                sent.future = None
            pool.give_back(connection)
        return None

    def _partition_pool(self) -> Pool:
        return self._caller.pool_for(self._topic, self._partition)

    def _on_connection_error(self, error: SprawlError, pool: Pool | None) -> SprawlError:
        if isinstance(error, Closed):
            self.fail(error)
        elif pool is not None and is_hop_error(error):
            self._caller.leave(pool)
            if error.code == "tls_failed":
                self._tls_failed.add(pool.address)
        return error

    async def _send_all(self, pool: Pool, connection: Connection) -> None:
        """Keep a window of batches in flight until the queue is empty or the leader changes."""
        window = 1
        while self._queue:
            source = pool.address.token_source
            # Acquiring the next connection renews the token.
            if self._partition_pool() is pool and (
                window == 1 or source is None or not source.is_stale
            ):
                self._fill_window(connection, window)
            if not self._queue or self._queue[0].future is None:
                return
            head = self._queue[0]
            try:
                placed = placed_of(await self._await_response(head, pool, connection))
            except SprawlError as error:
                await self._handle_error(error, head)
                window = 1
                continue
            self._failure_count = 0
            self._tls_failed.clear()
            if placed.is_duplicate and head.needs_individual_receipts:
                await self._drain_pipelined_responses()
                self._split_head(1, Timeout("no response to a pipelined batch"))
            else:
                self._queue.popleft()
                head.part.settle(placed)
            # A duplicate does not prove that the node knows this producer's sequence.
            window = 1 if placed.is_duplicate else bounds.LANE_BATCHES_MAX

    def _fill_window(self, connection: Connection, window: int) -> None:
        """Send the unsent batches among the first ``window`` in the queue.

        A batch that cannot be encoded fails alone.
        """
        for sent in list(islice(self._queue, window)):
            if sent.future is not None:
                continue
            try:
                request = self._build_request(sent)
            except SprawlError as error:
                self._queue.remove(sent)
                sent.part.settle(error)
                continue
            sent.future = connection.send(request)
            # After a disconnect, only the oldest batch's future is awaited.
            sent.future.add_done_callback(_mark_retrieved)

    async def _await_response(self, sent: _Pending, pool: Pool, connection: Connection) -> Response:
        assert sent.future is not None
        timeout_s = self._caller.wait_s(pool, self._caller.answer_timeout_s)
        async with pool.deadline(timeout_s) as used:
            used.append(connection)
            return await sent.future

    async def _handle_error(self, error: SprawlError, head: _Pending) -> None:
        """Handle an error for the oldest batch, re-raising it if the connection must close."""
        is_sequence_error = error.code in {"sequence_gap", "sequence_too_old", "producer_fenced"}
        is_safe = error.code == "sequence_gap" or not head.is_unknown
        if error.outcome == "unknown":
            self._mark_in_flight_unknown()
        if (
            self._caller.is_transient(error)
            or error.outcome == "unknown"
            or error.code == "tls_failed"
        ):
            raise error
        await self._drain_pipelined_responses()
        if is_sequence_error and is_safe:
            self._reset_sequence()
        elif error.code in _RECORD_ERRORS and is_safe and len(head.part.records) > 1:
            self._split_head(math.ceil(len(head.part.records) / 2), error)
        elif error.code != "invalid_parameter" or not await self._reroute():
            self._fail_head(error)

    def _mark_in_flight_unknown(self) -> None:
        for sent in self._queue:
            sent.is_unknown = sent.is_unknown or sent.future is not None

    def _split_head(self, count: int, error: SprawlError) -> None:
        """Requeue the oldest batch in parts of ``count`` records."""
        head = self._queue.popleft()
        parts = head.part.split_by_count(count)
        self._queue.extendleft(_Pending(part, head.since_s) for part in reversed(parts))
        self._restart_sequence_numbers(error)

    async def _reroute(self) -> bool:
        """Move the queue to other partitions and return True if this one no longer exists."""
        route = await self._find_route() if self._find_route and self._partition else None
        if route is None:
            return False
        while self._queue:
            route(self._queue.popleft().part)
        self._reset_sequence()
        return True

    async def _drain_pipelined_responses(self) -> None:
        """Collect the responses to the batches pipelined behind the oldest one.

        A node normally rejects them as out of sequence. If it has no state for this producer, it
        stores them, and they must not be sent again.
        """
        behind = {sent.future: sent for sent in islice(self._queue, 1, None) if sent.future}
        if behind:
            await asyncio.wait(behind, timeout=self._caller.answer_timeout_s)
        for future, sent in behind.items():
            try:
                if not future.done():
                    raise Timeout("no response to a pipelined batch")
                placed = placed_of(future.result())
            except SprawlError as error:
                sent.is_unknown = sent.is_unknown or error.outcome == "unknown"
            else:
                if not (placed.is_duplicate and sent.needs_individual_receipts):
                    self._queue.remove(sent)
                    sent.part.settle(placed)

    def _reset_sequence(self, *, keep_id: bool = False) -> None:
        """Restart at sequence 0 under a new producer id, or under the next epoch of this one."""
        if keep_id and self._producer_epoch < _EPOCH_MAX:
            self._producer_epoch += 1
        else:
            # A seeded or inherited generator would repeat ids, and nodes would drop the batches.
            self._producer_id, self._producer_epoch = secrets.randbits(63), 0
        self._sequence = 0
        for sent in self._queue:
            sent.body = None
            sent.future = None
            sent.is_unknown = False

    def _build_request(self, sent: _Pending) -> Request:
        if sent.body is None:
            identity = (self._producer_id, self._producer_epoch, self._sequence)
            sent.body = encode_batch(sent.part.records, self._codec, identity)
            self._sequence = (self._sequence + len(sent.part.records)) % _SEQUENCE_MODULUS
        return Request("POST", self._request_target, self._headers, sent.body)

    async def _back_off(self, error: SprawlError) -> None:
        """Fail batches that cannot be retried, then back off unless another node is untried."""
        self._failure_count += 1
        now_s = asyncio.get_running_loop().time()
        is_final = not self._caller.can_retry(error, self._tls_failed)
        if now_s - self._queue[0].since_s > bounds.PRODUCER_TIMEOUT_S:
            is_final = True
        if is_final:
            self._fail_head(error, now_s - bounds.PRODUCER_TIMEOUT_S)
        retry = self._caller.retry
        if not is_hop_error(error) or self._failure_count % len(self._caller.addresses) == 0:
            await asyncio.sleep(retry.wait_s(self._failure_count, error, self._caller.rng))

    def _fail_head(self, error: SprawlError, before_s: float = -math.inf) -> None:
        """Fail the oldest batch and assign new producer sequence numbers to the rest.

        Batches that were queued before ``before_s`` or may already be stored fail too.
        """
        self._queue.popleft().settle(error)
        self._restart_sequence_numbers(error, before_s)

    def _restart_sequence_numbers(self, error: SprawlError, before_s: float = -math.inf) -> None:
        """Restart the queue's sequence numbers under a new producer epoch.

        Batches that were queued before ``before_s`` or may already be stored fail with ``error``.
        """
        kept: deque[_Pending] = deque()
        for sent in self._queue:
            if sent.is_unknown or sent.since_s < before_s:
                sent.settle(error)
            else:
                kept.append(sent)
        self._queue = kept
        self._reset_sequence(keep_id=True)


def _mark_retrieved(future: asyncio.Future[Response]) -> None:
    """Stop asyncio from logging the future's exception as never retrieved."""
    if not future.cancelled():
        future.exception()
