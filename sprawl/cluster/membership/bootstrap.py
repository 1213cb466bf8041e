"""How a node that is in no cluster, or alone in its own, comes to one.

In: answers of the seeds, the time. Out: by ``take``, which seeds to ask now, and in the end one
decision. Invariants: nobody founds a cluster while a seed may have one, but the first of a list that
all share, or of nodes that name each other, nor while one knows this node or has it as its seed; a node with records of its own never joins another cluster. No socket, clock or
randomness. Source: docs/design/cluster.md.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct

from sprawl.clock import SECOND_NS
from sprawl.cluster.membership.join_protocol import Answer
from sprawl.limits import MEMBERS_COUNT_MAX

_PAUSE_NS_MIN: Final = SECOND_NS // 10
_PAUSE_NS_MAX: Final = SECOND_NS
# A node with records waits so long for a word of the seeds, and for each that was reached and is slow.
_PATIENCE_NS: Final = 2 * SECOND_NS
# Whoever finds that it names only itself waits so long for members of a cluster that look for it: a try to reach it may take as long.
_CALL_NS: Final = 5 * SECOND_NS
# A majority of the list waits so long for the others.
_GRACE_NS: Final = SECOND_NS


class Serve(Struct, frozen=True):
    """Go on as the cluster that this node is, or found one."""


class JoinBy(Struct, frozen=True):
    """Ask this seed to be taken into its cluster."""

    seed: str


class Refuse(Struct, frozen=True):
    """There is a cluster at this seed, and this node has records that it would lose there."""

    seed: str


Decision = Serve | JoinBy | Refuse


class _Seed(Struct):
    ask_at_ns: int
    pause_ns: int = _PAUSE_NS_MIN
    is_asked: bool = False
    is_self: bool = False
    is_caller: bool = False
    is_awaited: bool = False
    answer: Answer | None = None

    @property
    def is_to_ask(self) -> bool:
        return not (self.is_self or self.is_asked)


@dataclass(slots=True)
class Forming:
    """One search of the node ``me``; ``has_records``: topics, subscriptions or groups of this node are at stake.

    ``was_member``: it has a cluster, which is to take it in anew; it founds none.
    """

    me: str
    seeds: Sequence[str]
    has_records: bool
    now_ns: int
    was_member: bool = False
    _known: dict[str, _Seed] = field(init=False)
    _probers: set[str] = field(init=False, default_factory=set)
    _majority_ns: int | None = field(init=False, default=None)
    _patience_ends_ns: int = field(init=False)
    _calls_end_ns: int = field(init=False)

    def __post_init__(self) -> None:
        self._calls_end_ns = self.now_ns + _CALL_NS
        self._known = {seed: _Seed(self.now_ns) for seed in self.seeds}
        self._patience_ends_ns = self.now_ns + _PATIENCE_NS

    @property
    def deadline_ns(self) -> int:
        """When ``take`` has something new without another answer, at the latest."""
        waiting = [seed.ask_at_ns for seed in self._known.values() if seed.is_to_ask]
        if self.has_records:
            waiting.append(self._patience_ends_ns)
        if self._majority_ns is not None:
            waiting.append(self._majority_ns + _GRACE_NS)
        if not self._others():
            waiting.append(self._calls_end_ns)
        later = [at_ns for at_ns in waiting if at_ns > self.now_ns]
        return min(later, default=self.now_ns + _PAUSE_NS_MAX)

    def is_there(self, seed: str) -> bool:
        """Whether a seed has answered, or is this node."""
        return self._known[seed].is_self or self._known[seed].answer is not None

    @property
    def names_others(self) -> bool:
        """Whether a seed is another node, as far as that is known."""
        return bool(self._others())

    @property
    def named(self) -> frozenset[str]:
        """Ids of this node and of those that its seeds lead to, once all have answered; empty when one of them is this node.

        By its own list such a node never founds a cluster.
        """
        if self.was_member:
            return frozenset()
        ids = {self.me}
        for seed in self._known.values():
            if seed.is_self or seed.answer is None or not seed.answer.members:
                return frozenset()
            ids.add(seed.answer.members[0].node_id)
        return frozenset(ids)

    @property
    def waiting_node_ids(self) -> set[str]:
        """The nodes that are expected to join if this node bootstraps the cluster."""
        answers = [seed.answer for seed in self._others() if seed.answer is not None]
        seeds = {member.node_id for answer in answers for member in answer.members}
        # A node that has data of its own never joins.
        standalone = {m.node_id for answer in answers if answer.has_records for m in answer.members}
        return (seeds | self._probers) - standalone

    def probed_by(self, node_id: str) -> None:
        """Record that another node asked this one for a cluster to join."""
        if len(self._probers) < MEMBERS_COUNT_MAX:
            self._probers.add(node_id)

    def answered(self, seed: str, answer: Answer) -> None:
        """What a seed said."""
        if self._known[seed].is_caller and not answer.cluster_id:
            del self._known[seed]
            # It may only stop or start, and call again.
            self._calls_end_ns = self.now_ns + _CALL_NS
            return
        self._known[seed].answer = answer
        self._ask_later(seed)

    def failed(self, seed: str) -> None:
        """A seed said nothing, or nothing of use."""
        if self._known[seed].is_caller and not self._known[seed].is_awaited:
            # It calls again.
            del self._known[seed]
            return
        self.refused(seed)

    def refused(self, seed: str) -> None:
        """The cluster of a seed did not take this node in."""
        self._known[seed].answer = None
        self._ask_later(seed)

    def is_self(self, seed: str) -> None:
        """The seed is this node."""
        self._known[seed].is_self = True
        # Its name may lead here only now, for others as well.
        self._calls_end_ns = self.now_ns + _CALL_NS

    def called(self, address: str, *, is_awaited: bool = False) -> None:
        """A member of a cluster looks for this node here: it is as good as a seed while it is there.

        With ``is_awaited`` also while it is not, until it says that it has no cluster: nothing else would tell of that one.
        """
        if len(self._known) < MEMBERS_COUNT_MAX:
            seed = self._known.setdefault(address, _Seed(self.now_ns, is_caller=True))
            seed.is_awaited |= is_awaited and seed.is_caller

    def tick(self, now_ns: int) -> None:
        """The time is this now."""
        self.now_ns = now_ns

    def take(self) -> tuple[list[str], Decision | None]:
        """Seeds to ask now, each until it is told what came of it; and the decision, once there is one."""
        decision = self._decide()
        if decision is not None:
            return [], decision
        due = [
            name
            for name, seed in self._known.items()
            if seed.is_to_ask and seed.ask_at_ns <= self.now_ns
        ]
        for name in due:
            self._known[name].is_asked = True
        return due, None

    def _others(self) -> list[_Seed]:
        return [seed for seed in self._known.values() if not (seed.is_self or seed.is_caller)]

    def _ask_later(self, name: str) -> None:
        seed = self._known[name]
        seed.is_asked = False
        seed.ask_at_ns = self.now_ns + seed.pause_ns
        seed.pause_ns = min(2 * seed.pause_ns, _PAUSE_NS_MAX)

    def _decide(self) -> Decision | None:
        for name, seed in self._known.items():
            if seed.answer is not None and seed.answer.cluster_id:
                if self.has_records:
                    return Refuse(name)
                return JoinBy(name)
        if any(seed.is_awaited for seed in self._known.values()):
            return None
        others = self._others()
        has_heard_all = all(seed.answer is not None for seed in others)
        if self.has_records:
            is_any_slow = any(seed.is_asked for seed in others)
            is_over = self.now_ns >= self._patience_ends_ns and not is_any_slow
            return Serve() if has_heard_all or is_over else None
        if self.was_member or any(seed.is_caller for seed in self._known.values()):
            # There is a cluster that knows this node.
            return None
        if not others:
            return Serve() if self.now_ns >= self._calls_end_ns else None
        if any(seed.answer is not None and seed.answer.has_records for seed in others):
            # It has a cluster in a moment.
            return None
        return Serve() if self._may_found(others) else None

    def _may_found(self, others: list[_Seed]) -> bool:
        """Whether this node is the first of a list that the others have, too, and they wait for it.

        Of nodes that leave themselves out of their lists, and name each other, the one with the first id is.
        """
        if named := self.named:
            answers = [seed.answer for seed in others if seed.answer is not None]
            return self.me == min(named) and all(set(a.voters) == named for a in answers)
        if not self._known[min(self.seeds)].is_self:
            return False
        own = set(self.seeds)
        agreed = [
            seed
            for seed in others
            if seed.answer is not None
            and (set(seed.answer.seeds) == own or self.me in seed.answer.voters)
        ]
        if len(agreed) == len(others):
            return True
        is_majority = 2 * (len(own) - len(others) + len(agreed)) > len(own)
        if not is_majority:
            self._majority_ns = None
        elif self._majority_ns is None:
            self._majority_ns = self.now_ns
        return self._majority_ns is not None and self.now_ns >= self._majority_ns + _GRACE_NS
