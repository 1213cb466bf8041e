"""Deduplicate HTTP transactions, as the leader of a key's slot and as a transaction's coordinator.

Invariants:

- A shared transaction commits a key only after its reservation is durable.
- A key is reserved again only if its earlier reservations cannot commit it, if they have expired, if
  they were for topics without a deduplication window, or if all their messages are cancelled.
- A key is not reserved while a stored, unshared transaction of an earlier release uses it. That
  transaction has the key's id as its transactional id, so this node coordinates it.
"""

import logging
from contextlib import suppress
from typing import Final

from sprawl.broker.operations.requests.transactions import (
    FindReceipts,
    KeyLookup,
    ReadReceipts,
    ReserveKeys,
    UnconfirmedReservations,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.pacing import paced
from sprawl.broker.transactions.coordinator import Coordinator
from sprawl.broker.transactions.receipts import commit_timestamp, select_receipts
from sprawl.broker.transactions.served_slots import ServedSlots, not_leader_error
from sprawl.common.model import slots_of
from sprawl.delivery.transactions.key_index import hash_key
from sprawl.delivery.transactions.records import (
    TransactionRecord,
    slot_of_producer,
    slot_of_transaction,
)
from sprawl.errors import SprawlError, Unavailable
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.transactions")

# How long a retry waits for the decision of an earlier attempt, and then for its markers.
_DECISION_WAIT_S: Final = 2.0
_MARKERS_WAIT_S: Final = 5.0


class IdempotencyKeys:
    """Serves the operations on the reservations and receipts in this node's slots."""

    def __init__(
        self, slots: ServedSlots, coordinator: Coordinator, router: OperationRouter
    ) -> None:
        self.reservations_count = 0
        self._slots: Final = slots
        self._coordinator: Final = coordinator
        self._table: Final = coordinator.table
        self._router: Final = router

    def gauges(self) -> dict[str, int]:
        """Return the metrics of the keys and receipts."""
        keys, receipts = self._table.keys, self._table.receipts
        return {
            "transaction_keys": keys.usage.total(),
            "transaction_receipt_bytes": receipts.index.usage.total(),
            "transaction_keys_used_percent": max(keys.usage_percent(), receipts.usage_percent()),
        }

    async def reserve(self, request: ReserveKeys) -> list[int] | UnconfirmedReservations:
        """Durably reserve keys, and return the indexes of those that are in use or have moved.

        Raises RateLimited at the credential's limit, and Timeout if the outcome is unknown.
        """
        rejected = self.append_reservations(request)
        reserved = set(range(len(request.reservations))).difference(rejected)
        slots = (slot_of_transaction(request.reservations[at].key_id) for at in reserved)
        unload_counts = {slot: self._table.unload_count(slot) for slot in slots}
        ends = []
        if unload_counts and request.sender_confirms:
            ends = await self._slots.follower_commits.sync_as_leader(slots_of(unload_counts))
        elif unload_counts:
            await self._slots.disk_waits.synced(self._slots.engine.mark())
        for slot, unload_count in unload_counts.items():
            self._require_continuity(slot, unload_count)
        return UnconfirmedReservations(rejected, ends) if ends else rejected

    def append_reservations(self, request: ReserveKeys) -> list[int]:
        """Like ``reserve``, without waiting for the commit."""
        table, owner, now_ns = self._table, request.owner, self._slots.view.now_ns()
        table.keys.check_limit(owner)
        rejected = []
        for index, reservation in enumerate(request.reservations):
            slot, key_hash = slot_of_transaction(reservation.key_id), hash_key(reservation.key_id)
            earlier = table.keys.find_reservations(slot, owner, key_hash)
            if (
                slot not in self._slots
                or not set(earlier).issubset(reservation.replaces)
                or self._is_used_unshared(reservation.key_id)
            ):
                rejected.append(index)
                continue
            try:
                table.keys.reserve(
                    slot, owner, key_hash, request.producer_id, request.window_s, now_ns
                )
            except Unavailable:
                rejected.append(index)
        self.reservations_count += len(request.reservations) - len(rejected)
        return rejected

    async def find_receipts(self, request: FindReceipts) -> KeyLookup:
        """Ask the coordinators of a key's reservations whether one has committed it."""
        key_id, owner = request.key_id, request.owner
        unshared = await self._coordinator.read(key_id)
        if unshared is not None and self._is_used_unshared(key_id):
            decided = await self._decide(key_id)
            if decided is not None and decided.is_committed:
                return KeyLookup(decided.receipt, ())
        slot = slot_of_transaction(key_id)
        self._slots.require(slot)
        producer_ids = self._table.keys.find_reservations(slot, owner, hash_key(key_id))
        found = [
            receipts
            for producer_id in producer_ids
            if (receipts := await self._router.run(ReadReceipts(producer_id, key_id, owner)))
        ]
        if len(found) > 1:  # The key was used again, for topics with another window.
            found = [max(found, key=commit_timestamp)]
        return KeyLookup(found[0] if found else None, tuple(producer_ids))

    async def read_receipts(self, request: ReadReceipts) -> bytes | None:
        """Return a key's receipts, or None if it is certain that the transaction has none for it."""
        producer_id, slot = request.producer_id, slot_of_producer(request.producer_id)
        unload_count = self._table.unload_count(slot)
        name = await self._coordinator.name_of_producer(producer_id)
        record = None if name is None else await self._decide(name)
        if record is not None and record.receipt:
            return select_receipts(record.receipt, hash_key(request.key_id))
        self._slots.require(slot)
        stored = await self._table.receipts.read(slot, request.owner, producer_id)
        self._require_continuity(slot, unload_count)
        if stored is None and name is None:
            self._table.invalid.require_valid(slot)
            # A former leader may have the transaction's uncommitted first record. Once an entry of
            # this epoch is committed, it cannot be elected with that record.
            self._table.receipts.write_absence(producer_id)
            await self._slots.disk_waits.synced(self._slots.engine.mark())
            self._require_continuity(slot, unload_count)
        if stored is None or self._is_expired(stored.completed_ns, stored.retention_s):
            return None
        return select_receipts(stored.data, hash_key(request.key_id))

    async def evict_sealed_receipts(self) -> None:
        """Drop from memory the receipts that can be read from disk."""
        try:
            await self._table.receipts.evict_sealed()
        except SprawlError as error:
            _log.warning("Could not read the receipts of transactions: %s", error.detail)

    async def delete_expired(self) -> None:
        """Delete the reservations and receipts whose window has passed."""
        keys, receipts = self._table.keys, self._table.receipts
        async for scope in paced(keys.scopes()):
            with suppress(SprawlError):
                keys.delete_expired(scope, self._is_expired)
        async for scope in paced(receipts.index.scopes()):
            with suppress(SprawlError):
                receipts.delete_expired(scope, self._is_expired)

    async def _decide(self, name: str) -> TransactionRecord | None:
        """Return a transaction's durable record after its decision. A slow one is aborted."""
        coordinator = self._coordinator
        is_closed = await coordinator.wait_until_closed(name, _DECISION_WAIT_S)
        if not is_closed and (slow := self._table.by_id.get(name)) is not None:
            await coordinator.abort(name, slow.producer, "a retry has replaced it")
        record = await coordinator.read(name)
        if record is not None and record.state == "Ongoing":
            detail = "another attempt with this idempotency key is in progress"
            raise Unavailable(detail, retry_after_s=1)
        if record is not None and record.is_committed:
            await coordinator.wait_until_closed(name, _MARKERS_WAIT_S)
        return record

    def _is_used_unshared(self, key_id: str) -> bool:
        record = self._table.by_id.get(key_id)
        return record is not None and (
            record.is_open or (record.is_committed and not self._coordinator.is_expired(record))
        )

    def _is_expired(self, written_ns: int, retention_s: int) -> bool:
        deadline_ns, now_ns = written_ns + retention_s * SECOND_NS, self._slots.view.now_ns()
        # Downtime does not count.
        return deadline_ns <= now_ns >= self._slots.engine.clock.kept_until(written_ns, deadline_ns)

    def _require_continuity(self, slot: int, unload_count: int) -> None:
        if self._table.unload_count(slot) != unload_count:
            raise not_leader_error(slot)
