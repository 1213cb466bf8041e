"""An immutable snapshot of the cluster, for API responses.

It combines Raft state with gossip liveness. Until the node has a cluster, the view lists only the
node itself, with no leader unless it runs standalone.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, NamedTuple

from sprawl.cluster.broker_ids import derived_broker_id
from sprawl.cluster.control.commands import FEATURE_ENVELOPE_FLAGS, SUPPORTED_FEATURE_LEVEL
from sprawl.cluster.placement import PlacedNode, placement_of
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
    is_decommissioned: bool = False
    feature_level: int = SUPPORTED_FEATURE_LEVEL
    """The highest feature level that its version supports."""
    unreachable: frozenset[str] = frozenset()
    """The live peers to which it reports, through gossip, that it has no link."""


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
    table: "SlotTable | None" = None
    placement: tuple[PlacedNode, ...] = ()
    leader_overrides: Mapping[int, str] = field(default_factory=dict)
    pending_replicas: tuple[str, ...] = ()
    """Nodes that must become replicas before this node first reports ready."""
    first_epoch: int = 1
    """The epoch of every slot while there is no table."""
    assigned_broker_ids: Mapping[str, int] = field(default_factory=dict)
    _slot_views: dict[int, SlotView] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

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
    def is_upgrading(self) -> bool:
        """Whether a member still runs version 0.2.0."""
        return bool(self.members_below(FEATURE_ENVELOPE_FLAGS))

    def members_below(self, feature_level: int) -> list[str]:
        """Return the ids of the members that do not support a feature level."""
        return [member.node_id for member in self.members if member.feature_level < feature_level]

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
        if not self._slot_views:
            self._slot_views.update(self._build_slot_views(self.table))
        return [self._slot_views[number] for number in numbers]

    def _build_slot_views(self, table: "SlotTable") -> dict[int, SlotView]:
        names = table.members
        # The table lists a dead replica until it is replaced.
        gone = {one.node_id for one in self.members if one.liveness in ("dead", "left")}
        held: dict[int, SlotView] = {}
        # Handle identical slots together: this blocks the event loop, and every client requests all
        # slots.
        for (leader, epoch, indexes, in_sync), equal in table.groups():
            replicas = tuple(names[at] for at in indexes)
            synced = (name for bit, name in enumerate(replicas) if in_sync >> bit & 1)
            living = tuple(name for name in synced if name not in gone)
            slot = SlotView(None if leader is None else names[leader], epoch, replicas, living)
            held |= dict.fromkeys(equal, slot)
        return held

    def slot_counts(self) -> tuple[Counter[str | None], Counter[str]]:
        """Count the slots that each node leads (key None: leaderless) and that each replicates."""
        leads, held = Counter[str | None](), Counter[str]()
        if self.table is None:
            leads[self.leader_id] = SLOTS_COUNT
            held.update(dict.fromkeys(self.node_ids if self.leader_id else (), SLOTS_COUNT))
            return leads, held
        names = self.table.members
        for (leader, _, indexes, _), equal in self.table.groups():
            leads[None if leader is None else names[leader]] += len(equal)
            for at in indexes:
                held[names[at]] += len(equal)
        return leads, held

    def preferred_counts(self) -> Counter[str | None]:
        """Count the slots that prefer each node as their leader. Slot 0 counts for its leader."""
        if self.table is None or not self.placement:
            return self.slot_counts()[0]
        counts = Counter([self.table.leader_id(0)])
        groups = placement_of(self.placement).by_target(
            range(1, SLOTS_COUNT), self.leader_overrides
        )
        for target, slots in groups.items():
            counts[target[0]] += len(slots)
        return counts

    def reassignment(self) -> Reassignment:
        """Compare the slot table with the placement."""
        pending = under_replicated = 0
        incoming, outgoing = Counter[str](), Counter[str]()
        if self.table is None:
            return Reassignment(pending, under_replicated, incoming, outgoing)
        names, placement = self.table.members, placement_of(self.placement)
        gone = {one.node_id for one in self.members if one.liveness in ("dead", "left")}
        for (_, _, indexes, _), equal in self.table.groups():
            replicas = {names[at] for at in indexes}
            for target, slots in placement.by_target(equal).items():
                wanted = set(target or replicas)
                if len(replicas - gone) < len(wanted):
                    under_replicated += len(slots)
                if wanted != replicas:
                    pending += len(slots)
                    incoming.update(dict.fromkeys(wanted - replicas, len(slots)))
                    outgoing.update(dict.fromkeys(replicas - wanted, len(slots)))
        return Reassignment(pending, under_replicated, incoming, outgoing)

    def count(self, liveness: Liveness) -> int:
        """Return the number of members in the given gossip state."""
        return sum(member.liveness == liveness for member in self.members)
