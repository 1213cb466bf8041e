"""The local member list, the rules for merging updates into it, and the updates to broadcast.

Records only get newer. A member is declared dead only when a local suspicion expires, never on a
peer's report alone. Only a node itself increments its incarnation. The list has at most
``MEMBERS_COUNT_MAX`` entries.
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from sprawl.cluster.gossip.member import Address, Member, State
from sprawl.cluster.gossip.messages import Update, size_of
from sprawl.cluster.gossip.suspicion import Health, Suspicion
from sprawl.cluster.gossip.timing import GossipTiming
from sprawl.limits import (
    GOSSIP_INCARNATION_JUMP_MAX,
    GOSSIP_INCARNATION_MAX,
    MEMBERS_COUNT_MAX,
)
from sprawl.system.clock import SECOND_NS

# This many reports of our id at another address, within the window, indicate a duplicate id. A
# single report is normal after a restart at a new address.
_DUPLICATE_REPORTS: Final = 3
_DUPLICATE_WINDOW_NS: Final = 60 * SECOND_NS


class _Entry(Struct):
    update: Update
    size: int
    sent_count: int = 0


class BroadcastQueue:
    """Keeps the latest update of each member until it has been sent O(log n) times."""

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, node_id: object) -> bool:
        return node_id in self._entries

    def put(self, update: Update) -> None:
        """Queue an update, replacing any earlier one about the same member."""
        self._entries.pop(update.member.node_id, None)
        self._entries[update.member.node_id] = _Entry(update, size_of(update))

    def drop(self, node_id: str) -> None:
        """Discard the queued update about a member."""
        self._entries.pop(node_id, None)

    def take(self, free_bytes: int, members_count: int) -> tuple[Update, ...]:
        """Return the least-sent updates that fit in ``free_bytes``, and count them as sent.

        The cluster size ``members_count`` sets how often an update is sent before it is dropped.
        """
        transmits_max = 4 * math.ceil(math.log10(members_count + 1))
        taken = []
        for entry in sorted(self._entries.values(), key=lambda entry: entry.sent_count):
            if entry.size > free_bytes:
                continue
            free_bytes -= entry.size
            entry.sent_count += 1
            taken.append(entry.update)
            if entry.sent_count >= transmits_max:
                del self._entries[entry.update.member.node_id]
        return tuple(taken)


class Roster:
    """The gossip state of all members. ``me`` is the local node's record."""

    def __init__(
        self, me: Member, timing: GossipTiming, health: Health, counts: Counter[str]
    ) -> None:
        self.me = me
        self.broadcasts: Final = BroadcastQueue()
        self.changes: list[Member] = []
        """Members whose state, address or metadata changed. The consumer clears this list."""
        self.suspects: list[str] = []
        """Newly suspected members. The consumer clears this list."""
        self.duplicate_ids: list[Address] = []
        """Addresses of other nodes that use this node's id. The consumer clears this list."""
        self.timing = timing
        self._health = health
        self._counts = counts
        self._members_by_id: dict[str, Member] = {}
        # Derived from the members on demand, so that a probe does not visit all of them.
        self._present: tuple[Member, ...] | None = None
        self._present_addresses: frozenset[Address] | None = None
        self._suspicions: dict[str, Suspicion] = {}
        self._ended_ns: dict[str, int] = {}
        self._duplicate_times: list[int] = []
        self.broadcasts.put(Update(me))

    def get(self, node_id: str) -> Member | None:
        """Return the member with this id, which may be the local node, or None."""
        return self.me if node_id == self.me.node_id else self._members_by_id.get(node_id)

    def others(self) -> list[Member]:
        """Return all members except the local node."""
        return list(self._members_by_id.values())

    def present(self) -> tuple[Member, ...]:
        """Return the peers that are alive or suspected."""
        if self._present is None:
            self._present = tuple(m for m in self._members_by_id.values() if m.is_present)
        return self._present

    def is_present_at(self, address: Address) -> bool:
        """Return whether a peer that is alive or suspected has this address."""
        if self._present_addresses is None:
            self._present_addresses = frozenset(member.address for member in self.present())
        return address in self._present_addresses

    def dead(self) -> list[Member]:
        """Return the peers that were declared dead."""
        ended = (self._members_by_id[node_id] for node_id in self._ended_ns)
        return [member for member in ended if member.state == "dead"]

    def update_of(self, member: Member) -> Update:
        """Build the update to gossip about a member."""
        suspicion = self._suspicions.get(member.node_id)
        accusers = suspicion.accusers if suspicion else ()
        return Update(member if member.state == "alive" else replace(member, meta=b""), accusers)

    def next_end_ns(self) -> int | None:
        """Return when the next suspicion expires, or None if there is none."""
        if not self._suspicions:
            return None
        return min(suspicion.end_ns for suspicion in self._suspicions.values())

    def merge(self, update: Update, sender: str, now_ns: int) -> None:
        """Merge an update received from ``sender``."""
        reported = update.member
        if reported.node_id == self.me.node_id:
            self._merge_own_record(reported, now_ns)
            return
        known = self._members_by_id.get(reported.node_id)
        if known == reported and reported.state == "alive":
            return
        if known is None:
            # Ignore an unknown member that is already dead or has left.
            if reported.is_present and self._make_space():
                self._set_alive(replace(reported, state="alive"))
                self._record_suspicion(reported, update.accusers, now_ns)
            return
        is_from_member = sender == reported.node_id and reported.state == "alive"
        if (
            is_from_member
            and known.incarnation > reported.incarnation + GOSSIP_INCARNATION_JUMP_MAX
        ):
            # The first record of this member had a bogus incarnation, so trust its own.
            self._set_alive(reported)
        elif reported.incarnation > known.incarnation + GOSSIP_INCARNATION_JUMP_MAX:
            self._counts["incarnation_jumps"] += 1
        elif reported.rank > known.rank and reported.state == "alive":
            self._set_alive(reported)
        elif reported.rank > known.rank and reported.state == "left":
            self._mark_dead_or_left(known, "left", reported.incarnation, now_ns)
        elif reported.incarnation >= known.incarnation and reported.state in {"suspect", "dead"}:
            self._record_suspicion(reported, update.accusers, now_ns)

    def accuse(self, node_id: str, now_ns: int) -> None:
        """Suspect a member because a local probe failed."""
        known = self._members_by_id.get(node_id)
        if known is not None and known.is_present:
            self._record_suspicion(replace(known, state="suspect"), (self.me.node_id,), now_ns)

    def raise_incarnation(self, incarnation: int) -> None:
        """Advance this node's SWIM incarnation past ``incarnation``, a peer's value for it.

        Values that are not higher than the current one, or implausibly high, are ignored.
        """
        if self.me.incarnation < incarnation <= self._max_plausible_incarnation():
            self._advance_incarnation(replace(self.me, incarnation=incarnation))

    def set_meta(self, meta: bytes) -> None:
        """Change this node's metadata and broadcast it with a new incarnation."""
        if meta != self.me.meta:
            self._advance_incarnation(replace(self.me, meta=meta))

    def leave(self) -> None:
        """Mark this node as having left, and broadcast that."""
        self.me = replace(self.me, state="left")
        self.broadcasts.put(self.update_of(self.me))

    def forget(self, node_id: str) -> None:
        """Delete a member that is dead or has left."""
        known = self._members_by_id.get(node_id)
        if known is not None and not known.is_present:
            del self._members_by_id[node_id]
            self._ended_ns.pop(node_id, None)
            self.broadcasts.drop(node_id)

    def tick(self, now_ns: int) -> None:
        """Declare dead the members whose suspicion has expired."""
        ended = [name for name, s in self._suspicions.items() if s.end_ns <= now_ns]
        for node_id in ended:
            known = self._members_by_id[node_id]
            self._counts["deaths"] += 1
            self._mark_dead_or_left(known, "dead", known.incarnation, now_ns)

    def forget_old(self, now_ns: int) -> None:
        """Delete members that died or left more than ``forget_after_ns`` ago."""
        before_ns = now_ns - self.timing.forget_after_ns
        for node_id in [name for name, at in self._ended_ns.items() if at <= before_ns]:
            self.forget(node_id)

    def delay(self, stall_ns: int) -> None:
        """Extend all suspicions by the time for which this process was stalled."""
        for suspicion in self._suspicions.values():
            suspicion.delay(stall_ns)

    def _merge_own_record(self, reported: Member, now_ns: int) -> None:
        """Refute a peer's incorrect record of this node by advancing the local incarnation."""
        me = self.me
        if reported.incarnation < me.incarnation:
            if reported.state != "alive":
                # The sender missed our refutation, so repeat it.
                self.broadcasts.put(self.update_of(me))
            return
        if me.state == "left":
            return
        is_true = (
            reported.state == "alive"
            and reported.address == me.address
            and reported.meta == me.meta
        )
        if is_true and reported.incarnation == me.incarnation:
            return
        if reported.incarnation > self._max_plausible_incarnation():
            self._counts["incarnation_jumps"] += 1
            return
        if reported.state in {"suspect", "dead"}:
            self._counts["refutations"] += 1
            self._health.worse()
        elif reported.address != me.address:
            self._record_duplicate(reported.address, now_ns)
        self._advance_incarnation(replace(me, incarnation=reported.incarnation))

    def _record_duplicate(self, address: Address, now_ns: int) -> None:
        recent = [at for at in self._duplicate_times if at > now_ns - _DUPLICATE_WINDOW_NS]
        self._duplicate_times = [*recent, now_ns]
        if len(self._duplicate_times) >= _DUPLICATE_REPORTS:
            self._duplicate_times = []
            self.duplicate_ids.append(address)

    def _max_plausible_incarnation(self) -> int:
        """Return the highest incarnation of this node that is plausible in a peer's report."""
        jump = self.me.incarnation + GOSSIP_INCARNATION_JUMP_MAX
        return min(jump, GOSSIP_INCARNATION_MAX - 1)

    def _advance_incarnation(self, me: Member) -> None:
        """Adopt ``me`` as the local record with the next incarnation, and broadcast it."""
        self.me = replace(me, incarnation=me.incarnation + 1)
        self.broadcasts.put(self.update_of(self.me))

    def _make_space(self) -> bool:
        """Evict the longest-departed member if the list is full. Return False if it stays full."""
        if len(self._members_by_id) + 1 < MEMBERS_COUNT_MAX:
            return True
        if self._ended_ns:
            self.forget(min(self._ended_ns, key=self._ended_ns.__getitem__))
            return True
        self._counts["members_refused"] += 1
        return False

    def _set_alive(self, member: Member) -> None:
        """Store a live member's record and clear any suspicion of it."""
        self._suspicions.pop(member.node_id, None)
        self._ended_ns.pop(member.node_id, None)
        self._store_member(member)

    def _record_suspicion(self, reported: Member, accusers: Sequence[str], now_ns: int) -> None:
        """Start or strengthen a suspicion from a report that a member is suspect or dead."""
        known = self._members_by_id[reported.node_id]
        if reported.state == "alive" or (not known.is_present and reported.rank <= known.rank):
            return
        if known.state == reported.state == "dead":
            self._store_member(replace(known, incarnation=reported.incarnation))
            return
        suspicion = self._suspicions.get(reported.node_id)
        if suspicion is None or reported.incarnation > known.incarnation:
            suspicion = self._new_suspicion(now_ns)
            self._suspicions[reported.node_id] = suspicion
            self._ended_ns.pop(reported.node_id, None)
            self._counts["suspicions"] += 1
            self.suspects.append(reported.node_id)
        is_new = suspicion.accuse(accusers)
        if reported.state == "dead":
            suspicion.shorten()
        if is_new or reported.rank > known.rank:
            self._store_member(replace(reported, state="suspect", meta=known.meta))

    def _new_suspicion(self, now_ns: int) -> Suspicion:
        members_count = len(self.present()) + 1
        times = max(1.0, math.log10(members_count))
        needed = max(0, min(self.timing.confirmations_count, members_count - 2))
        return Suspicion(
            now_ns,
            int(self.timing.suspicion_min_ns * times),
            int(self.timing.suspicion_max_ns * times),
            needed,
        )

    def _mark_dead_or_left(
        self, known: Member, state: State, incarnation: int, now_ns: int
    ) -> None:
        self._ended_ns[known.node_id] = now_ns
        self._store_member(replace(known, state=state, incarnation=incarnation))
        self._suspicions.pop(known.node_id, None)

    def _store_member(self, member: Member) -> None:
        known = self._members_by_id.get(member.node_id)
        self._members_by_id[member.node_id] = member
        self._present = self._present_addresses = None
        self.broadcasts.put(self.update_of(member))
        if known is None or replace(known, incarnation=member.incarnation) != member:
            self.changes.append(member)
