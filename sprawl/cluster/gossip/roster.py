"""What this node believes of each member, and what becomes of it when others say something else.

In: updates with who tells them, failed probes, time. Out: members, changes of them, news for others. Invariants:
records only get newer; nobody dies by hearsay, only by a suspicion that ended here; only this node raises its own
incarnation; never more than ``MEMBERS_COUNT_MAX`` members. Source: docs/design/gossip.md, "States".
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from sprawl.clock import SECOND_NS
from sprawl.cluster.gossip.broadcast_queue import News
from sprawl.cluster.gossip.member import Address, Member, State
from sprawl.cluster.gossip.messages import Update
from sprawl.cluster.gossip.suspicion import Health, Suspicion
from sprawl.cluster.gossip.timing import Pace
from sprawl.limits import (
    GOSSIP_INCARNATION_JUMP_MAX,
    GOSSIP_INCARNATION_MAX,
    MEMBERS_COUNT_MAX,
)

# So often within so long a node is told that it is elsewhere before it believes in a twin: once is
# what a restart at a new address looks like.
_TWIN_WORDS: Final = 3
_TWIN_WINDOW_NS: Final = 60 * SECOND_NS


class Roster:
    """All members; ``me`` is this node itself."""

    def __init__(self, me: Member, pace: Pace, health: Health, counts: Counter[str]) -> None:
        self.me = me
        self.news: Final = News()
        self.changes: list[Member] = []
        """Members whose state, address or metadata is another now; whoever takes them clears it."""
        self.suspects: list[str] = []
        """Whom others have begun to suspect; as ``changes``."""
        self.twins: list[Address] = []
        """Addresses of nodes with this node's id; as ``changes``."""
        self.pace = pace
        self._health = health
        self._counts = counts
        self._known: dict[str, Member] = {}
        self._suspicions: dict[str, Suspicion] = {}
        self._ended_ns: dict[str, int] = {}
        self._twin_words: list[int] = []
        self.news.put(Update(me))

    def get(self, node_id: str) -> Member | None:
        """The member with this id, this node among them."""
        return self.me if node_id == self.me.node_id else self._known.get(node_id)

    def others(self) -> list[Member]:
        """All members but this node."""
        return list(self._known.values())

    def present(self) -> list[Member]:
        """Members that can be spoken to, without this node."""
        return [member for member in self._known.values() if member.is_present]

    def update_of(self, member: Member) -> Update:
        """What is passed on of a member."""
        suspicion = self._suspicions.get(member.node_id)
        accusers = suspicion.accusers if suspicion else ()
        return Update(member if member.state == "alive" else replace(member, meta=b""), accusers)

    def next_end_ns(self) -> int | None:
        """When the next suspicion ends."""
        if not self._suspicions:
            return None
        return min(suspicion.end_ns for suspicion in self._suspicions.values())

    def hear(self, update: Update, teller: str, now_ns: int) -> None:
        """``teller`` says so."""
        told = update.member
        if told.node_id == self.me.node_id:
            self._hear_of_me(told, now_ns)
            return
        known = self._known.get(told.node_id)
        if known is None:
            # What is over and was not known here may as well be forgotten.
            if told.is_present and self._has_room():
                self._take(replace(told, state="alive"))
                self._accuse(told, update.accusers, now_ns)
            return
        is_own_word = teller == told.node_id and told.state == "alive"
        if is_own_word and known.incarnation > told.incarnation + GOSSIP_INCARNATION_JUMP_MAX:
            # Somebody lied at first sight.
            self._take(told)
        elif told.incarnation > known.incarnation + GOSSIP_INCARNATION_JUMP_MAX:
            self._counts["incarnation_jumps"] += 1
        elif told.rank > known.rank and told.state == "alive":
            self._take(told)
        elif told.rank > known.rank and told.state == "left":
            self._end(known, "left", told.incarnation, now_ns)
        elif told.incarnation >= known.incarnation and told.state in {"suspect", "dead"}:
            self._accuse(told, update.accusers, now_ns)

    def accuse(self, node_id: str, now_ns: int) -> None:
        """A probe of this node found nobody there."""
        known = self._known.get(node_id)
        if known is not None and known.is_present:
            self._accuse(replace(known, state="suspect"), (self.me.node_id,), now_ns)

    def claim(self, incarnation: int) -> None:
        """Somebody knows this node by ``incarnation``: it goes on above."""
        if self.me.incarnation < incarnation <= self._highest():
            self._renew(replace(self.me, incarnation=incarnation))

    def set_meta(self, meta: bytes) -> None:
        """Says something else of this node from now on."""
        if meta != self.me.meta:
            self._renew(replace(self.me, meta=meta))

    def leave(self) -> None:
        """This node goes, and says so."""
        self.me = replace(self.me, state="left")
        self.news.put(self.update_of(self.me))

    def forget(self, node_id: str) -> None:
        """A member that is over is known no more."""
        known = self._known.get(node_id)
        if known is not None and not known.is_present:
            del self._known[node_id]
            self._ended_ns.pop(node_id, None)
            self.news.drop(node_id)

    def tick(self, now_ns: int) -> None:
        """Ends suspicions whose time is over."""
        ended = [name for name, s in self._suspicions.items() if s.end_ns <= now_ns]
        for node_id in ended:
            known = self._known[node_id]
            self._counts["deaths"] += 1
            self._end(known, "dead", known.incarnation, now_ns)

    def forget_old(self, now_ns: int) -> None:
        """Forgets members that ended long ago."""
        before_ns = now_ns - self.pace.forget_after_ns
        for node_id in [name for name, at in self._ended_ns.items() if at <= before_ns]:
            self.forget(node_id)

    def delay(self, stood_ns: int) -> None:
        """This node stood still for so long."""
        for suspicion in self._suspicions.values():
            suspicion.delay(stood_ns)

    def _hear_of_me(self, told: Member, now_ns: int) -> None:
        me = self.me
        if told.incarnation < me.incarnation:
            if told.state != "alive":
                # Refuted before, but not heard there.
                self.news.put(self.update_of(me))
            return
        if me.state == "left":
            return
        is_true = told.state == "alive" and told.address == me.address and told.meta == me.meta
        if is_true and told.incarnation == me.incarnation:
            return
        if told.incarnation > self._highest():
            self._counts["incarnation_jumps"] += 1
            return
        if told.state in {"suspect", "dead"}:
            self._counts["refutations"] += 1
            self._health.worse()
        elif told.address != me.address:
            self._hear_of_twin(told.address, now_ns)
        self._renew(replace(me, incarnation=told.incarnation))

    def _hear_of_twin(self, address: Address, now_ns: int) -> None:
        recent = [at for at in self._twin_words if at > now_ns - _TWIN_WINDOW_NS]
        self._twin_words = [*recent, now_ns]
        if len(self._twin_words) >= _TWIN_WORDS:
            self._twin_words = []
            self.twins.append(address)

    def _highest(self) -> int:
        """The highest incarnation that this node believes to have had."""
        jump = self.me.incarnation + GOSSIP_INCARNATION_JUMP_MAX
        return min(jump, GOSSIP_INCARNATION_MAX - 1)

    def _renew(self, me: Member) -> None:
        """Makes ``me`` this node's record, newer than what is known of it."""
        self.me = replace(me, incarnation=me.incarnation + 1)
        self.news.put(self.update_of(self.me))

    def _has_room(self) -> bool:
        if len(self._known) + 1 < MEMBERS_COUNT_MAX:
            return True
        if self._ended_ns:
            self.forget(min(self._ended_ns, key=self._ended_ns.__getitem__))
            return True
        self._counts["members_refused"] += 1
        return False

    def _take(self, member: Member) -> None:
        """Holds ``member`` for alive, and as it says."""
        self._suspicions.pop(member.node_id, None)
        self._ended_ns.pop(member.node_id, None)
        self._set(member)

    def _accuse(self, told: Member, accusers: Sequence[str], now_ns: int) -> None:
        """``accusers`` suspect the member, or hold it for dead, at an incarnation that is not old."""
        known = self._known[told.node_id]
        if told.state == "alive" or (not known.is_present and told.rank <= known.rank):
            return
        if known.state == told.state == "dead":
            self._set(replace(known, incarnation=told.incarnation))
            return
        suspicion = self._suspicions.get(told.node_id)
        if suspicion is None or told.incarnation > known.incarnation:
            suspicion = self._new_suspicion(now_ns)
            self._suspicions[told.node_id] = suspicion
            self._ended_ns.pop(told.node_id, None)
            self._counts["suspicions"] += 1
            self.suspects.append(told.node_id)
        is_new = suspicion.accuse(accusers)
        if told.state == "dead":
            suspicion.hasten()
        if is_new or told.rank > known.rank:
            self._set(replace(told, state="suspect", meta=known.meta))

    def _new_suspicion(self, now_ns: int) -> Suspicion:
        members_count = len(self.present()) + 1
        times = max(1.0, math.log10(members_count))
        needed = max(0, min(self.pace.confirmations_count, members_count - 2))
        return Suspicion(
            now_ns,
            int(self.pace.suspicion_min_ns * times),
            int(self.pace.suspicion_max_ns * times),
            needed,
        )

    def _end(self, known: Member, state: State, incarnation: int, now_ns: int) -> None:
        self._ended_ns[known.node_id] = now_ns
        self._set(replace(known, state=state, incarnation=incarnation))
        self._suspicions.pop(known.node_id, None)

    def _set(self, member: Member) -> None:
        known = self._known.get(member.node_id)
        self._known[member.node_id] = member
        self.news.put(self.update_of(member))
        if known is None or replace(known, incarnation=member.incarnation) != member:
            self.changes.append(member)
