"""A consumer group that also serves members of the classic protocol, without I/O or a clock.

The coordinator assigns the partitions, so no classic member is the leader, and its generation is its
member epoch. JoinGroup takes one step towards the member's target, SyncGroup returns the result, and
Heartbeat asks for another JoinGroup when the next step is possible.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from msgspec.structs import replace

from sprawl import limits
from sprawl.delivery.groups.consumer_protocol import CONSUMER, owned_partitions
from sprawl.delivery.groups.memberships import Member, Membership, Subscription
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.classic_group import Join, Reply
from sprawl.kafka.groups.consumer_group import JOIN_EPOCH, ConsumerGroup, Owned
from sprawl.kafka.groups.members import Identity, TopicLookup, check_session_timeout, new_member_id
from sprawl.kafka.groups.migration import classic_assignment, preferred_metadata
from sprawl.kafka.rejection import Rejected


class MixedGroup(ConsumerGroup):
    """Adds the classic requests to a consumer group. None of them waits for another member."""

    def __init__(
        self, stored: Membership, now_s: float, new_id: Callable[[], str], look_up: TopicLookup
    ) -> None:
        super().__init__(stored, now_s, look_up)
        self._new_id: Final = new_id

    @property
    def can_downgrade(self) -> bool:
        """Whether only classic members remain, and a single generation would fence none of them."""
        if not 0 < sum(self._classic_offers.values()) == len(self._sessions):
            return False
        return len({one.epoch for one in self._members()}) == 1

    def join(self, request: Join, now_s: float, spare_bytes: float = inf) -> Reply:
        """Handle JoinGroup."""
        sender = request.member
        check_session_timeout(sender)
        known = self._find_classic_predecessor(sender)
        self._check_protocols(request, known)
        if not sender.member_id:
            sender = replace(sender, member_id=new_member_id(sender, self._new_id()))
            if request.requires_id and sender.instance_id is None:
                return Reply(ErrorCode.member_id_required, sender.member_id)
        epoch = known.epoch if known and known.member_id == sender.member_id else JOIN_EPOCH
        sender = replace(sender, subscription=Subscription(sender.topics), epoch=epoch)
        before = self._apply_heartbeat(known, sender, now_s, spare_bytes)
        member = self._reconcile(before, _still_owned(before))
        self._put_member(member, now_s)
        self._renew_session(member, now_s)
        self.is_dirty |= (member.assigned, member.revoking) != (before.assigned, before.revoking)
        self._sessions[member.member_id].next_request_by_s = inf
        self._expect_request(member, now_s)
        return _reply_for(member)

    def sync(
        self, identity: Identity, protocol: tuple[str | None, str | None], now_s: float
    ) -> Reply:
        """Handle SyncGroup. ``protocol`` is the type and name that the member expects."""
        member = self._renew_classic_session(identity, now_s)
        reply = _reply_for(member)
        if protocol[0] not in (None, CONSUMER) or protocol[1] not in (None, reply.protocol):
            raise Rejected(ErrorCode.inconsistent_group_protocol)
        # A member that has partitions to revoke learns of them here, and rejoins by itself.
        if member.epoch < self._epoch and not member.revoking:
            self._expect_request(member, now_s)
            raise Rejected(ErrorCode.rebalance_in_progress)
        self._sessions[member.member_id].next_request_by_s = inf
        return reply._replace(assignment=classic_assignment(member))

    def classic_heartbeat(self, identity: Identity, now_s: float) -> None:
        """Renew a classic member's session. Raises Rejected if it must rejoin."""
        member = self._renew_classic_session(identity, now_s)
        # Each rebalance interrupts the member, so it waits until all its new partitions are free.
        pending = member.target - member.assigned
        can_grow = bool(pending) and self._owned_partitions.isdisjoint(pending)
        if member.epoch < self._epoch or member.revoking or can_grow:
            self._expect_request(member, now_s)
            raise Rejected(ErrorCode.rebalance_in_progress)

    def check_commit(self, identity: Identity, *, has_member_epoch: bool = True) -> None:
        """Raise Rejected unless the sender may commit, with the error codes of its protocol."""
        member = self.member(identity.member_id)
        if member is not None and member.protocols:
            self._require_classic_member(identity)
        else:
            super().check_commit(identity, has_member_epoch=has_member_epoch)

    def _find_classic_predecessor(self, sender: Member) -> Member | None:
        """Return the member that a JoinGroup continues or, by its instance id, replaces."""
        if sender.instance_id is None:
            known = self.member(sender.member_id)
        elif sender.member_id:
            known = self._require_member(sender.member_id, sender.instance_id)
        else:
            known = self.member(self._member_id_by_instance_id.get(sender.instance_id, ""))
        if known is None:
            self._check_members_count()
        elif sender.member_id and not known.protocols:
            raise Rejected(ErrorCode.unknown_member_id)
        return known

    def _check_protocols(self, request: Join, known: Member | None) -> None:
        """Require an assignor that all classic members have, because a downgrade needs one."""
        own = [tuple(known.protocols)] if known is not None and known.protocols else []
        common = set(request.member.protocols).intersection(*self._classic_offers.of_others(own))
        if request.protocol_type != CONSUMER or not common:
            raise Rejected(ErrorCode.inconsistent_group_protocol)

    def _require_classic_member(self, identity: Identity) -> Member:
        member = self._require_member(identity.member_id, identity.instance_id)
        if not member.protocols:
            raise Rejected(ErrorCode.unknown_member_id)
        if not self._has_epoch(member, identity.generation):
            raise Rejected(ErrorCode.illegal_generation)
        return member

    def _renew_classic_session(self, identity: Identity, now_s: float) -> Member:
        member = self._require_classic_member(identity)
        self._renew_session(member, now_s)
        return member

    def _expect_request(self, member: Member, now_s: float) -> None:
        """Give a member its rebalance timeout to send the next JoinGroup or SyncGroup."""
        session = self._sessions[member.member_id]
        timeout_s = max(member.rebalance_timeout_s, limits.GROUP_SESSION_S_MIN)
        session.next_request_by_s = min(session.next_request_by_s, now_s + timeout_s)
        self._next_deadline_s = min(self._next_deadline_s, session.next_request_by_s)


def _still_owned(member: Member) -> Owned:
    """Return the partitions that a joining member has not given up. An eager one has none."""
    held = member.assigned | member.revoking
    counts = dict.fromkeys((one.topic for one in held), limits.PARTITIONS_MAX)
    reported = set(owned_partitions(preferred_metadata(member), counts))
    return {(one.topic_id, one.number) for one in held if (one.topic, one.number) in reported}


def _reply_for(member: Member) -> Reply:
    return Reply(
        member_id=member.member_id,
        generation=member.epoch,
        protocol_type=CONSUMER,
        protocol=next(iter(member.protocols)),
    )
