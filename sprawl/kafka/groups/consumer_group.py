"""The consumer rebalance protocol (KIP-848) for one group, without I/O or a clock.

A change of members, subscriptions or topics increments the group epoch and gives each member a
target assignment. A member converges on its target through its own heartbeats: it revokes the
partitions that it loses, moves to the group epoch, and receives each new partition once the
previous owner has released it. A large group keeps its targets until its next snapshot, so that the
assignor runs once for many changes. Invariants:

- A partition is in ``assigned`` or ``revoking`` of at most one member.
- A request that raises Rejected changes no membership.
- An instance id belongs to at most one member.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from sprawl import limits
from sprawl.delivery.groups.consumer_protocol import CONSUMER
from sprawl.delivery.groups.memberships import (
    GroupState,
    Member,
    Membership,
    Partition,
    TopicMetadata,
)
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.assignors import ASSIGNORS, DEFAULT_ASSIGNOR
from sprawl.kafka.groups.members import (
    ITEM_BYTES,
    Identity,
    MemberCounts,
    TopicLookup,
    check_growth,
    check_partitions_count,
    check_topics_count,
    member_bytes,
    partitions_count,
)
from sprawl.kafka.rejection import Rejected

JOIN_EPOCH: Final = 0
STATIC_LEAVE_EPOCH: Final = -2
"""The epoch of a static member that has stopped, and keeps its partitions for one session."""

# A partition is in a target, in an assignment and in the set of owned partitions.
_PARTITION_BYTES: Final = 3 * ITEM_BYTES
_TOPICS_REFRESH_S: Final = 1.0

Owned = AbstractSet[tuple[int | None, int]]
"""The (topic id, partition) pairs that a member reports."""
_Update = tuple[Member | None, Member]
"""A member before and after a change."""


class Heartbeat(NamedTuple):
    """A heartbeat. ``member`` has the epoch and subscription of its sender, and no partitions."""

    member: Member
    owned: Owned | None = None
    """None if unchanged."""
    is_full: bool = False
    """Whether the client sent all fields, as it does after an error or a lost response."""
    interval_s: float = limits.GROUP_HEARTBEAT_S
    """The heartbeat interval of the group's config."""


class HeartbeatReply(NamedTuple):
    """The response to a heartbeat. ``assigned`` is None if the member already has it."""

    epoch: int
    assigned: frozenset[Partition] | None
    interval_s: float


@dataclass(slots=True)
class _Session:
    member: Member
    expires_s: float
    revoke_by_s: float = inf
    next_request_by_s: float = inf
    """The deadline for the JoinGroup or SyncGroup that a classic member owes."""

    @property
    def deadline_s(self) -> float:
        return min(self.expires_s, self.revoke_by_s, self.next_request_by_s)


