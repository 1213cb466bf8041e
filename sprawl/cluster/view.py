"""The cluster as the answers of a node show it: one immutable value, swapped by reference.

In: what was agreed on, and what gossip hears. Out: ``ClusterView``. Invariant: it is there from the
start; until the node has a cluster it shows the node alone, without a leader unless it is one.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple

from sprawl.limits import SLOTS_COUNT

if TYPE_CHECKING:
    from sprawl._native import SlotTable

Liveness = Literal["alive", "suspect", "dead", "left"]


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberView:
    """One member; ``state`` is agreed on, ``liveness`` what gossip believes."""

    node_id: str
    host: str
    port: int
    http_port: int
    boot_count: int = 0
    is_voter: bool = True
    state: Literal["active", "draining"] = "active"
    liveness: Liveness = "alive"


class SlotView(NamedTuple):
    """Who holds a slot, by name, its leader among them; ``in_sync`` are those that live."""

    leader: str | None
    epoch: int
    replicas: tuple[str, ...]
    in_sync: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterView:
    """All members in the order of their ids; ``leader_id`` leads the agreement, None: nobody does.

    ``table`` says who leads which slot; None while that is this node alone, or not known yet.
    """

    members: tuple[MemberView, ...]
    leader_id: str | None
    cluster_id: str = ""
    term: int = 0
    table: "SlotTable | None" = None
    pending_replicas: tuple[str, ...] = ()
    """Nodes that must become replicas before this node first reports ready."""

    @property
    def node_ids(self) -> list[str]:
        """The ids of the members."""
        return [member.node_id for member in self.members]

    @property
    def table_epoch(self) -> int:
        """Number of the slot table."""
        return 1 if self.table is None else self.table.table_epoch

    def slots(self, numbers: Collection[int] = range(SLOTS_COUNT)) -> list[SlotView]:
        """All slots, or those that are asked for, in this order."""
        if self.table is None:
            alone = tuple(self.node_ids) if self.leader_id else ()
            return [SlotView(self.leader_id, self.table_epoch, alone, alone)] * len(numbers)
        names, asked = self.table.members, frozenset(numbers)
        # What was agreed on names a node until another one takes its place.
        gone = {one.node_id for one in self.members if one.liveness in ("dead", "left")}
        held: dict[int, SlotView] = {}
        # Equal slots at once: publishes wait meanwhile, and every client asks for all of them.
        for (leader, epoch, places, in_sync), equal in self.table.groups():
            if some := asked.intersection(equal):
                replicas = tuple(names[at] for at in places)
                synced = (name for bit, name in enumerate(replicas) if in_sync >> bit & 1)
                living = tuple(name for name in synced if name not in gone)
                slot = SlotView(None if leader is None else names[leader], epoch, replicas, living)
                held |= dict.fromkeys(some, slot)
        return [held[number] for number in numbers]

    def slot_counts(self) -> tuple[Counter[str | None], Counter[str]]:
        """How many slots each node leads (None: nobody does), and of how many it is a replica."""
        leads, held = Counter[str | None](), Counter[str]()
        if self.table is None:
            leads[self.leader_id] = SLOTS_COUNT
            held.update(dict.fromkeys(self.node_ids if self.leader_id else (), SLOTS_COUNT))
            return leads, held
        names = self.table.members
        for (leader, _, places, _), equal in self.table.groups():
            leads[None if leader is None else names[leader]] += len(equal)
            for at in places:
                held[names[at]] += len(equal)
        return leads, held

    def count(self, liveness: Liveness) -> int:
        """How many members gossip believes to be so."""
        return sum(member.liveness == liveness for member in self.members)
