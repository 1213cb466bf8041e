"""Summarizes a slot table from the point of view of one node.

Slots with identical entries are processed as a group, to keep the cost on the event loop low.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self

from sprawl._native import SlotTable
from sprawl.cluster.control.commands import SlotPlan
from sprawl.cluster.placement import NO_OVERRIDES, PlacedNode, Placement, placement_of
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


class LedSlots(NamedTuple):
    """Slots led by this node that have the same table entry and the same target replicas."""

    group: SlotGroup
    target: tuple[str, ...]
    slots: list[int]


@dataclass(frozen=True, slots=True)
class Assignments:
    """Slot leaders and replicas, indexed for the node ``me``."""

    me: str
    groups: tuple[SlotGroup, ...] = ()
    members: frozenset[str] = frozenset()
    coordinator: str | None = None
    """The leader of slot 0."""
    storage_nodes: frozenset[str] = frozenset()
    """Nodes that are a replica of at least one slot."""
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
    placement: Placement = field(default_factory=lambda: placement_of(()))
    is_placed: bool = False
    """Whether Raft has a placement. Until then, ``placement`` spans the current replicas, and
    nothing may be moved or deleted because of it."""
    stored: frozenset[int] = frozenset()
    """The slots of which this node is a replica or a learner."""
    learning: frozenset[int] = frozenset()
    """The slots that this node should replicate but is not assigned yet."""
    led_by_target: tuple[LedSlots, ...] = ()
    promotable: Mapping[str, list[int]] = field(default_factory=dict)
    """For each learner, the led slots that it can join without replacing this node."""
    _led_groups: Mapping[int, SlotGroup] = field(default_factory=dict)

    @classmethod
    def of(
        cls,
        table: SlotTable,
        me: str,
        placed: tuple[PlacedNode, ...] = (),
        leader_overrides: Mapping[int, str] = NO_OVERRIDES,
    ) -> Self:
        """Build the summary of ``table`` and the ``placed`` storage nodes, for the node ``me``."""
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
                vacancy = Vacancy(group.epoch, group.replicas, tuple(group.plan(0).in_sync))
                vacancies |= dict.fromkeys(group.slots, vacancy)
            elif group.leader == me:
                led |= dict.fromkeys(group.slots, group.epoch)
        storage_nodes = frozenset[str]().union(*(group.replicas for group in groups))
        placement = placement_of(placed or tuple(map(PlacedNode, sorted(storage_nodes))))
        replicated = frozenset[int]().union(*(group.slots for group in assigned))
        led_by_target = tuple(
            LedSlots(group, *item)
            for group in assigned
            if group.leader == me
            for item in placement.by_target(group.slots, leader_overrides).items()
        )
        return cls(
            me,
            groups,
            frozenset(names),
            coordinator=first.leader,
            storage_nodes=storage_nodes,
            placement=placement,
            is_placed=bool(placed),
            stored=replicated | placement.slots_of(me),
            learning=placement.slots_of(me) - replicated,
            led_by_target=led_by_target,
            promotable=_promotable_slots_by_learner(led_by_target, me),
            _led_groups={slot: group for group, _, slots in led_by_target for slot in slots},
            has_single_leader=all(group.leader == first.leader for group in groups)
            and not vacancies,
            copies=min(len(group.replicas) for group in groups),
            is_redundant=all(map(_is_redundant, assigned)) and placement.copies > 1
            if assigned
            else None,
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
        """Group led ``slots`` by table entry, and yield each entry as a plan with its slots."""
        by_group: dict[SlotGroup, list[int]] = {}
        for slot in sorted(slots):
            by_group.setdefault(self._led_groups[slot], []).append(slot)
        return ((group.plan(same[0]), same) for group, same in by_group.items())

    @property
    def is_fully_replicated(self) -> bool:
        """Whether all slots have as many replicas as they should."""
        return self.copies >= REPLICAS_WANTED_COUNT

    @property
    def is_undersized(self) -> bool:
        """Whether there are fewer than three storage nodes, in which case one leads all slots."""
        return len(self.storage_nodes) < REPLICAS_WANTED_COUNT and not self.placement.is_sharded

    @property
    def is_pair(self) -> bool:
        """Whether this node is one of exactly two storage nodes."""
        return self.me in self.storage_nodes and len(self.storage_nodes) == 2 and self.is_undersized

    @property
    def is_replicated(self) -> bool:
        """Whether this node is one of at least two storage nodes, counting learners."""
        nodes = self.storage_nodes | self.placement.node_ids
        return self.me in nodes and len(nodes) > 1


def _promotable_slots_by_learner(led: Iterable[LedSlots], me: str) -> dict[str, list[int]]:
    """Return the slots that each learner can join next."""
    found: dict[str, list[int]] = {}
    for group, target, slots in led:
        has_room = len({*target, me}.intersection(group.replicas)) < REPLICAS_WANTED_COUNT
        for name in target if has_room else ():
            if name not in group.replicas:
                found.setdefault(name, []).extend(slots)
    return dict(sorted(found.items()))


def _is_redundant(group: SlotGroup) -> bool:
    # The second of two replicas may have been added before it caught up.
    return len(group.replicas) > 2 or group.is_pair_in_sync
