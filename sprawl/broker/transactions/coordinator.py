"""Drive the transactional ids in the slots that this node serves.

Invariants:

- No response is based on a record that is not durable, and no marker can outlast its decision.
- A record is used only while this node has served its slot without interruption.
- A result that needed no write is reported only after a Raft barrier, because a deposed
  coordinator would otherwise report a stale success or a false definite error.
"""

import asyncio
import logging
import secrets
import time
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from sprawl.broker.operations.requests.transactions import Participants
from sprawl.broker.pacing import paced
from sprawl.broker.transactions import access
from sprawl.broker.transactions.commit_gate import CommitGate
from sprawl.broker.transactions.marker_sender import MarkerSender
from sprawl.broker.transactions.served_slots import ServedSlots, not_leader_error
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.transactions import state_machine
from sprawl.delivery.transactions.records import (
    Marker,
    Producer,
    TopicPartition,
    TransactionRecord,
    Writer,
    producer_id_for,
    slot_of_producer,
    slot_of_transaction,
)
from sprawl.delivery.transactions.state_machine import HttpSummary, TransactionRejected
from sprawl.delivery.transactions.table import TransactionTable
from sprawl.errors import SprawlError
from sprawl.limits import TRANSACTIONAL_ID_IDLE_S, TRANSACTIONAL_ID_IDLE_S_MIN
from sprawl.security import rights
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal import Principal
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.transactions")

# How long a request waits for the previous transaction's markers before its client must retry.
_COMPLETION_WAIT_S: Final = 2.0
_RETRY_S: Final = 0.1
_MILLISECOND_NS: Final = SECOND_NS // 1000

_Transition = Callable[[TransactionRecord | None], TransactionRecord]


class CoordinatorStats(NamedTuple):
    """The transactions that this node coordinates. Aborts include timeouts."""

    open_count: int
    oldest_age_ms: int
    committed_total: int
    aborted_total: int
    timed_out_total: int


