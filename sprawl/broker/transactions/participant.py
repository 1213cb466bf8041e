"""This node as the leader of partitions and consumer groups that take part in transactions.

Partitions are identified by topic id. A deleted topic gets its marker, so that an undelete restores
it with the right decision, and a new topic with the same name gets none. The limits on offsets are
checked before they become pending, so applying a marker cannot fail.
"""

import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from sprawl.broker.operations.requests.transactions import (
    Participants,
    VerifyParticipants,
    WriteMarkers,
)
from sprawl.broker.operations.router import OperationRouter
from sprawl.broker.transactions.served_slots import ServedSlots, not_leader_error
from sprawl.common.model import slots_of
from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.groups.offsets import Commit
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.transactions.records import Marker, Producer, TopicPartition
from sprawl.delivery.transactions.state_machine import TransactionRejected
from sprawl.errors import Conflict, SprawlError
from sprawl.log.recovery.discarded_transactions import log_discarded

VerificationGuard = tuple[int, int, int] | None
"""Lets the log reject a first batch if a marker arrived during verification. None if not needed."""

_RETRIED_PRODUCERS_MAX: Final = 16_384


class Participant:
    """Verifies transactional writes with their coordinator, and applies its markers."""

    def __init__(self, slots: ServedSlots, groups: Groups, router: OperationRouter) -> None:
        self.markers_count = 0
        self.keeps_offset_history = False
        """Whether a restore from the bucket may have to undo offset commits."""
        self._logged_count = 0
        self._slots: Final = slots
        self._groups: Final = groups
        self._router: Final = router
        # The coordinator epoch and number of each producer's last retried marker request.
        self._retried_attempts: Final = OrderedDict[int, tuple[int, int]]()
        # The offset commits in verification that no marker has overtaken, by group and producer id.
        self._verifying_commits: Final[dict[tuple[str, int], set[object]]] = {}

    async def check_with_coordinator(self, request: VerifyParticipants) -> None:
        """Raise TransactionRejected if the coordinator rejects a write, or else a retriable error."""
        if (rejection := await self._router.run(request)) is not None:
            raise TransactionRejected(*rejection)

    async def verify(
        self, producer: Producer, partitions: Sequence[TopicPartition], *, sender_verifies: bool
    ) -> list[VerificationGuard]:
        """Verify the appends of a one-request transaction, and return a guard for each partition.

        Raises Conflict if the transaction has ended.
        """
        guards = self.guards(producer, partitions)
        if sender_verifies:
            return guards
        try:
            await self.check_with_coordinator(
                VerifyParticipants(producer, Participants(tuple(partitions)))
            )
        except TransactionRejected as error:
            raise aborted_error() from error
        return guards

    def guards(
        self, producer: Producer, partitions: Sequence[TopicPartition]
    ) -> list[VerificationGuard]:
        """Return a guard for each partition. Take them before the transaction is verified."""
        guard_of = self._slots.engine.transactions.verification_guard
        return [
            guard_of(one.topic_id, one.partition, producer.producer_id, producer.epoch)
            for one in partitions
        ]

    async def commit_offsets(
        self,
        request: VerifyParticipants,
        validate: Callable[[], Mapping[str, Mapping[int, Commit]]],
    ) -> None:
        """Durably store pending offsets for the request's only group.

        ``validate`` runs after the verification, and returns the offsets by topic and partition.
        """
        (group,) = request.participants.groups
        slot, key = slot_of_group(group), (group, request.producer.producer_id)
        leader = self._slots.leader_of(slot)
        while not await self._verify_commit(key, request):
            pass
        # Another leader may have received the marker in the meantime.
        if slot not in self._slots or self._slots.leader_of(slot) != leader:
            raise not_leader_error(slot)
        if offsets := validate():
            self._groups.offsets.store_pending(group, request.producer, offsets)
        await self._slots.disk_waits.synced(self._slots.engine.mark())

    async def _verify_commit(self, key: tuple[str, int], request: VerifyParticipants) -> bool:
        """Check with the coordinator. Return False if a marker arrived during the check."""
        token, tokens = object(), self._verifying_commits.setdefault(key, set())
        tokens.add(token)
        try:
            await self.check_with_coordinator(request)
            return self._verifying_commits.get(key) is tokens
        finally:
            tokens.remove(token)
            if not tokens and self._verifying_commits.get(key) is tokens:
                del self._verifying_commits[key]

    async def write_markers(self, request: WriteMarkers) -> list[int]:
        """Durably apply a marker, and return the slots in which all participants have it."""
        if decision := request.unconfirmed_decision:
            commits = self._slots.follower_commits
            if not commits.can_confirm(slots_of(slot for slot, _, _ in decision)):
                return []
            await commits.confirm(decision)
        if self._is_superseded(request):
            return []
        started_s, done, written = time.monotonic(), self._current_slots(request), set[int]()
        for partition in request.participants.partitions:
            try:
                if partition.slot in done and self.append_marker(partition, request.marker):
                    written.add(partition.slot)
            except SprawlError:
                done.remove(partition.slot)
        for group in request.participants.groups:
            if slot_of_group(group) in done and self.end_offsets(group, request.marker):
                written.add(slot_of_group(group))
        await self._slots.disk_waits.synced(self._slots.engine.mark())
        if unwritten := done - written:
            # No failed commit would reveal that another leader has taken over these slots.
            await self._slots.confirm(min(unwritten), started_s)
            done -= unwritten - self._current_slots(request)
        return list(done)

    def append_marker(self, partition: TopicPartition, marker: Marker) -> bool:
        """Append a marker. Return False if the topic was purged or the producer has a later epoch."""
        producer = marker.producer
        try:
            self._slots.engine.transactions.write_marker(
                partition.topic_id,
                partition.partition,
                producer.producer_id,
                producer.epoch + marker.bumps_epoch,
                marker.coordinator_epoch,
                marker.is_commit,
                marker.bumps_epoch,
                self._slots.view.now_ns(),
            )
        except SprawlError as error:
            if error.code not in ("topic_not_found", "producer_fenced"):
                raise
            return False
        self.markers_count += 1
        if marker.is_commit and (
            discarded := self._slots.engine.transactions.discarded_transactions()
        ):
            log_discarded(self._slots.engine, discarded[self._logged_count :])
            self._logged_count = len(discarded)
        self._slots.disk_waits.schedule_tick()
        return True

    def end_offsets(self, group: str, marker: Marker) -> bool:
        """Apply a marker to a consumer group. Return False if the transaction has no offsets."""
        self._verifying_commits.pop((group, marker.producer.producer_id), None)
        return self._groups.offsets.end_transaction(
            group,
            marker.producer,
            is_commit=marker.is_commit,
            bumps_epoch=marker.bumps_epoch,
            keeps_history=self.keeps_offset_history,
        )

    def _current_slots(self, request: WriteMarkers) -> set[int]:
        return {
            slot
            for slot, epoch in request.leader_epochs.items()
            if slot in self._slots and self._slots.leader_of(slot)[1] == epoch
        }

    def _is_superseded(self, request: WriteMarkers) -> bool:
        """Return True if a retry has overtaken this request, which could end the next transaction."""
        producer_id = request.marker.producer.producer_id
        attempt = request.marker.coordinator_epoch, request.number
        if attempt < self._retried_attempts.get(producer_id, attempt):
            return True
        if request.is_retry:
            self._retried_attempts[producer_id] = attempt
            if len(self._retried_attempts) > _RETRIED_PRODUCERS_MAX:
                self._retried_attempts.popitem(last=False)
        return False


def aborted_error() -> Conflict:
    """Return the error for a one-request transaction that can no longer commit."""
    detail = "the transaction timed out, was aborted by an admin, or was replaced by a retry"
    return Conflict(detail, code="transaction_aborted")
