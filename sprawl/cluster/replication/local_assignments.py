"""What a slot table says to one of its nodes.

In: a slot table, a node. Out: ``Places``. Invariant: it is worked out by groups of slots that have the
same entry, so that a table of thousands of slots costs the loop little.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self

from sprawl._native import SlotTable
from sprawl.cluster.control.commands import SlotPlan
from sprawl.cluster.replication.failover import Vacancy
from sprawl.limits import REPLICAS_WANTED_COUNT

_BOTH: Final = 0b11


class Group(NamedTuple):
    """Slots with one entry; members by name."""

    slots: frozenset[int]
    leader: str | None
    epoch: int
    replicas: tuple[str, ...]
    in_sync: int

    def plan(self, slot: int) -> SlotPlan:
        """How one of these slots is now."""
        in_sync = tuple(name for at, name in enumerate(self.replicas) if self.in_sync >> at & 1)
        return SlotPlan(slot, self.epoch, self.leader, self.replicas, in_sync)

    @property
    def is_pair_in_sync(self) -> bool:
        """Whether two hold these slots, and nothing was answered that one of them did not have."""
        return len(self.replicas) == 2 and self.in_sync == _BOTH


@dataclass(frozen=True, slots=True)
class Places:
    """Who leads and holds what, as ``me`` needs to know it."""

    me: str
    groups: tuple[Group, ...] = ()
    members: frozenset[str] = frozenset()
    home: str | None = None
    """Who leads slot 0."""
    holders: frozenset[str] = frozenset()
    """Who is a replica of any slot, and follows all others."""
    is_together: bool = False
    """Whether the home leads all slots."""
    copies: int = 1
    """How many nodes hold each slot, at least."""
    is_shared: bool | None = None
    """Whether others have all that was answered of what this node holds; None where it holds nothing."""
    replaceable: frozenset[str] = frozenset()
    """Who leads what others hold, too."""
    led: Mapping[int, int] = field(default_factory=dict)
    """What this node leads: epochs by slot."""
    vacancies: Mapping[int, Vacancy] = field(default_factory=dict)
    """Slots without a leader."""
    unsure: tuple[tuple[int, int, int], ...] = ()
    """Slots that this node leads, of two replicas of which it is not agreed that both have everything: slot, epoch, and what shall be said."""

    @classmethod
    def of(cls, table: SlotTable, me: str) -> Self:
        """What ``table`` says."""
        names = table.members
        groups = tuple(
            Group(
                frozenset(slots),
                None if leader is None else names[leader],
                epoch,
                tuple([names[at] for at in replicas]),
                in_sync,
            )
            for (leader, epoch, replicas, in_sync), slots in table.groups()
        )
        first = groups[0]
        held = [group for group in groups if me in group.replicas]
        led: dict[int, int] = {}
        vacancies: dict[int, Vacancy] = {}
        for group in groups:
            if group.leader is None:
                vacancy = Vacancy(group.epoch, group.replicas, group.is_pair_in_sync)
                vacancies |= dict.fromkeys(group.slots, vacancy)
            elif group.leader == me:
                led |= dict.fromkeys(group.slots, group.epoch)
        return cls(
            me,
            groups,
            frozenset(names),
            home=first.leader,
            holders=frozenset().union(*(group.replicas for group in groups)),
            is_together=all(group.leader == first.leader for group in groups) and not vacancies,
            copies=min(len(group.replicas) for group in groups),
            is_shared=all(map(_is_shared, held)) if held else None,
            replaceable=frozenset(
                group.leader for group in groups if group.leader and len(group.replicas) > 1
            ),
            led=led,
            vacancies=vacancies,
            unsure=tuple(
                (slot, group.epoch, _BOTH)
                for group in groups
                if group.leader == me and len(group.replicas) == 2 and group.in_sync != _BOTH
                for slot in sorted(group.slots)
            ),
        )

    @property
    def is_complete(self) -> bool:
        """Whether all slots have as many replicas as they should."""
        return self.copies >= REPLICAS_WANTED_COUNT

    @property
    def is_scant(self) -> bool:
        """Whether fewer nodes hold slots than each slot should have replicas: then one leads all."""
        return len(self.holders) < REPLICAS_WANTED_COUNT

    @property
    def is_pair(self) -> bool:
        """Whether this node and one other hold everything."""
        return self.me in self.holders and len(self.holders) == 2

    @property
    def is_holding(self) -> bool:
        """Whether this node holds slots, and others do, too."""
        return self.me in self.holders and len(self.holders) > 1


def _is_shared(group: Group) -> bool:
    # Of two, one may have come in before it had everything.
    return len(group.replicas) > 2 or group.is_pair_in_sync
