"""An immutable snapshot of the cluster, for API responses.

It combines Raft state with gossip liveness. Until the node has a cluster, the view lists only the
node itself, with no leader unless it runs standalone.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, NamedTuple

from sprawl.cluster.broker_ids import derived_broker_id
from sprawl.cluster.placement import PlacedNode, placement_of
from sprawl.cluster.slot_index import EMPTY_INDEX, SlotEntry, SlotIndex
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL, Feature
from sprawl.common.model import slot_numbers
from sprawl.limits import SLOTS_COUNT

if TYPE_CHECKING:
    from sprawl._native import SlotTable

Liveness = Literal["alive", "suspect", "dead", "left"]


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberView:
    """One cluster member. ``state`` comes from Raft and ``liveness`` from gossip."""

    node_id: str
    host: str
    port: int
    http_port: int
    boot_count: int = 0
    is_voter: bool = True
    state: Literal["active", "draining"] = "active"
    liveness: Liveness = "alive"
    zone: str = ""
    host_label: str = ""
    process_group: str = ""
    is_decommissioned: bool = False
    feature_level: int = SUPPORTED_FEATURE_LEVEL
    """The level that it announces. Its software may support a higher one."""
    unreachable: frozenset[str] = frozenset()
    """The live peers to which it reports, through gossip, that it has no link."""

    def supports(self, feature: Feature) -> bool:
        """Return whether the member has announced a feature."""
        return self.feature_level >= feature


class SlotView(NamedTuple):
    """A slot's leader and replicas by node id.

    ``replicas`` includes the leader, and ``in_sync`` excludes dead nodes.
    """

    leader: str | None
    epoch: int
    replicas: tuple[str, ...]
    in_sync: tuple[str, ...]


class Reassignment(NamedTuple):
    """How far the slot table is from the placement."""

    pending_slots: int
    """Slots whose replicas differ from their target."""
    under_replicated_slots: int
    """Slots with fewer live replicas than they should have."""
    incoming: Counter[str]
    """The number of slots that each node has yet to receive."""
    outgoing: Counter[str]
    """The number of slots that each node has yet to give up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterView:
    """The members sorted by id, the Raft leader (None if there is none) and the slot table.

    ``table`` is None while the node is standalone or has not received a table.
    """

    members: tuple[MemberView, ...]
    leader_id: str | None
    cluster_id: str = ""
    term: int = 0
    table: SlotTable | None = None
    placement: tuple[PlacedNode, ...] = ()
    leader_overrides: Mapping[int, str] = field(default_factory=dict)
    pending_replicas: tuple[str, ...] = ()
    """Nodes that must become replicas before this node first reports ready."""
    first_epoch: int = 1
    """The epoch of every slot while there is no table."""
    assigned_broker_ids: Mapping[str, int] = field(default_factory=dict)
    slot_index: SlotIndex = field(default=EMPTY_INDEX, repr=False, compare=False)
    """The index of ``table``. An index of another table is brought up to date."""
    _slot_views: dict[SlotEntry, SlotView] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    def __post_init__(self) -> None:
        object.__setattr__(self, "slot_index", self.slot_index.with_table(self.table))

    @property
    def node_ids(self) -> list[str]:
        return [member.node_id for member in self.members]

    def broker_id(self, node_id: str) -> int:
        """Return the number by which Kafka clients know a member."""
        assigned = self.assigned_broker_ids.get(node_id)
        return derived_broker_id(node_id) if assigned is None else assigned

    @property
    def broker_ids(self) -> dict[str, int]:
        """The broker id of each member."""
        return {node_id: self.broker_id(node_id) for node_id in self.node_ids}

    @property
    def feature_level(self) -> int:
        """The lowest level that a member announces."""
        return min(member.feature_level for member in self.members)

    def supports(self, feature: Feature) -> bool:
        """Return whether every member supports a feature."""
        return all(member.supports(feature) for member in self.members)

    @property
    def table_epoch(self) -> int:
        """The version of the slot table."""
        return 1 if self.table is None else self.table.table_epoch

    def slots_by_leader(self) -> dict[str | None, list[int]]:
        """Return the slot numbers of each leader. Slots without a leader are under None."""
        by_leader: dict[str | None, list[int]] = {}
        for number, slot in enumerate(self.slots()):
            by_leader.setdefault(slot.leader, []).append(number)
        return by_leader

    def slots(self, numbers: Collection[int] = range(SLOTS_COUNT)) -> list[SlotView]:
        """Return a view of each slot in ``numbers``, in that order."""
        if self.table is None:
            alone = tuple(self.node_ids) if self.leader_id else ()
            return [SlotView(self.leader_id, self.first_epoch, alone, alone)] * len(numbers)
        entries, views = [self.slot_index.entries[number] for number in numbers], self._slot_views
        if missing := set(entries).difference(views):
            # The table lists a dead replica until it is replaced.
            gone = self._gone_node_ids()
            for entry in missing:
                leader, epoch, replicas, in_sync = entry
                synced = (name for bit, name in enumerate(replicas) if in_sync >> bit & 1)
                living = tuple(name for name in synced if name not in gone)
                views[entry] = SlotView(leader, epoch, replicas, living)
        return [views[entry] for entry in entries]

    def _gone_node_ids(self) -> set[str]:
        return {one.node_id for one in self.members if one.liveness in ("dead", "left")}

    def slot_counts(self) -> tuple[Counter[str | None], Counter[str]]:
        """Count the slots that each node leads (key None: leaderless) and that each replicates."""
        leads, held = Counter[str | None](), Counter[str]()
        if self.table is None:
            leads[self.leader_id] = SLOTS_COUNT
            held.update(dict.fromkeys(self.node_ids if self.leader_id else (), SLOTS_COUNT))
            return leads, held
        index = self.slot_index
        leads.update({name: slots.bit_count() for name, slots in index.by_leader.items()})
        held.update({name: slots.bit_count() for name, slots in index.by_replica.items()})
        return leads, held

    def preferred_counts(self) -> Counter[str | None]:
        """Count the slots that prefer each node as their leader. Slot 0 counts for its leader."""
        if self.table is None or not self.placement:
            return self.slot_counts()[0]
        placement, overrides = placement_of(self.placement), self.leader_overrides
        leaders: list[str | None] = [target[0] for target in placement.targets]
        for slot in overrides:
            leaders[slot] = placement.target(slot, overrides)[0]
        leaders[0] = self.table.leader_id(0)
        return Counter(leaders)

    def reassignment(self) -> Reassignment:
        """Compare the slot table with the placement."""
        index, placement = self.slot_index, placement_of(self.placement)
        incoming, outgoing = Counter[str](), Counter[str]()
        if self.table is None:
            return Reassignment(0, 0, incoming, outgoing)
        targets, gone = placement.by_replica or index.by_replica, self._gone_node_ids()
        pending = 0
        at_risk = sum(
            slots for count, slots in index.by_replica_count.items() if count < placement.copies
        )
        for name in sorted({*targets, *index.by_replica}):
            wanted, assigned = targets.get(name, 0), index.by_replica.get(name, 0)
            pending |= wanted ^ assigned
            incoming[name] = (wanted & ~assigned).bit_count()
            outgoing[name] = (assigned & ~wanted).bit_count()
            if name in gone:
                at_risk |= assigned
        under_replicated = sum(
            len(slots)
            for entry, slots in index.group_by_entry(slot_numbers(at_risk)).items()
            if len(set(entry.replicas) - gone) < (placement.copies or len(entry.replicas))
        )
        return Reassignment(pending.bit_count(), under_replicated, +incoming, +outgoing)

    def count(self, liveness: Liveness) -> int:
        """Return the number of members in the given gossip state."""
        return sum(member.liveness == liveness for member in self.members)
