"""Derives each slot's target replicas from the storage nodes that Raft has committed.

Every node computes the same result, so a learner knows its slots without being told.

The targets are not stored, so this calculation must never change. Requests follow the committed
slot table, and never the placement.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cache, cached_property, lru_cache
from itertools import starmap
from types import MappingProxyType
from typing import Final, NamedTuple

from sprawl._native import HashRing
from sprawl.common.model import Slots, slots_of
from sprawl.limits import REPLICAS_WANTED_COUNT, RING_WEIGHT, SLOTS_COUNT

# No node is assigned more than 10% above its fair share, unless failure domains require it.
_EPSILON_PERMILLE: Final = 100

NO_OVERRIDES: Final[Mapping[int, str]] = MappingProxyType({})


class PlacedNode(NamedTuple):
    """A storage node and its failure domain. ``process_group`` is set by ``-processes``."""

    node_id: str
    zone: str = ""
    host: str = ""
    process_group: str = ""


def replication_factor(nodes: Iterable[PlacedNode]) -> int:
    """Return the number of copies of each slot. A process group stores at most one."""
    return min(REPLICAS_WANTED_COUNT, len({node.process_group or node.node_id for node in nodes}))


class Placement:
    """The replicas that each slot should have. Use ``placement_of`` to share instances."""

    def __init__(self, nodes: tuple[PlacedNode, ...]) -> None:
        self.node_ids: Final = frozenset(node.node_id for node in nodes)
        self.copies: Final = replication_factor(nodes)
        self.is_sharded: Final = len(nodes) > self.copies
        """Whether nodes store different slots."""
        self.targets: Final[Sequence[tuple[str, ...]]] = _targets(nodes)
        """Each slot's replicas, with the preferred leader first."""
        self._slots: dict[str, frozenset[int]] = {}

    def slots_of(self, node_id: str) -> frozenset[int]:
        """Return the slots that a node should replicate."""
        if node_id not in self._slots:
            found = (slot for slot, target in enumerate(self.targets) if node_id in target)
            self._slots[node_id] = frozenset(found)
        return self._slots[node_id]

    @cached_property
    def by_replica(self) -> Mapping[str, Slots]:
        """The slots that each node should replicate."""
        found: dict[str, list[int]] = {}
        for slot, target in enumerate(self.targets):
            for name in target:
                found.setdefault(name, []).append(slot)
        return {name: slots_of(slots) for name, slots in found.items()}

    def target(self, slot: int, overrides: Mapping[int, str]) -> tuple[str, ...]:
        """Return a slot's replicas, starting with its leader in ``overrides`` if that is one."""
        target, leader = self.targets[slot], overrides.get(slot, "")
        if leader not in target:
            return target
        return (leader, *(name for name in target if name != leader))

    def by_target(
        self, slots: Iterable[int], overrides: Mapping[int, str] = NO_OVERRIDES
    ) -> dict[tuple[str, ...], list[int]]:
        """Group slots by their target replicas."""
        groups: dict[tuple[str, ...], list[int]] = {}
        for slot in slots:
            target = self.target(slot, overrides) if slot in overrides else self.targets[slot]
            groups.setdefault(target, []).append(slot)
        return groups


@lru_cache(maxsize=16)
def placement_of(nodes: tuple[PlacedNode, ...]) -> Placement:
    """Return the placement for a list of storage nodes."""
    return Placement(nodes)


def _targets(nodes: Sequence[PlacedNode]) -> list[tuple[str, ...]]:
    if not nodes:
        return [()] * SLOTS_COUNT
    ring = HashRing([(node.node_id, RING_WEIGHT) for node in nodes])
    copies = replication_factor(nodes)
    hosts = _label_indexes(node.process_group or node.host for node in nodes)
    if len(set(hosts)) < copies and any(node.process_group for node in nodes):
        hosts = _label_indexes(node.process_group or node.node_id for node in nodes)
    # Unlabelled hosts are not one zone, or the first node with a label would get every slot.
    zones = _label_indexes(node.zone or host for node, host in zip(nodes, hosts, strict=True))
    if {len(set(zones)), len(set(hosts))} <= {1, len(nodes)}:
        # All replica sets span equally many failure domains.
        placed = ring.placement(copies, epsilon_permille=_EPSILON_PERMILLE)
    else:
        domains = list(zip(zones, hosts, strict=True))
        placed = ring.placement_across(copies, domains, epsilon_permille=_EPSILON_PERMILLE)
    # This blocks the event loop, and many slots share a replica set.
    names = cache(lambda *indexes: tuple([nodes[at].node_id for at in indexes]))
    return list(starmap(names, placed[:SLOTS_COUNT]))


def _label_indexes(labels: Iterable[str | int]) -> list[int]:
    numbers: dict[str | int, int] = {}
    return [numbers.setdefault(label, len(numbers)) for label in labels]
