"""The transaction operations that any node offers, and their execution on the right leader."""

import asyncio
import time
from contextlib import suppress
from itertools import count
from typing import Final

from sprawl import background
from sprawl.broker.operations.requests.transactions import (
    AbortProducer,
    AbortTransaction,
    BeginSharedTransaction,
    DescribeTransaction,
    EndTransaction,
    FindOrphans,
    ListOpenTransactions,
    Participants,
    TransactionDescription,
    VerifyParticipants,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.tiers import BlockingTransactions
from sprawl.broker.transactions.coordinator import Coordinator
from sprawl.broker.transactions.idempotency_keys import IdempotencyKeys
from sprawl.broker.transactions.marker_sender import MarkerSender
from sprawl.broker.transactions.monitor import OrphanMonitor
from sprawl.broker.transactions.participant import Participant, aborted_error
from sprawl.broker.transactions.served_slots import ServedSlots, not_leader_error
from sprawl.cloud.stats import TransactionWrites
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.subscriptions.consumer import leader_lost
from sprawl.delivery.transactions.records import Producer, TransactionRecord, slot_of_producer
from sprawl.delivery.transactions.state_machine import HttpSummary, Reason, TransactionRejected
from sprawl.delivery.transactions.table import TransactionTable
from sprawl.errors import Conflict, NotFound, SprawlError, TooLarge, Unavailable
from sprawl.limits import (
    TRANSACTION_RECEIPT_BYTES_MAX,
    TRANSACTIONS_LISTED_MAX,
)
from sprawl.security.authenticator import RuleAuthenticator

_MARKERS_WAIT_S: Final = 5.0
_COMMIT_RETRIES_S: Final = 10.0
_RETRY_S: Final = 0.1
_LIST_TIMEOUT_S: Final = 3.0
_LONG_RUNNING_WAIT_S: Final = 2.0
_MAINTENANCE_INTERVAL_S: Final = 5.0
_SPACE_CHECK_INTERVAL_S: Final = 1.0
# A pass over all ids is slower, so it runs in every few rounds only.
_EXPIRY_ROUNDS: Final = 6


class Transactions:
    """Routes each call to the coordinator of its transactional id. Callers check access rights."""

    def __init__(
        self,
        slots: ServedSlots,
        table: TransactionTable,
        groups: Groups,
        router: OperationRouter,
        authenticator: RuleAuthenticator | None,
        spawn: Spawn,
    ) -> None:
        self.slots: Final = slots
        markers = MarkerSender(slots, router)
        self.coordinator: Final = Coordinator(slots, table, markers, authenticator, spawn)
        self.participant: Final = Participant(slots, groups, router)
        self.keys: Final = IdempotencyKeys(slots, self.coordinator, router)
        self.orphans: Final = OrphanMonitor(slots, groups, self.participant, router)
        self._groups: Final = groups
        self._router: Final = router
        self._spawn: Final = spawn
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, blocking: BlockingTransactions | None = None) -> None:
        """Run timeouts, markers and maintenance, and abort the ``blocking`` transactions."""
        self.coordinator.start()
        self._tasks = [self._spawn("broker.transactions", self._maintain())]
        if blocking is not None:
            self._tasks.append(self._spawn("broker.transaction-space", self._free_space(blocking)))

    def stop(self) -> None:
        """Cancel the background work."""
        self.coordinator.stop()
        for task in self._tasks:
            task.cancel()

    def count_writes(self) -> TransactionWrites:
        """Count what transactions have appended on this node."""
        return TransactionWrites(
            markers=self.participant.markers_count,
            records=self.keys.reservations_count + self.coordinator.stats().committed_total,
            offsets=self._groups.offsets.history_count,
        )

    async def commit(self, request: EndTransaction) -> None:
        """Commit an HTTP transaction, and wait briefly until its messages are readable.

        Raises Conflict if it was aborted, or Timeout if the outcome is unknown.
        """
        assert request.receipt is not None, "a request without a receipt aborts"
        if len(request.receipt) > TRANSACTION_RECEIPT_BYTES_MAX:
            raise TooLarge(f"the response would exceed {TRANSACTION_RECEIPT_BYTES_MAX} bytes")
        deadline_s = time.monotonic() + _COMMIT_RETRIES_S
        while True:
            try:
                await self._router.run(request)
            except Conflict:
                raise
            except SprawlError as error:
                if time.monotonic() >= deadline_s:
                    raise leader_lost() from error
                await asyncio.sleep(_RETRY_S)
            else:
                return

    def try_commit_at_once(self, request: EndTransaction) -> bool:
        """Append the rest of a standalone node's transaction. Return False if it needs ``commit``."""
        assert request.receipt is not None, "a request without a receipt aborts"
        if len(request.receipt) > TRANSACTION_RECEIPT_BYTES_MAX:
            return False
        summary = HttpSummary(request.receipt, request.requests_count, request.partitions)
        try:
            self.coordinator.commit_at_once(
                request.transactional_id, request.producer, summary, self.participant.append_marker
            )
        except SprawlError:
            return False
        return True

    async def abort(self, request: EndTransaction) -> None:
        """Try to abort an HTTP transaction. If that fails, its timeout aborts it."""
        assert request.receipt is None, "a request with a receipt commits"
        with suppress(SprawlError):
            await self._router.run(request)

    async def describe(self, transactional_id: str) -> TransactionDescription:
        """Describe a transactional id. Raises NotFound."""
        return await self._router.run(DescribeTransaction(transactional_id))

    async def force_abort(self, transactional_id: str) -> TransactionDescription:
        """Abort a transaction, fence its producer, and return its state before the abort.

        Raises NotFound, or Conflict if the id has no ongoing transaction.
        """
        return await self._router.run(AbortTransaction(transactional_id))

    async def abort_producer(self, producer: Producer, reason: str) -> bool:
        """Abort a producer's transaction. Return False if it has no ongoing one."""
        return await self._router.run(AbortProducer(producer, reason))

    async def list_open(self) -> tuple[list[TransactionDescription], list[str]]:
        """Return the cluster's open transactions, oldest first, and the nodes that did not respond."""
        for _ in range(2):
            cluster = self.slots.view.cluster
            slots_by_leader = cluster.slots_by_leader()
            leaders = sorted(filter(None, slots_by_leader))
            lists = await asyncio.gather(*(self._list_at(slots_by_leader[one]) for one in leaders))
            # After a leadership change, no node may serve all the slots of one request.
            if None not in lists or self.slots.view.cluster.slots_by_leader() == slots_by_leader:
                break
        found = {one.transactional_id: one for listed in lists for one in listed or ()}
        missing = {leader for leader, listed in zip(leaders, lists, strict=True) if listed is None}
        if None in slots_by_leader:
            missing.update(one.node_id for one in cluster.members if one.liveness != "alive")
        return sorted(found.values(), key=lambda one: -one.age_ms), sorted(missing)

    async def list_long_running(self) -> list[str]:
        """Return the ids of the transactions that have partitions now, and do not end shortly."""
        deadline_s = time.monotonic() + _LONG_RUNNING_WAIT_S
        remaining = await self._list_with_partitions()
        while remaining and time.monotonic() < deadline_s:
            await asyncio.sleep(_RETRY_S)
            remaining &= await self._list_with_partitions()
        return sorted(name for name, _ in remaining)

    async def _list_with_partitions(self) -> set[tuple[str, int]]:
        found, _ = await self.list_open()
        return {(one.transactional_id, one.started_ns) for one in found if one.partitions}

    async def _list_at(self, slots: list[int]) -> list[TransactionDescription] | None:
        with suppress(SprawlError, TimeoutError):
            async with asyncio.timeout(_LIST_TIMEOUT_S):
                return await self._router.run(ListOpenTransactions(slots[-1], tuple(slots)))
        return None

    def description_of(self, record: TransactionRecord) -> TransactionDescription:
        """Describe a record of this node. Partitions of purged topics are left out."""
        topic_ids = list({one.topic_id for one in record.partitions})
        names = {at: name for at, name, _ in self.slots.engine.topics.for_segment(topic_ids)}
        partitions = [(names.get(one.topic_id), one.partition) for one in record.partitions]
        return TransactionDescription(
            record.transactional_id,
            record.state,
            record.producer,
            record.timeout_ms,
            record.started_ns,
            self.coordinator.age_ms(record),
            sorted((name, number) for name, number in partitions if name is not None),
            list(record.groups),
            record.owner,
            self.slots.view.node_id,
        )

    async def _maintain(self) -> None:
        rounds = count(1)

        async def run_round() -> None:
            await self.orphans.check()
            await self.keys.evict_sealed_receipts()
            if next(rounds) % _EXPIRY_ROUNDS == 0:
                await self.coordinator.delete_expired()
                await self.keys.delete_expired()

        await background.every("broker.transactions", _MAINTENANCE_INTERVAL_S, run_round)

    async def _free_space(self, blocking: BlockingTransactions) -> None:
        reason = (
            f"it keeps node {self.slots.view.node_id} from freeing space in its nearly full log"
        )

        async def abort_blocking() -> None:
            producers = {Producer(one.producer_id, one.producer_epoch) for one in await blocking()}
            with background.DeferredErrors() as errors:
                for producer in producers:
                    with errors.defer():
                        await self.abort_producer(producer, reason)

        await background.every("broker.transaction-space", _SPACE_CHECK_INTERVAL_S, abort_blocking)

    # Operations whose slot this node leads

    async def serve_abort_producer(self, request: AbortProducer) -> bool:
        """Abort a producer's transaction. Return False if none is ongoing."""
        name = await self.coordinator.name_of_producer(request.producer.producer_id)
        return bool(name and await self.coordinator.abort(name, request.producer, request.reason))

    async def serve_describe(self, request: DescribeTransaction) -> TransactionDescription:
        """Describe a transactional id. Raises NotFound."""
        return self.description_of(await self._read(request.transactional_id))

    def serve_list(self, request: ListOpenTransactions) -> list[TransactionDescription]:
        """Return this node's oldest open transactions."""
        for slot in request.required_slots:
            if slot not in self.slots:
                raise not_leader_error(slot)
        table = self.coordinator.table
        records = sorted(map(table.by_id.__getitem__, table.open_ids), key=_started_ns)
        return list(map(self.description_of, records[:TRANSACTIONS_LISTED_MAX]))

    async def serve_verify(self, request: VerifyParticipants) -> tuple[Reason, str] | None:
        """Check or add a transaction's participants, and return any rejection."""
        coordinator, producer = self.coordinator, request.producer
        name = await coordinator.name_of_producer(producer.producer_id)
        if name is None or request.transactional_id not in (None, name):
            detail = f"producer id {producer.producer_id} is not assigned to the transactional id"
            return "invalid_producer_id_mapping", detail
        check = coordinator.verify_participants
        if request.adds_participants:
            check = coordinator.add_participants
        try:
            await check(name, producer, request.participants, request.principal)
        except TransactionRejected as error:
            return error.reason, error.detail
        return None

    def serve_begin_shared(self, request: BeginSharedTransaction) -> Producer:
        """Begin a shared transaction."""
        try:
            return self.coordinator.begin_shared(
                request.transactional_id,
                request.partitions,
                request.owner,
                request.timeout_ms,
                request.window_s * 1000,
            )
        except TransactionRejected as error:
            raise Unavailable(error.detail, retry_after_s=1) from error

    async def serve_end(self, request: EndTransaction) -> None:
        """Commit or abort an HTTP transaction."""
        name, is_commit = request.transactional_id, request.receipt is not None
        try:
            await self.coordinator.end_transaction(
                name,
                request.producer,
                None,
                is_commit=is_commit,
                bumps_epoch=True,
                summary=HttpSummary(
                    request.receipt or b"", request.requests_count, request.partitions
                ),
            )
        except TransactionRejected as error:
            # Once the id has expired, nothing tells whether an earlier attempt committed.
            is_unknown = error.reason in ("invalid_producer_id_mapping", "concurrent_transactions")
            raise (leader_lost() if is_unknown else aborted_error()) from error
        if is_commit:
            await self.coordinator.wait_until_closed(name, _MARKERS_WAIT_S)

    async def serve_find_orphans(self, request: FindOrphans) -> Participants:
        """Return the participants that will never get a marker."""
        producer_id, suspects = request.producer_id, request.participants
        # Check before the wait, which makes the deletion of an invalid record durable.
        has_invalid = self.coordinator.table.invalid.has_slot(slot_of_producer(producer_id))
        name = await self.coordinator.name_of_producer(producer_id)
        if name is None and has_invalid:
            return Participants()
        record = None if name is None else self.coordinator.table.by_id[name]
        if name is not None and _without_marker(record, producer_id, suspects) != Participants():
            record = await self.coordinator.read(name)
        return _without_marker(record, producer_id, suspects)

    async def serve_abort(self, request: AbortTransaction) -> TransactionDescription:
        """Abort a transaction, and return its state before the abort."""
        name = request.transactional_id
        if (record := self.coordinator.find_invalid(name)) is not None:
            await self.coordinator.delete_invalid(name)
            return self.description_of(record)
        if (record := await self.coordinator.abort(name, None, "an admin requested it")) is None:
            state = (await self._read(name)).state
            detail = f"transactional id {name[:256]!r} has no ongoing transaction; it is {state}"
            raise Conflict(detail, code="transaction_not_open")
        description = self.description_of(record)
        await self.coordinator.wait_until_closed(name, _MARKERS_WAIT_S)
        return description

    async def _read(self, name: str) -> TransactionRecord:
        record = self.coordinator.find_invalid(name) or await self.coordinator.read(name)
        if record is None:
            detail = f"transactional id {name[:256]!r} does not exist"
            raise NotFound(detail, code="transaction_not_found")
        return record


def _started_ns(record: TransactionRecord) -> int:
    return record.started_ns


def _without_marker(
    record: TransactionRecord | None, producer_id: int, suspects: Participants
) -> Participants:
    """Return the suspects that cannot count on a marker for this producer id."""
    if record is None or (record.ending_producer or record.producer).producer_id != producer_id:
        return suspects
    return Participants(
        tuple(set(suspects.partitions).difference(record.partitions)),
        tuple(set(suspects.groups).difference(record.groups)),
    )