class Coordinator:
    """Applies requests to the transactional ids of this node.

    A request raises TransactionRejected if it definitely had no effect, RateLimited at a limit, and
    any other SprawlError if it should be repeated at the slot's current leader.
    """

    def __init__(
        self,
        slots: ServedSlots,
        table: TransactionTable,
        markers: MarkerSender,
        authenticator: RuleAuthenticator | None,
        spawn: Spawn,
    ) -> None:
        self.table: Final = table
        self.commit_gate: Final = CommitGate(slots, table)
        self._slots: Final = slots
        self._markers: Final = markers
        self._authenticator: Final = authenticator
        self._spawn: Final = spawn
        self._now_ns: Final = slots.view.now_ns
        self._timeouts: Final[dict[str, asyncio.TimerHandle]] = {}
        self._completions: Final[dict[str, asyncio.Task[None]]] = {}
        # The commit sequence of each id's last write, until it is known to be durable.
        self._unsynced_marks: Final[dict[str, int]] = {}
        self._change_waiters: Final[dict[str, asyncio.Event]] = {}
        self._offset_watches: Final = WeakValueDictionary[str, asyncio.Event]()
        self._totals: Final = Counter[str]()
        self._completing_at_once: str | None = None

    def start(self) -> None:
        """Resume the loaded transactions, and follow later changes."""
        self.table.on_change = self._on_change
        for name in tuple(self.table.open_ids):
            self._on_change(name)

    def stop(self) -> None:
        """Stop timeouts and markers. The next coordinator of each slot continues."""
        self.table.on_change = lambda _: None
        for timer in self._timeouts.values():
            timer.cancel()
        for task in self._completions.values():
            task.cancel()

    def stats(self) -> CoordinatorStats:
        """Return this node's gauges and counters."""
        table = self.table
        oldest_ms = max((self.age_ms(table.by_id[name]) for name in table.open_ids), default=0)
        totals = (self._totals[kind] for kind in ("committed", "aborted", "timed_out"))
        return CoordinatorStats(len(table.open_ids), oldest_ms, *totals)

    def age_ms(self, record: TransactionRecord) -> int:
        """Return the age of an open transaction, or 0."""
        age_ns = self._now_ns() - record.started_ns if record.is_open else 0
        return max(0, age_ns // _MILLISECOND_NS)

    # Requests of Kafka producers

    async def init_producer(
        self, name: str, timeout_ms: int, expected: Producer | None, principal: Principal | None
    ) -> Producer:
        """End the id's transaction, fence its earlier producer, and return the new one."""

        def initialize(record: TransactionRecord | None) -> TransactionRecord:
            self._authorize(name, record, principal)
            owner = access.next_owner(principal, record)
            fresh = self._new_record(name, timeout_ms, TRANSACTIONAL_ID_IDLE_S * 1000, owner)
            return state_machine.init_producer(record, fresh, expected, _id_generator(name))

        while (record := await self._apply(name, initialize)).state != "Empty":
            pass
        return record.producer

    async def add_participants(
        self, name: str, producer: Producer, wanted: Participants, principal: Principal | None
    ) -> None:
        """Durably add partitions and groups to a transaction."""
        writer = None
        if principal is not None:
            writer = Writer(principal.name, principal.jwt_conditions, principal.jwt_claims)

        def add(record: TransactionRecord | None) -> TransactionRecord:
            self._authorize(name, record, principal)
            return state_machine.add_participants(
                record, producer, wanted.partitions, wanted.groups, self._now_ns(), writer
            )

        await self._apply(name, add, may_be_stale=True)

    async def verify_participants(
        self, name: str, producer: Producer, wanted: Participants, principal: Principal | None
    ) -> None:
        """Check that partitions and groups are durably part of an ongoing transaction."""

        def verify(record: TransactionRecord | None) -> TransactionRecord:
            self._authorize(name, record, principal)
            return state_machine.verify_participants(
                record, producer, wanted.partitions, wanted.groups
            )

        await self._apply(name, verify, may_be_stale=True)
        if wanted.groups and (watch := self._offset_watches.pop(name, None)) is not None:
            watch.set()

    def watch_offsets(self, name: str) -> asyncio.Event:
        """Return an event that is set when a group next verifies offsets of this transactional id."""
        return self._offset_watches.setdefault(name, asyncio.Event())

    async def end_transaction(
        self,
        name: str,
        producer: Producer,
        principal: Principal | None,
        *,
        is_commit: bool,
        bumps_epoch: bool,
        summary: HttpSummary | None = None,
    ) -> Producer:
        """Durably commit or abort, and return the next producer. The markers follow.

        A commit is rejected if a TTL may have ended one of its records.
        """

        def end(record: TransactionRecord | None) -> TransactionRecord:
            self._authorize(name, record, principal)
            if is_commit and record and (reason := self._expiry_reason(record, producer)):
                return self._aborted(record, reason, is_fencing=False)
            return state_machine.end_transaction(
                record,
                producer,
                self._now_ns(),
                _id_generator(name),
                is_commit=is_commit,
                bumps_epoch=bumps_epoch,
                summary=summary,
            )

        record = await self._apply(name, end)
        if is_commit and not record.is_committed:
            # The request now meets an aborted transaction, which rejects it.
            record = await self._apply(name, end)
        return record.producer

    def _expiry_reason(self, record: TransactionRecord, producer: Producer) -> str:
        """Describe the TTL that may have ended a record of the producer's transaction, if any."""
        now_ns = self._now_ns()
        if (
            (record.state, record.producer) != ("Ongoing", producer)
            # No TTL is shorter.
            or now_ns - record.started_ns < SECOND_NS
        ):
            return ""
        topics = self._slots.engine.topics.for_segment(
            list({one.topic_id for one in record.partitions})
        )
        histories = {topic_id: history for topic_id, _, history in topics}
        expired_id = state_machine.find_expired_topic(record, histories, now_ns)
        name = next((name for topic_id, name, _ in topics if topic_id == expired_id), None)
        return f"it was open for longer than the TTL of topic {name}" if name else ""

    # Requests of the HTTP API and of participants

    def begin_shared(
        self,
        name: str,
        partitions: Collection[TopicPartition],
        owner: str,
        timeout_ms: int,
        retention_ms: int,
    ) -> Producer:
        """Begin a transaction under a new id, without waiting until that is durable.

        The verification of its batches waits for it. If the record is lost, its random producer id
        is never assigned again, so the transaction cannot commit.
        """
        if self._record(name) is not None:
            raise TransactionRejected("invalid_txn_state", f"transactional id {name} is in use")
        if retention_ms:
            self.table.receipts.check_limit(owner)
        fresh = self._new_record(name, timeout_ms, retention_ms, owner)
        self._write(
            state_machine.add_participants(fresh, fresh.producer, partitions, (), fresh.updated_ns)
        )
        return fresh.producer

    def commit_at_once(
        self,
        name: str,
        producer: Producer,
        summary: HttpSummary,
        append_marker: Callable[[TopicPartition, Marker], object],
    ) -> None:
        """Append a commit's decision, markers and completion in this tick, on a standalone node.

        If it raises SprawlError after the decision, a task appends the rest, as for any other commit.
        """
        record, now_ns = self._record(name), self._now_ns()
        decided = state_machine.end_transaction(
            record,
            producer,
            now_ns,
            _id_generator(name),
            is_commit=True,
            bumps_epoch=True,
            summary=summary,
        )
        _, epoch = self._slots.leader_of(slot_of_producer(producer.producer_id))
        self._completing_at_once = name
        try:
            self._write(decided)
            marker = state_machine.marker_of(decided, epoch)
            for partition in decided.partitions:
                append_marker(partition, marker)
            self._write(state_machine.complete(decided, now_ns))
        finally:
            self._completing_at_once = None
            self._on_change(name)

    async def abort(
        self, name: str, producer: Producer | None, reason: str
    ) -> TransactionRecord | None:
        """Abort the ongoing transaction of ``producer``, or abort and fence that of any producer.

        Returns the record before the abort, or None if no such transaction was ongoing.
        """
        record = self._record(name)
        if record is None or record.state != "Ongoing" or producer not in (None, record.producer):
            await self.read(name)
            return None
        await self._apply(
            name, lambda _: self._aborted(record, reason, is_fencing=producer is None)
        )
        return record

    def find_invalid(self, name: str) -> TransactionRecord | None:
        """Return a placeholder for the invalid record with this id or alias, or None."""
        self._slots.require(slot_of_transaction(name))
        if self.table.invalid.find(name) is None:
            return None
        now_ns = self._now_ns()
        return TransactionRecord(name, Producer(-1, -1), 0, 0, "", now_ns, "Ongoing", now_ns)

    async def delete_invalid(self, name: str) -> None:
        """Durably delete an invalid record, so that its participants abort the transaction."""
        slot = slot_of_transaction(name)
        unload_count = self.table.unload_count(slot)
        _log.warning("Deleting the invalid record of %r: an admin requested it", name[:256])
        self.table.invalid.delete(name)
        await self._slots.disk_waits.synced(self._slots.engine.mark())
        self._require_continuity(slot, unload_count)

    async def read(self, name: str) -> TransactionRecord | None:
        """Return the durable and current record of an id, or None if it does not exist."""
        record = self._record(name)
        await self._wait_reliable(name, confirmed_since_s=time.monotonic())
        return record

    async def name_of_producer(self, producer_id: int) -> str | None:
        """Return a producer's transactional id, or None if no valid record has the producer."""
        slot = slot_of_producer(producer_id)
        self._slots.require(slot)
        if (record := self.table.find_producer(producer_id)) is None:
            unload_count = self.table.unload_count(slot)
            await self._slots.confirm(slot, time.monotonic())
            await self._slots.disk_waits.synced(self._slots.engine.mark())
            self._require_continuity(slot, unload_count)
        return None if record is None else record.transactional_id

    async def wait_until_closed(self, name: str, timeout_s: float) -> bool:
        """Wait until the id's open transaction, if any, is complete. Return False on a timeout."""
        first = self.table.by_id.get(name)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while first is not None and name in self.table.open_ids:
                    if self.table.by_id[name].started_ns != first.started_ns:
                        break
                    await self._change_waiters.setdefault(name, asyncio.Event()).wait()
                return True
        return False

    async def delete_expired(self) -> None:
        """Delete the ids that have been idle for too long."""
        async for name in paced(tuple(self.table.by_id)):
            if (record := self.table.by_id.get(name)) is not None and self.is_expired(record):
                with suppress(SprawlError):
                    self.table.delete(name)

    # Transitions

    async def _apply(
        self, name: str, transition: _Transition, *, may_be_stale: bool = False
    ) -> TransactionRecord:
        """Run a transition, and return its result once a client may rely on it.

        With ``may_be_stale``, a success without a write needs no Raft barrier.
        """
        started_s = time.monotonic()
        while True:
            record = self._record(name)
            try:
                changed = transition(record)
            except TransactionRejected as error:
                if error.reason != "concurrent_transactions":
                    await self._wait_reliable(name, confirmed_since_s=started_s)
                    raise
                if not await self.wait_until_closed(name, _COMPLETION_WAIT_S):
                    raise
            else:
                decides_commit = changed is not record and changed.is_committed
                if not (decides_commit and self.commit_gate.is_closed):
                    break
                await self.commit_gate.wait_until_open()
        if changed is not record:
            self._write(changed)
        needs_barrier = changed is record and not may_be_stale
        await self._wait_reliable(name, confirmed_since_s=started_s if needs_barrier else None)
        return changed

    def _record(self, name: str) -> TransactionRecord | None:
        slot = slot_of_transaction(name)
        self._slots.require(slot)
        self.table.invalid.require_valid(slot, name)
        return self.table.by_id.get(name)

    def _new_record(
        self, name: str, timeout_ms: int, retention_ms: int, owner: str
    ) -> TransactionRecord:
        producer = Producer(_id_generator(name)(), 0)
        return TransactionRecord(name, producer, timeout_ms, retention_ms, owner, self._now_ns())

    def _aborted(
        self, record: TransactionRecord, reason: str, *, is_fencing: bool
    ) -> TransactionRecord:
        name = record.transactional_id
        _log.warning("Aborting the transaction of %r: %s", name[:256], reason)
        return state_machine.abort(
            record, self._now_ns(), _id_generator(name), is_fencing=is_fencing
        )

    def _authorize(
        self, name: str, record: TransactionRecord | None, principal: Principal | None
    ) -> None:
        if not access.may_use_id(principal, self._authenticator, name, record):
            detail = rights.forbidden(principal, f"use transactional id {name[:256]!r}").detail
            raise TransactionRejected("transactional_id_authorization_failed", detail)

    def is_expired(self, record: TransactionRecord) -> bool:
        """Return True if an id has been idle for longer than its retention."""
        deadline_ns, now_ns = state_machine.deadline_ns(record), self._now_ns()
        if self.table.is_nearly_full and not record.is_one_request:
            deadline_ns = record.updated_ns + TRANSACTIONAL_ID_IDLE_S_MIN * SECOND_NS
        if record.is_open or now_ns < deadline_ns:
            return False
        return now_ns >= self._slots.engine.clock.kept_until(record.updated_ns, deadline_ns)

    # Durability

    def _write(self, record: TransactionRecord) -> None:
        name = record.transactional_id
        self.table.put(record)
        if record.is_ending:
            self._totals["committed" if record.is_committed else "aborted"] += record.requests_count
        if (mark := self._slots.engine.mark()) and mark != self._unsynced_marks.get(name):
            self._unsynced_marks[name] = mark
            self._slots.disk_waits.when_synced(mark, partial(self._on_synced, name, mark))

    def _on_synced(self, name: str, mark: int, is_durable: bool) -> None:
        if is_durable and self._unsynced_marks.get(name) == mark:
            del self._unsynced_marks[name]

    async def _wait_reliable(self, name: str, *, confirmed_since_s: float | None = None) -> None:
        """Wait until the id's present record is durable, and optionally confirm leadership."""
        slot = slot_of_transaction(name)
        unload_count, mark = self.table.unload_count(slot), self._unsynced_marks.get(name, 0)
        await self._slots.disk_waits.synced(mark)
        self._require_continuity(slot, unload_count)
        self._on_synced(name, mark, is_durable=True)
        if confirmed_since_s is not None:
            await self._slots.confirm(slot, confirmed_since_s)
            self._require_continuity(slot, unload_count)

    def _require_continuity(self, slot: int, unload_count: int) -> None:
        if self.table.unload_count(slot) != unload_count:
            raise not_leader_error(slot)

    # Timeouts and markers

    def _on_change(self, name: str) -> None:
        """Start and stop the background work of an id that was loaded, changed or unloaded."""
        if name == self._completing_at_once:
            return
        record = self.table.by_id.get(name)
        if (changed := self._change_waiters.pop(name, None)) is not None:
            changed.set()
        if (timer := self._timeouts.pop(name, None)) is not None:
            timer.cancel()
        if (task := self._completions.pop(name, None)) is not None:
            task.cancel()
        if record is None:
            self._unsynced_marks.pop(name, None)
        elif record.state == "Ongoing":
            self._set_timeout(record, delay_s_min=0)
        elif record.is_ending:
            self._completions[name] = self._spawn("broker.markers", self._complete(record))

    def _set_timeout(self, record: TransactionRecord, delay_s_min: float) -> None:
        delay_s = max(delay_s_min, (state_machine.deadline_ns(record) - self._now_ns()) / SECOND_NS)
        timer = asyncio.get_running_loop().call_later(delay_s, self._on_timeout, record)
        self._timeouts[record.transactional_id] = timer

    def _on_timeout(self, record: TransactionRecord) -> None:
        with suppress(SprawlError):
            self._record(record.transactional_id)
            if self._now_ns() >= state_machine.deadline_ns(record):
                reason = f"it exceeded its timeout of {record.timeout_ms} ms"
                self._write(self._aborted(record, reason, is_fencing=False))
                self._totals["timed_out"] += 1
                return
        self._set_timeout(record, delay_s_min=_RETRY_S)

    async def _complete(self, record: TransactionRecord) -> None:
        """Write the markers of a decided transaction. Cancelled when its slot is unloaded."""
        name, has_markers = record.transactional_id, False
        # Without a pending write, the decision was loaded, and its markers may have been sent.
        is_retry = name not in self._unsynced_marks
        while True:
            try:
                if not has_markers:
                    wait_decided = partial(self._wait_reliable, name)
                    await self._markers.send(record, wait_decided, is_retry=is_retry)
                    has_markers = True
                self._write(state_machine.complete(record, self._now_ns()))
            except SprawlError as error:
                _log.debug("Will retry completing a transaction: %s", error.detail)
                is_retry = True
                await asyncio.sleep(_RETRY_S)
            else:
                return


def _id_generator(name: str) -> state_machine.NewProducerId:
    return lambda: producer_id_for(name, secrets.randbits(63))
