"""The classic rebalance protocol for one consumer group, without I/O or a clock.

Members join (PreparingRebalance), the leader computes the assignment (CompletingRebalance), and
everyone receives its part (Stable). Assignors run in the client: to the coordinator, a cooperative
rebalance is two ordinary ones. Invariants:

- A request either raises Rejected and changes no membership, or its waiter gets exactly one reply.
- The members always have a protocol in common, and an instance id belongs to at most one member.
- A generation has one assignment, and only its members can commit offsets.
- A request visits every member only if it starts or ends a phase, or comes from the leader.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from sprawl import limits
from sprawl.delivery.groups.memberships import GroupState, Member, Membership
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.members import (
    MEMBER_BYTES,
    Identity,
    MemberCounts,
    TopicLookup,
    check_growth,
    check_session_timeout,
    check_topics_count,
    member_bytes,
    new_member_id,
)
from sprawl.kafka.rejection import Rejected


class Join(NamedTuple):
    """A JoinGroup request. A new member has an empty id."""

    member: Member
    protocol_type: str
    requires_id: bool = False
    """Whether the client repeats its first request with the id that it is given."""
    can_skip_assignment: bool = False


class Reply(NamedTuple):
    """The response to JoinGroup or SyncGroup. Only the leader receives ``members``."""

    error: ErrorCode = ErrorCode.none
    member_id: str = ""
    generation: int = -1
    protocol_type: str = ""
    protocol: str = ""
    leader_id: str = ""
    members: tuple[Member, ...] = ()
    skip_assignment: bool = False
    assignment: bytes = b""


@dataclass(slots=True)
class _Session[Waiter]:
    member: Member
    expires_s: float
    # The pending JoinGroup or SyncGroup, depending on the state. It keeps the session alive.
    waiter: Waiter | None = None
    needs_sync: bool = False


class ClassicGroup[Waiter]:
    """One group. Times are monotonic seconds.

    After each call, the driver stores a snapshot if ``is_dirty``, sends ``replies`` once that is
    durable, and arranges to call ``expire`` at ``next_deadline_s``.
    """

    def __init__(
        self, stored: Membership, now_s: float, new_id: Callable[[], str], look_up: TopicLookup
    ) -> None:
        self.name: Final = stored.name
        self.state = stored.state
        self.owner = stored.owner_credential
        self.replies: Final[list[tuple[Waiter, Reply]]] = []
        self.is_dirty = False
        self.topics: Final = MemberCounts[str]()
        self._new_id: Final = new_id
        self._look_up: Final = look_up
        self._topic_metadata = stored.topic_metadata
        self._generation = stored.generation
        self._protocol_type = stored.protocol_type
        self._protocol = stored.protocol
        self._leader_id = stored.leader_id
        self._sessions: Final[dict[str, _Session[Waiter]]] = {}
        self._member_id_by_instance_id: Final[dict[str, str]] = {}
        self._members_bytes = 0
        # The members' lists of protocol names.
        self._offers: Final = MemberCounts[tuple[str, ...]]()
        self._waiters_count = 0
        # No session or unused member id expires before this time. ``expire`` makes it exact.
        self._next_expiry_s = inf
        # Expiry times of the member ids that were issued but not used yet.
        self._pending_member_id_expiry_s: dict[str, float] = {}
        # The end of the current join or sync phase, and of a new group's wait for more members.
        self._phase_ends_s = inf
        self._delay_ends_s = inf
        for member in stored.members:
            self._put_member(member, now_s)
        if self.state in ("PreparingRebalance", "CompletingRebalance"):
            self._start_rebalance(now_s)

    @property
    def members_count(self) -> int:
        """The number of members."""
        return len(self._sessions)

    @property
    def size_bytes(self) -> int:
        """The estimated memory use."""
        return self._members_bytes + MEMBER_BYTES * len(self._pending_member_id_expiry_s)

    @property
    def next_deadline_s(self) -> float:
        """The next time at which ``expire`` may have work, or infinity for an unused group."""
        if not self._sessions and not self._pending_member_id_expiry_s:
            return min(self._phase_ends_s, self._delay_ends_s)
        return min(self._phase_ends_s, self._delay_ends_s, self._next_expiry_s)

    def snapshot(self) -> Membership:
        """Return the state from which another coordinator can resume."""
        return Membership(
            self.name,
            self.state,
            self._generation,
            self._protocol_type,
            self._protocol,
            self._leader_id,
            tuple(session.member for session in self._sessions.values()),
            self.owner,
            topic_metadata=self._topic_metadata,
        )

    def join(self, request: Join, waiter: Waiter, now_s: float, spare_bytes: float = inf) -> None:
        """Handle JoinGroup. ``spare_bytes`` is the memory that the node has left for groups."""
        member = request.member
        check_session_timeout(member)
        known = self._find_rejoining_member(member)
        self._check_protocols(request, known)
        self._check_limits(member, known, spare_bytes)
        if not member.member_id:
            member = replace(member, member_id=new_member_id(member, self._new_id()))
            if request.requires_id and member.instance_id is None:
                self._pending_member_id_expiry_s[member.member_id] = self._schedule_expiry(
                    member, now_s
                )
                self.replies.append((waiter, Reply(ErrorCode.member_id_required, member.member_id)))
                return
        self._pending_member_id_expiry_s.pop(member.member_id, None)
        self._protocol_type = request.protocol_type
        if known is None:
            reply = None
            self._put_member(member, now_s)
        elif known.member_id == member.member_id:
            reply = self._rejoin(known, member, now_s)
        else:
            reply = self._replace_instance(known, request._replace(member=member), now_s)
        if reply is None:
            self._await_generation(self._sessions[member.member_id], waiter, now_s)
        else:
            self.replies.append((waiter, reply))

    def sync(
        self,
        identity: Identity,
        assignments: Mapping[str, bytes],
        waiter: Waiter,
        now_s: float,
        spare_bytes: float = inf,
    ) -> None:
        """Handle SyncGroup. Only the leader's ``assignments`` are used."""
        self.heartbeat(identity, now_s)
        session = self._sessions[identity.member_id]
        assigns = self.state == "CompletingRebalance" and identity.member_id == self._leader_id
        if assigns:
            check_growth(self.size_bytes, sum(map(len, assignments.values())), spare_bytes)
        self._replace_waiter(session, waiter, now_s)
        session.needs_sync = False
        if assigns:
            for member_id, other in self._sessions.items():
                self._set_assignment(other, assignments.get(member_id, b""))
            self._transition_to("Stable")
        if self.state == "Stable":
            for other in self._sessions.values() if assigns else (session,):
                self._reply(other, self._reply_for(other.member), now_s)

    def check_protocol(self, protocol_type: str | None, protocol: str | None) -> None:
        """Raise Rejected if a member names a protocol other than the generation's."""
        if protocol_type not in (None, self._protocol_type) or protocol not in (
            None,
            self._protocol,
        ):
            raise Rejected(ErrorCode.inconsistent_group_protocol)

    def heartbeat(self, identity: Identity, now_s: float) -> None:
        """Renew a member's session. Raises Rejected if it must rejoin."""
        self._renew_session(identity, now_s)
        if self.state == "PreparingRebalance":
            raise Rejected(ErrorCode.rebalance_in_progress)

    def check_commit(self, identity: Identity, now_s: float) -> None:
        """Raise Rejected unless the sender may commit. Non-members may if the group is empty."""
        if identity.generation < 0 and not self._sessions:
            return
        self._renew_session(identity, now_s)
        # Members commit during PreparingRebalance, before they give up their partitions.
        if self.state == "CompletingRebalance":
            raise Rejected(ErrorCode.rebalance_in_progress)

    def is_topic_recreated(self, topic: str, topic_id: int) -> bool:
        """Return True if the generation's assignment is for an earlier topic with this name."""
        known = (self._topic_metadata or {}).get(topic)
        return known is not None and known.topic_id != topic_id

    def rebalance(self, now_s: float) -> None:
        """Make the members of a stable group rejoin."""
        if self.state == "Stable":
            self._start_rebalance(now_s)

    def leave(self, identity: Identity, now_s: float) -> Member | None:
        """Remove and return a member, or None for an unused id. The instance id alone suffices."""
        member_id = identity.member_id or self._member_id_by_instance_id.get(
            identity.instance_id or "", ""
        )
        if self._pending_member_id_expiry_s.pop(member_id, None) is not None:
            return None
        session = self._require_session(member_id, identity.instance_id)
        self._evict([session], now_s)
        return session.member

    def set_owner(self, owner: str) -> None:
        """Record the name of the credential that the group belongs to."""
        self.is_dirty |= owner != self.owner
        self.owner = owner

    def expire(self, now_s: float) -> None:
        """Remove the members that have timed out, and end a join phase that is due."""
        self._pending_member_id_expiry_s = {
            one: until for one, until in self._pending_member_id_expiry_s.items() if until > now_s
        }
        if min(self._delay_ends_s, self._phase_ends_s) <= now_s:
            self._delay_ends_s = inf
        late = [one for one in self._sessions.values() if self._has_timed_out(one, now_s)]
        if late:
            self._evict(late, now_s)
        elif self.state == "PreparingRebalance":
            self._try_complete_join(now_s)
        elif self._phase_ends_s <= now_s:
            self._phase_ends_s = inf
        sessions = (one.expires_s for one in self._sessions.values() if one.waiter is None)
        self._next_expiry_s = min((inf, *sessions, *self._pending_member_id_expiry_s.values()))

    def waiters(self) -> list[Waiter]:
        """Return all requests whose reply has not been sent, for a driver that is stopping."""
        waiting = [one.waiter for one in self._sessions.values() if one.waiter is not None]
        return waiting + [waiter for waiter, _ in self.replies]

    # Validation

    def _require_session(self, member_id: str, instance_id: str | None) -> _Session[Waiter]:
        current_id = (
            member_id
            if instance_id is None
            else self._member_id_by_instance_id.get(instance_id, "")
        )
        if current_id not in self._sessions:
            raise Rejected(ErrorCode.unknown_member_id)
        if current_id != member_id:
            raise Rejected(ErrorCode.fenced_instance_id)
        return self._sessions[member_id]

    def _renew_session(self, identity: Identity, now_s: float) -> None:
        session = self._require_session(identity.member_id, identity.instance_id)
        if identity.generation != self._generation:
            raise Rejected(ErrorCode.illegal_generation)
        session.expires_s = self._schedule_expiry(session.member, now_s)

    def _find_rejoining_member(self, member: Member) -> Member | None:
        """Return the current member that a JoinGroup request updates or replaces."""
        if not member.member_id:
            current_id = self._member_id_by_instance_id.get(member.instance_id or "")
            return None if current_id is None else self._sessions[current_id].member
        if member.member_id in self._pending_member_id_expiry_s and member.instance_id is None:
            return None
        return self._require_session(member.member_id, member.instance_id).member

    def _check_protocols(self, request: Join, known: Member | None) -> None:
        others = self._offers.of_others([] if known is None else [tuple(known.protocols)])
        common = set(request.member.protocols).intersection(*others)
        is_other_type = bool(self._sessions) and request.protocol_type != self._protocol_type
        if not request.protocol_type or is_other_type or not common:
            raise Rejected(ErrorCode.inconsistent_group_protocol)

    def _check_limits(self, member: Member, known: Member | None, spare_bytes: float) -> None:
        is_new = known is None and not member.member_id
        if (
            is_new
            and len(self._sessions) + len(self._pending_member_id_expiry_s)
            >= limits.GROUP_MEMBERS_MAX
        ):
            raise Rejected(ErrorCode.group_max_size_reached)
        if known is None or member.topics != known.topics:
            others = self.topics.of_others(() if known is None else known.topics)
            check_topics_count(others | member.topics)
        freed = 0 if known is None else member_bytes(known) - len(known.assignment)
        check_growth(self.size_bytes, member_bytes(member) - freed, spare_bytes)

    def _has_stale_topics(self) -> bool:
        """Return True if a subscribed topic has changed since the generation started.

        The leader normally notices this, but not if it was restarting at the time.
        """
        known = self._topic_metadata
        return known is not None and known != self._look_up(self.topics, known)

    def _has_timed_out(self, session: _Session[Waiter], now_s: float) -> bool:
        if session.waiter is not None:
            return False
        # A static member that misses the join phase keeps its place until its session ends.
        is_joining = self.state == "PreparingRebalance"
        is_awaited = session.member.instance_id is None if is_joining else session.needs_sync
        return session.expires_s <= now_s or (is_awaited and self._phase_ends_s <= now_s)

    # Members

    def _put_member(self, member: Member, now_s: float) -> None:
        """Add a member, or update one without renewing its session."""
        if (session := self._sessions.get(member.member_id)) is None:
            self._sessions[member.member_id] = _Session(
                member, self._schedule_expiry(member, now_s)
            )
        else:
            self._count_member(session.member, -1)
            session.member = member
        self._count_member(member, 1)
        if member.instance_id is not None:
            self._member_id_by_instance_id[member.instance_id] = member.member_id

    def _count_member(self, member: Member, change: int) -> None:
        self._members_bytes += change * member_bytes(member)
        self.topics.add(member.topics, change)
        self._offers.add([tuple(member.protocols)], change)

    def _set_assignment(self, session: _Session[Waiter], assignment: bytes) -> None:
        self._members_bytes += len(assignment) - len(session.member.assignment)
        session.member = replace(session.member, assignment=assignment)

    def _schedule_expiry(self, member: Member, now_s: float) -> float:
        """Return the end of a session that starts now, and include it in ``next_deadline_s``."""
        expires_s = now_s + member.session_timeout_s
        self._next_expiry_s = min(self._next_expiry_s, expires_s)
        return expires_s

    def _remove(self, member: Member, error: ErrorCode, now_s: float) -> None:
        self._reply(self._sessions.pop(member.member_id), Reply(error), now_s)
        self._count_member(member, -1)
        if member.instance_id is not None:
            del self._member_id_by_instance_id[member.instance_id]

    def _evict(self, sessions: list[_Session[Waiter]], now_s: float) -> None:
        for session in sessions:
            self._remove(session.member, ErrorCode.unknown_member_id, now_s)
        if self.state != "PreparingRebalance":
            self._start_rebalance(now_s)
        self._try_complete_join(now_s)

    def _rejoin(self, known: Member, member: Member, now_s: float) -> Reply | None:
        """Update a member. Return the reply if the request is a retry that needs no rebalance."""
        self._put_member(
            replace(member, instance_id=known.instance_id, assignment=known.assignment), now_s
        )
        self._sessions[member.member_id].expires_s = self._schedule_expiry(member, now_s)
        is_changed = list(known.protocols.items()) != list(member.protocols.items())
        # The leader rejoins a stable group when it sees new partitions.
        is_forced = self.state == "Stable" and (
            member.member_id == self._leader_id or self._has_stale_topics()
        )
        if is_changed or is_forced or self.state == "PreparingRebalance":
            return None
        return self._reply_for(member)

    def _replace_instance(self, known: Member, request: Join, now_s: float) -> Reply | None:
        """Fence a restarted static member's old id. Return the reply if it keeps its partitions."""
        member = replace(request.member, assignment=known.assignment)
        self._remove(known, ErrorCode.fenced_instance_id, now_s)
        self._put_member(member, now_s)
        self.is_dirty = True
        as_follower = self._reply_for(member)
        is_leader = self._leader_id == known.member_id
        if is_leader:
            self._leader_id = member.member_id
        if (
            self.state != "Stable"
            or member.topics != known.topics
            or self._select_protocol() != self._protocol
            or self._has_stale_topics()
        ):
            return None
        if is_leader and request.can_skip_assignment:
            return self._reply_for(member)._replace(skip_assignment=True)
        # An older client that saw itself as leader would compute an assignment that is never used.
        return as_follower

    def _replace_waiter(self, session: _Session[Waiter], waiter: Waiter, now_s: float) -> None:
        self._reply(session, Reply(ErrorCode.rebalance_in_progress), now_s)
        session.waiter = waiter
        self._waiters_count += 1

    def _reply(self, session: _Session[Waiter], reply: Reply, now_s: float) -> None:
        if session.waiter is not None:
            self.replies.append((session.waiter, reply))
            session.waiter = None
            self._waiters_count -= 1
            session.expires_s = self._schedule_expiry(session.member, now_s)

    def _reply_for(self, member: Member) -> Reply:
        return Reply(
            member_id=member.member_id,
            generation=self._generation,
            protocol_type=self._protocol_type,
            protocol=self._protocol,
            leader_id=self._leader_id,
            members=self.snapshot().members if member.member_id == self._leader_id else (),
            assignment=member.assignment,
        )

    # Rebalances

    def _transition_to(self, state: GroupState) -> None:
        self.state, self.is_dirty = state, True

    def _start_phase(self, now_s: float) -> None:
        timeouts = (one.member.rebalance_timeout_s for one in self._sessions.values())
        self._phase_ends_s = now_s + max((limits.GROUP_SESSION_S_MIN, *timeouts))

    def _start_rebalance(self, now_s: float) -> None:
        for session in self._sessions.values():
            self._reply(session, Reply(ErrorCode.rebalance_in_progress), now_s)
        self._transition_to("PreparingRebalance")
        self._start_phase(now_s)

    def _await_generation(self, session: _Session[Waiter], waiter: Waiter, now_s: float) -> None:
        if self.state == "Empty" or self._delay_ends_s < inf:
            self._delay_ends_s = now_s + limits.GROUP_INITIAL_DELAY_S
        if self.state != "PreparingRebalance":
            self._start_rebalance(now_s)
        self._replace_waiter(session, waiter, now_s)
        self._try_complete_join(now_s)

    def _try_complete_join(self, now_s: float) -> None:
        if not self._sessions:
            self._generation += 1
            self._protocol = self._leader_id = ""
            self._topic_metadata = None
            self._phase_ends_s = self._delay_ends_s = inf
            self._transition_to("Empty")
            return
        if self._waiters_count < len(self._sessions):
            must_evict = (self._has_timed_out(one, now_s) for one in self._sessions.values())
            if now_s < self._phase_ends_s or any(must_evict):
                return
        if not self._waiters_count:
            self._start_phase(now_s)
        elif self._delay_ends_s == inf:
            joined = [name for name, one in self._sessions.items() if one.waiter is not None]
            self._start_generation(
                self._leader_id if self._leader_id in joined else joined[0], now_s
            )

    def _start_generation(self, leader_id: str, now_s: float) -> None:
        self._generation += 1
        self._leader_id, self._protocol = leader_id, self._select_protocol()
        self._topic_metadata = self._look_up(self.topics, self._topic_metadata or {})
        self._transition_to("CompletingRebalance")
        self._start_phase(now_s)
        for session in self._sessions.values():
            self._set_assignment(session, b"")
            session.needs_sync = session.waiter is not None
            self._reply(session, self._reply_for(session.member), now_s)

    def _select_protocol(self) -> str:
        """Choose the common protocol that most members prefer. A tie keeps the current one."""
        common = set[str].intersection(*map(set, self._offers))
        votes = Counter[str]()
        for offer, count in self._offers.items():
            votes[next(name for name in offer if name in common)] += count
        return max(votes, key=lambda name: (votes[name], name == self._protocol))
