"""Summarizes a slot table from the point of view of one node.

Slots with identical entries are processed as a group, to keep the cost on the event loop low.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self

from sprawl._native import SlotTable
from sprawl.cluster.control.commands import SlotPlan
from sprawl.cluster.replication.failover import Vacancy
from sprawl.limits import REPLICAS_WANTED_COUNT

_BOTH: Final = 0b11


class SlotGroup(NamedTuple):
    """Slots that have the same table entry. ``in_sync`` is a bit mask over ``replicas``."""

    slots: frozenset[int]
    leader: str | None
    epoch: int
    replicas: tuple[str, ...]
    in_sync: int

    def plan(self, slot: int) -> SlotPlan:
        """Return the current table entry of ``slot`` as a ``SlotPlan``, to base a change on."""
        in_sync = tuple(name for at, name in enumerate(self.replicas) if self.in_sync >> at & 1)
        return SlotPlan(slot, self.epoch, self.leader, self.replicas, in_sync)

    @property
    def is_pair_in_sync(self) -> bool:
        """Whether there are two replicas and both received every acknowledged entry."""
        return len(self.replicas) == 2 and self.in_sync == _BOTH


@dataclass(frozen=True, slots=True)
class Assignments:
    """Slot leaders and replicas, indexed for the node ``me``."""

    me: str
    groups: tuple[SlotGroup, ...] = ()
    members: frozenset[str] = frozenset()
    coordinator: str | None = None
    """The leader of slot 0."""
    storage_nodes: frozenset[str] = frozenset()
    """Nodes that are a replica of at least one slot. They also follow all other slots."""
    has_single_leader: bool = False
    """Whether the coordinator leads all slots."""
    copies: int = 1
    """The size of the smallest replica set."""
    is_redundant: bool | None = None
    """Whether other nodes have all committed entries of this node's slots. None if it has none."""
    replaceable_leaders: frozenset[str] = frozenset()
    """Nodes that lead a slot that has other replicas."""
    led: Mapping[int, int] = field(default_factory=dict)
    """The epoch of each slot that this node leads."""
    vacancies: Mapping[int, Vacancy] = field(default_factory=dict)
    """Slots without a leader."""
    unsynced_pairs: tuple[tuple[int, int, int], ...] = ()
    """(slot, epoch, new mask) for each two-replica slot led here and not yet marked in sync."""

    @classmethod
    def of(cls, table: SlotTable, me: str) -> Self:
        """Build the summary of ``table`` for the node ``me``."""
        names = table.members
        groups = tuple(
            SlotGroup(
                frozenset(slots),
                None if leader is None else names[leader],
                epoch,
                tuple([names[at] for at in replicas]),
                in_sync,
            )
            for (leader, epoch, replicas, in_sync), slots in table.groups()
        )
        first = groups[0]
        assigned = [group for group in groups if me in group.replicas]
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
            coordinator=first.leader,
            storage_nodes=frozenset().union(*(group.replicas for group in groups)),
            has_single_leader=all(group.leader == first.leader for group in groups)
            and not vacancies,
            copies=min(len(group.replicas) for group in groups),
            is_redundant=all(map(_is_redundant, assigned)) if assigned else None,
            replaceable_leaders=frozenset(
                group.leader for group in groups if group.leader and len(group.replicas) > 1
            ),
            led=led,
            vacancies=vacancies,
            unsynced_pairs=tuple(
                (slot, group.epoch, _BOTH)
                for group in groups
                if group.leader == me and len(group.replicas) == 2 and group.in_sync != _BOTH
                for slot in sorted(group.slots)
            ),
        )

    def current_plans(self, slots: Iterable[int]) -> Iterator[tuple[SlotPlan, list[int]]]:
        """Group ``slots`` by table entry, and yield each entry as a ``SlotPlan`` with its slots."""
        selected = frozenset(slots)
        for group in self.groups:
            if matching := sorted(group.slots & selected):
                yield group.plan(matching[0]), matching

    @property
    def is_fully_replicated(self) -> bool:
        """Whether all slots have as many replicas as they should."""
        return self.copies >= REPLICAS_WANTED_COUNT

    @property
    def is_undersized(self) -> bool:
        """Whether there are fewer than three storage nodes, in which case one leads all slots."""
        return len(self.storage_nodes) < REPLICAS_WANTED_COUNT

    @property
    def is_pair(self) -> bool:
        """Whether this node is one of exactly two storage nodes."""
        return self.me in self.storage_nodes and len(self.storage_nodes) == 2

    @property
    def is_replicated(self) -> bool:
        """Whether this node is one of at least two storage nodes."""
        return self.me in self.storage_nodes and len(self.storage_nodes) > 1


def _is_redundant(group: SlotGroup) -> bool:
    # The second of two replicas may have been added before it caught up.
    return len(group.replicas) > 2 or group.is_pair_in_sync
