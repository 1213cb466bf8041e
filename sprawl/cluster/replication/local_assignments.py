"""Summarizes a slot table from the point of view of one node.

Each summary is derived from the previous one. It visits the leaderless slots, and the slots of this
node only if they have changed.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple, Self

from sprawl.cluster.control.commands import SlotPlan
from sprawl.cluster.placement import NO_OVERRIDES, PlacedNode, Placement, placement_of
from sprawl.cluster.replication.failover import Vacancy
from sprawl.cluster.slot_index import BOTH_IN_SYNC, EMPTY_INDEX, SlotIndex
from sprawl.common.model import Slots, slot_numbers
from sprawl.limits import REPLICAS_WANTED_COUNT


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


class LedSlots(NamedTuple):
    """Slots led by this node that have the same table entry and the same target replicas."""

    group: SlotGroup
    target: tuple[str, ...]
    slots: list[int]


@dataclass(frozen=True)
class Assignments:
    """Slot leaders and replicas, indexed for the node ``me``."""

    me: str
    index: SlotIndex = EMPTY_INDEX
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
    _leader_overrides: Mapping[int, str] = field(default_factory=dict)

    def with_table(
        self,
        index: SlotIndex,
        placed: tuple[PlacedNode, ...] = (),
        leader_overrides: Mapping[int, str] = NO_OVERRIDES,
    ) -> Self:
        """Return the summary of another slot table and its ``placed`` storage nodes."""
        assert index.table is not None, "assignments are derived from a slot table"
        me, before = self.me, self.index
        placement = placement_of(placed or tuple(map(PlacedNode, sorted(index.by_replica))))
        assigned, unreplicated = index.by_replica.get(me, 0), index.by_replica_count.get(1, 0)
        stored, learning = self.stored, self.learning
        if placement is not self.placement or assigned != before.by_replica.get(me, 0):
            wanted, replicated = placement.slots_of(me), frozenset(slot_numbers(assigned))
            stored, learning = wanted | replicated, wanted - replicated
        vacancies: dict[int, Vacancy] = {}
        for group in _group_slots(index, index.by_leader.get(None, 0)):
            vacancy = Vacancy(group.epoch, group.replicas, tuple(group.plan(0).in_sync))
            vacancies |= dict.fromkeys(group.slots, vacancy)
        is_redundant = placement.copies > 1 and not assigned & ~index.redundant
        return replace(
            self._with_led_slots(index, placement, leader_overrides),
            index=index,
            members=frozenset(index.table.members),
            coordinator=index.entries[0].leader,
            storage_nodes=frozenset(index.by_replica),
            placement=placement,
            is_placed=bool(placed),
            stored=stored,
            learning=learning,
            has_single_leader=len(index.by_leader) == 1 and not vacancies,
            copies=min(index.by_replica_count),
            is_redundant=is_redundant if assigned else None,
            replaceable_leaders=frozenset(
                name for name, slots in index.by_leader.items() if name and slots & ~unreplicated
            ),
            vacancies=vacancies,
        )

    def _with_led_slots(
        self, index: SlotIndex, placement: Placement, overrides: Mapping[int, str]
    ) -> Self:
        """Update only the fields that describe the slots that this node leads."""
        slots = index.by_leader.get(self.me, 0)
        if (
            placement is self.placement
            and overrides == self._leader_overrides
            and slots == self.index.by_leader.get(self.me, 0)
            and self.led.keys().isdisjoint(index.changed_since(self.index))
        ):
            return self
        groups = _group_slots(index, slots)
        led_by_target = tuple(
            LedSlots(group, *item)
            for group in groups
            for item in placement.by_target(group.slots, overrides).items()
        )
        return replace(
            self,
            led={slot: group.epoch for group in groups for slot in group.slots},
            led_by_target=led_by_target,
            promotable=_promotable_slots_by_learner(led_by_target, self.me),
            unsynced_pairs=tuple(
                (slot, group.epoch, BOTH_IN_SYNC)
                for group in groups
                if len(group.replicas) == 2 and group.in_sync != BOTH_IN_SYNC
                for slot in sorted(group.slots)
            ),
            _led_groups={slot: group for group in groups for slot in group.slots},
            _leader_overrides=overrides,
        )

    @cached_property
    def groups(self) -> list[SlotGroup]:
        """All slots by table entry. This takes milliseconds in a large cluster."""
        return _group_slots(self.index, sum(self.index.by_leader.values()))

    def groups_led_by(self, node_id: str) -> list[SlotGroup]:
        """Return the slots that a node leads, by table entry."""
        return _group_slots(self.index, self.index.by_leader.get(node_id, 0))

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


def _group_slots(index: SlotIndex, slots: Slots) -> list[SlotGroup]:
    groups = index.group_by_entry(slot_numbers(slots))
    return [SlotGroup(frozenset(equal), *entry) for entry, equal in groups.items()]


def _promotable_slots_by_learner(led: Iterable[LedSlots], me: str) -> dict[str, list[int]]:
    """Return the slots that each learner can join next."""
    found: dict[str, list[int]] = {}
    for group, target, slots in led:
        has_room = len({*target, me}.intersection(group.replicas)) < REPLICAS_WANTED_COUNT
        for name in target if has_room else ():
            if name not in group.replicas:
                found.setdefault(name, []).extend(slots)
    return dict(sorted(found.items()))
