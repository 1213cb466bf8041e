"""The immutable view of cluster metadata that the rest of the node reads.

It may be stale, so actions based on it must be fenced by the Raft term or a slot epoch.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from types import MappingProxyType
from typing import Final

from sprawl._native import SlotTable
from sprawl.cluster.control.commands import Member, SigningKey
from sprawl.cluster.placement import PlacedNode
from sprawl.cluster.slot_index import EMPTY_INDEX, SlotIndex
from sprawl.common.model import is_same_directory

_NO_MEMBERS: Final[Mapping[str, Member]] = MappingProxyType({})


def lists_predecessor(members: Mapping[str, Member], joined: Member | None) -> bool:
    """Return True if ``members`` lists an earlier node with the id of one that joined the cluster.

    That node is then replaying history. ``joined`` is None for the node that bootstrapped it.
    """
    if joined is None or (known := members.get(joined.node_id)) is None:
        return False
    return not is_same_directory(known.boot_count, joined.boot_count)


@dataclass(frozen=True)
class ClusterState:
    """The cluster metadata as of ``applied_index``, and this node's Raft status.

    ``table`` is None and ``cluster_id`` is empty until the cluster is bootstrapped. ``leader_id``
    is None while no Raft leader is known, and names this node only once it has applied all entries
    of earlier terms. ``is_writable`` is false while the local disk is full.
    """

    node_id: str
    cluster_id: str = ""
    members: Mapping[str, Member] = field(default_factory=lambda: _NO_MEMBERS)
    table: SlotTable | None = None
    feature_level: int = 1
    keys: tuple[SigningKey, ...] = field(default=(), repr=False)
    term: int = 0
    leader_id: str | None = None
    applied_index: int = 0
    voters: frozenset[str] = frozenset()
    is_writable: bool = True
    placement: tuple[PlacedNode, ...] = ()
    decommissioned: tuple[str, ...] = ()
    force_removed: tuple[str, ...] = ()
    broker_ids: Mapping[str, int] = field(default_factory=dict)
    leader_overrides: Mapping[int, str] = field(default_factory=dict)
    lost_slots: tuple[int, ...] = field(default=(), repr=False)
    lost_at_ns: int = 0
    slot_index: SlotIndex = field(default=EMPTY_INDEX, repr=False, compare=False)
    """The index of ``table``. An index of another table is brought up to date."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "slot_index", self.slot_index.with_table(self.table))

    @property
    def is_leader(self) -> bool:
        """Whether this node believes it is the Raft leader."""
        return self.leader_id == self.node_id

    @cached_property
    def leaders(self) -> frozenset[str | None]:
        """The set of slot leaders' ids. It contains None if any slot is leaderless."""
        return frozenset(self.slot_index.by_leader)

    @cached_property
    def storage_nodes(self) -> frozenset[str]:
        """The storage nodes, which are those that are a replica of at least one slot."""
        return frozenset(self.slot_index.by_replica)

    @property
    def others(self) -> frozenset[str]:
        """The ids of all members except this node."""
        return frozenset(self.members.keys() - {self.node_id})

    def members_below(self, level: int) -> list[str]:
        """Return the sorted ids of the members that last announced a lower feature level."""
        return sorted(name for name, one in self.members.items() if one.feature_level < level)

    @property
    def table_epoch(self) -> int:
        """The version of the slot table, or 0 if there is none yet."""
        return 0 if self.table is None else self.table.table_epoch