class ConsumerGroup:
    """One group. Times are monotonic seconds.

    After each call, if ``is_dirty``, the driver calls ``update_targets`` and stores a snapshot. It
    responds once that is durable, and arranges to call ``expire`` at ``next_deadline_s``.
    """

    def __init__(self, stored: Membership, now_s: float, look_up: TopicLookup) -> None:
        self.name: Final = stored.name
        self.owner = stored.owner_credential
        self.is_dirty = False
        self.topics: Final = MemberCounts[str]()
        self._look_up: Final = look_up
        self._epoch = stored.generation
        self._resumed_epoch: Final = stored.generation
        self._assignor = stored.protocol
        self._topic_metadata = stored.topic_metadata or {}
        self._next_topic_refresh_at_s = now_s
        self._sessions: Final[dict[str, _Session]] = {}
        self._member_id_by_instance_id: Final[dict[str, str]] = {}
        self._owned_partitions: Final[set[Partition]] = set()
        # The classic members' lists of protocol names.
        self._classic_offers: Final = MemberCounts[tuple[str, ...]]()
        self._members_bytes = 0
        self._has_stale_targets = False
        # No session ends before this time. ``expire`` makes it exact.
        self._next_deadline_s = inf
        for member in stored.members:
            self._put_member(member, now_s)

    @property
    def state(self) -> GroupState:
        """Stable once every member has its target."""
        if not self._sessions:
            return "Empty"
        return "Stable" if all(map(self._is_reconciled, self._members())) else "Reconciling"

    @property
    def members_count(self) -> int:
        """The number of members."""
        return len(self._sessions)

    @property
    def size_bytes(self) -> int:
        """The estimated memory use."""
        return self._members_bytes + _PARTITION_BYTES * partitions_count(self._topic_metadata)

    @property
    def next_deadline_s(self) -> float:
        """The next time at which ``expire`` may have work, or infinity for an empty group."""
        return self._next_deadline_s if self._sessions else inf

    def snapshot(self) -> Membership:
        """Return the state from which another coordinator can resume."""
        return Membership(
            self.name,
            self.state,
            self._epoch,
            CONSUMER,
            self._assignor,
            members=self._members(),
            owner_credential=self.owner,
            group_type="consumer",
            topic_metadata=self._topic_metadata,
        )

    def member(self, member_id: str) -> Member | None:
        """Return a member, or None if it is unknown."""
        return self._sessions[member_id].member if member_id in self._sessions else None

    def heartbeat(
        self, request: Heartbeat, now_s: float, spare_bytes: float = inf
    ) -> HeartbeatReply:
        """Add or renew a member, and move it towards its target."""
        sender = request.member
        known = (
            self._find_rejoining_member(sender)
            if sender.epoch == JOIN_EPOCH
            else self._validate_heartbeat_sender(request)
        )
        before = self._apply_heartbeat(known, sender, now_s, spare_bytes)
        member = self._reconcile(before, request.owned)
        self._put_member(member, now_s)
        self._renew_session(member, now_s)
        # A new epoch alone is not stored; see ``_has_epoch``. Otherwise each member of a large
        # group would cause a snapshot in each rebalance.
        is_changed = (member.assigned, member.revoking) != (before.assigned, before.revoking)
        self.is_dirty |= is_changed
        is_unaware = request.owned is not None and request.owned != _partition_ids(member.assigned)
        is_sent = is_changed or is_unaware or request.is_full or sender.epoch == JOIN_EPOCH
        interval_s = request.interval_s
        if not self._is_reconciled(member):
            interval_s = min(interval_s, limits.GROUP_RECONCILING_HEARTBEAT_S)
        return HeartbeatReply(member.epoch, member.assigned if is_sent else None, interval_s)

    def leave(self, identity: Identity, now_s: float) -> Member:
        """Remove or, for STATIC_LEAVE_EPOCH, suspend a member. The instance id alone suffices."""
        member_id = identity.member_id or self._member_id_by_instance_id.get(
            identity.instance_id or "", ""
        )
        member = self._require_member(member_id, identity.instance_id)
        if identity.generation == STATIC_LEAVE_EPOCH:
            stopped = replace(member, epoch=STATIC_LEAVE_EPOCH, previous_epoch=STATIC_LEAVE_EPOCH)
            self._put_member(_with_target(stopped, member.target), now_s)
            self._renew_session(member, now_s)
            self.is_dirty = True
        else:
            self._evict([member], now_s)
        return member

    def check_commit(self, identity: Identity, *, has_member_epoch: bool = True) -> None:
        """Raise Rejected unless the sender may commit. Non-members may if the group is empty."""
        if identity.generation < 0 and not self._sessions:
            return
        if identity.member_id in self._sessions and not has_member_epoch:
            raise Rejected(ErrorCode.unsupported_version)
        self.check_epoch(identity)

    def check_epoch(self, identity: Identity) -> None:
        """Raise Rejected unless the sender is a member in its current epoch."""
        if not self._has_epoch(self._require_member(identity.member_id), identity.generation):
            raise Rejected(ErrorCode.stale_member_epoch)

    def is_topic_recreated(self, member_id: str, topic: str, topic_id: int) -> bool:
        """Return True if a member still has partitions of an earlier topic with this name."""
        member, known = self._require_member(member_id), self._topic_metadata.get(topic)
        if known is not None and known.topic_id == topic_id and self._is_reconciled(member):
            return False
        held = member.assigned | member.revoking
        return any(one.topic == topic and one.topic_id != topic_id for one in held)

    def set_owner(self, owner: str) -> None:
        """Record the name of the credential that the group belongs to."""
        self.is_dirty |= owner != self.owner
        self.owner = owner

    def expire(self, now_s: float) -> None:
        """Remove the members that stopped sending heartbeats, or did not revoke in time."""
        if late := [one.member for one in self._sessions.values() if one.deadline_s <= now_s]:
            self._evict(late, now_s)
        self._next_deadline_s = min(
            (one.deadline_s for one in self._sessions.values()), default=inf
        )

    def update_targets(self, now_s: float) -> None:
        """Run the assignor, in a new epoch, if a change has been waiting for it."""
        if self._has_stale_targets:
            self._epoch += 1
            self._assign_targets(now_s)

    # Validation

    def _require_member(self, member_id: str, instance_id: str | None = None) -> Member:
        current_id = (
            member_id
            if instance_id is None
            else self._member_id_by_instance_id.get(instance_id, "")
        )
        if current_id not in self._sessions:
            raise Rejected(ErrorCode.unknown_member_id, "the member is not in the group; rejoin")
        if current_id != member_id:
            reason = f"another member has joined with the instance id {instance_id!r}"
            raise Rejected(ErrorCode.fenced_instance_id, reason)
        return self._sessions[member_id].member

    def _find_rejoining_member(self, sender: Member) -> Member | None:
        """Return the member that a joining one continues or replaces."""
        known = self.member(sender.member_id)
        if known is not None:
            if known.instance_id != sender.instance_id or known.protocols:
                reason = "a member cannot change its instance id or its protocol"
                raise Rejected(ErrorCode.invalid_request, reason)
            return known
        known = self.member(self._member_id_by_instance_id.get(sender.instance_id or "", ""))
        # A classic member does not announce that it stops.
        if known is not None and known.epoch != STATIC_LEAVE_EPOCH and not known.protocols:
            reason = (
                f"the instance id {sender.instance_id!r} is in use; stop its consumer, or wait "
                "until its session times out"
            )
            raise Rejected(ErrorCode.unreleased_instance_id, reason)
        if known is None:
            self._check_members_count()
        return known

    def _check_members_count(self) -> None:
        if len(self._sessions) >= limits.GROUP_MEMBERS_MAX:
            reason = f"a group has at most {limits.GROUP_MEMBERS_MAX} members"
            raise Rejected(ErrorCode.group_max_size_reached, reason)

    def _validate_heartbeat_sender(self, request: Heartbeat) -> Member:
        sender = request.member
        known = self._require_member(sender.member_id, sender.instance_id)
        if known.protocols:
            raise Rejected(ErrorCode.unknown_member_id, "the member uses the classic protocol")
        # The response with the current epoch may have been lost.
        is_retry = sender.epoch == known.previous_epoch and (
            request.owned is not None
            and request.owned <= _partition_ids(known.assigned | known.revoking)
        )
        if not (is_retry or self._has_epoch(known, sender.epoch)):
            reason = f"the member epoch is {known.epoch}, not {sender.epoch}; rejoin"
            raise Rejected(ErrorCode.fenced_member_epoch, reason)
        return known

    def _has_epoch(self, member: Member, epoch: int) -> bool:
        """Also accept a later epoch, which a previous coordinator may have sent but not stored."""
        return epoch == member.epoch or JOIN_EPOCH < member.epoch < epoch <= self._resumed_epoch

    def _is_reconciled(self, member: Member) -> bool:
        has_target = member.assigned == member.target and not member.revoking
        return member.epoch == self._epoch and has_target and not self._has_stale_targets

    # Members

    def _members(self) -> tuple[Member, ...]:
        return tuple(session.member for session in self._sessions.values())

    def _apply_heartbeat(
        self, known: Member | None, sender: Member, now_s: float, spare_bytes: float
    ) -> Member:
        """Store what a heartbeat says about its sender, and start a new epoch if necessary."""
        member = sender if known is None else _merge_member_state(known, sender)
        needs_epoch = (
            known is None
            or known.topics != member.topics
            or known.subscription != member.subscription
        )
        metadata = self._topic_metadata
        if needs_epoch or now_s >= self._next_topic_refresh_at_s:
            others = self.topics.of_others(() if known is None else known.topics)
            check_topics_count(topics := others | member.topics)
            metadata = self._look_up(topics, metadata)
        needs_epoch = needs_epoch or (
            metadata is not self._topic_metadata and metadata != self._topic_metadata
        )
        is_updated = member != known
        peers = self._peers_with_new_matches(known, member) if is_updated else []
        if is_updated or needs_epoch:
            self._check_growth([(known, member), *peers], metadata, spare_bytes)
        for _, peer in peers:
            self._put_member(peer, now_s)
        if is_updated:
            if known is not None and known.member_id != member.member_id:
                self._remove(known)
            self._put_member(member, now_s)
            self.is_dirty = True
        if metadata is not self._topic_metadata:
            self._next_topic_refresh_at_s = now_s + _TOPICS_REFRESH_S
        if needs_epoch:
            self._start_epoch(metadata, now_s)
        return self._sessions[member.member_id].member

    def _peers_with_new_matches(self, known: Member | None, member: Member) -> list[_Update]:
        """Add the topics that a member's regex has newly matched to others with the same regex.

        Otherwise the first member to find a topic would get all its partitions, and revoke most of
        them as the other members find it. Each member's own heartbeat still checks its rights.
        """
        if known is None or known.subscription != member.subscription:
            return []
        if not (found := member.topics.difference(self.topics, member.subscription.names)):
            return []
        return [
            (one, replace(one, topics=one.topics | found))
            for one in self._members()
            if one is not known
            and (one.subscription.regex, one.user) == (member.subscription.regex, member.user)
        ]

    def _check_growth(
        self,
        updates: Iterable[_Update],
        metadata: Mapping[str, TopicMetadata],
        spare_bytes: float,
    ) -> None:
        """Check the limits. ``metadata`` has the topics that the group would have."""
        added_bytes = sum(
            member_bytes(new) - (0 if old is None else member_bytes(old)) for old, new in updates
        )
        check_partitions_count(metadata)
        added_count = partitions_count(metadata) - partitions_count(self._topic_metadata)
        added_bytes += _PARTITION_BYTES * added_count
        check_growth(self.size_bytes, added_bytes, spare_bytes)

    def _put_member(self, member: Member, now_s: float) -> None:
        """Add a member, or update one without renewing its session."""
        if (session := self._sessions.get(member.member_id)) is None:
            session = _Session(member, now_s + member.session_timeout_s)
        elif session.member is member:
            return
        else:
            self._release_member_resources(session.member)
        session.member = member
        self._sessions[member.member_id] = session
        self._members_bytes += member_bytes(member)
        self.topics.add(member.topics, 1)
        if member.protocols:
            self._classic_offers.add([tuple(member.protocols)], 1)
        self._owned_partitions.update(member.assigned, member.revoking)
        if member.instance_id is not None:
            self._member_id_by_instance_id[member.instance_id] = member.member_id
        revoke_by_s = min(session.revoke_by_s, now_s + member.rebalance_timeout_s)
        session.revoke_by_s = revoke_by_s if member.revoking else inf
        self._next_deadline_s = min(self._next_deadline_s, session.deadline_s)

    def _renew_session(self, member: Member, now_s: float) -> None:
        self._sessions[member.member_id].expires_s = expires_s = now_s + member.session_timeout_s
        self._next_deadline_s = min(self._next_deadline_s, expires_s)

    def _release_member_resources(self, member: Member) -> None:
        self._members_bytes -= member_bytes(member)
        self.topics.add(member.topics, -1)
        if member.protocols:
            self._classic_offers.add([tuple(member.protocols)], -1)
        self._owned_partitions.difference_update(member.assigned, member.revoking)
        if member.instance_id is not None:
            del self._member_id_by_instance_id[member.instance_id]

    def _remove(self, member: Member) -> None:
        self._release_member_resources(self._sessions.pop(member.member_id).member)

    def _evict(self, members: Iterable[Member], now_s: float) -> None:
        for member in members:
            self._remove(member)
        # Topics grow only in a heartbeat, which can be rejected if that exceeds a limit.
        kept = {name: topic for name, topic in self._topic_metadata.items() if name in self.topics}
        self._start_epoch(kept, now_s)

    # Rebalances

    def _start_epoch(self, metadata: dict[str, TopicMetadata], now_s: float) -> None:
        # The epoch advances even if the targets wait, so that a rejoining member gets a new one.
        self._epoch += 1
        self.is_dirty = self._has_stale_targets = True
        previous, self._topic_metadata = self._topic_metadata, metadata
        if len(self._sessions) < limits.GROUP_BATCHING_MEMBERS_MIN or metadata != previous:
            self._assign_targets(now_s)

    def _assign_targets(self, now_s: float) -> None:
        members = self._members()
        votes = Counter(one.subscription.assignor for one in members if one.subscription.assignor)
        assignor = max(votes, key=votes.__getitem__, default=DEFAULT_ASSIGNOR)
        targets = ASSIGNORS[assignor](members, self._topic_metadata)
        for member in members:
            if (target := frozenset(targets[member.member_id])) != member.target:
                self._put_member(_with_target(member, target), now_s)
        self._assignor = assignor if members else ""
        self._has_stale_targets = False

    def _reconcile(self, member: Member, owned: Owned | None) -> Member:
        """Take the next step towards the target. Only a reported ``owned`` releases partitions."""
        if self._is_reconciled(member):
            return member
        if member.revoking and (
            owned is None or not owned.isdisjoint(_partition_ids(member.revoking))
        ):
            return member
        kept, lost = member.assigned & member.target, member.assigned - member.target
        if lost and (owned is None or not owned.isdisjoint(_partition_ids(lost))):
            return replace(member, assigned=kept, revoking=lost)
        free = (member.target - self._owned_partitions) | (member.target & member.revoking)
        return replace(
            member,
            epoch=self._epoch,
            previous_epoch=member.previous_epoch if member.epoch == self._epoch else member.epoch,
            assigned=kept | free,
            revoking=frozenset(),
        )


def _merge_member_state(known: Member, sender: Member) -> Member:
    """Combine the sender's own fields with the state of the member that it is or replaces."""
    is_joining = sender.epoch == JOIN_EPOCH
    epoch = JOIN_EPOCH if is_joining else max(known.epoch, sender.epoch)
    target = known.target
    if sender.topics != known.topics:
        target = frozenset(one for one in target if one.topic in sender.topics)
    return replace(
        sender,
        instance_id=known.instance_id,
        epoch=epoch,
        previous_epoch=known.previous_epoch if epoch == known.epoch else epoch,
        target=target,
        assigned=known.assigned,
        revoking=known.revoking,
    )


def _with_target(member: Member, target: frozenset[Partition]) -> Member:
    if member.epoch != STATIC_LEAVE_EPOCH:
        return replace(member, target=target)
    # A stopped member consumes nothing, so it has nothing to revoke.
    return replace(member, target=target, assigned=member.assigned & target, revoking=frozenset())


def _partition_ids(partitions: Iterable[Partition]) -> Owned:
    return {(one.topic_id, one.number) for one in partitions}
