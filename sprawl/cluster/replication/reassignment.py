"""Rules for choosing and changing a slot's replica set.

Only the slot's leader changes the set, adding one node at a time up to three. Every committed entry
is on a majority both before and after a change (Ongaro 2014, chapter 4).
"""

from collections.abc import Collection, Iterable, Sequence
from functools import cache, lru_cache
from itertools import starmap
from typing import Final

from sprawl._native import HashRing
from sprawl.cluster.control.commands import SlotPlan
from sprawl.limits import REPLICAS_WANTED_COUNT, RING_WEIGHT, SLOTS_COUNT

# No node is assigned more than 10% above its fair share of slots.
_EPSILON_PERMILLE: Final = 100


@lru_cache(maxsize=2)
def target_replicas(node_ids: tuple[str, ...], leader: str) -> list[tuple[str, ...]]:
    """Return, for each slot, the sorted replica set that it should have under ``leader``.

    This is the ring placement. If that excludes the leader, the leader replaces the last node, so
    reassignment never needs a leadership transfer.
    """
    if len(node_ids) <= REPLICAS_WANTED_COUNT:
        return [tuple(sorted(node_ids))] * SLOTS_COUNT
    placement = ring_replicas(node_ids)
    wanted = {
        nodes: tuple(sorted(nodes if leader in nodes else (*nodes[:-1], leader)))
        for nodes in set(placement)
    }
    return [wanted[nodes] for nodes in placement]


@lru_cache(maxsize=2)
def ring_replicas(node_ids: tuple[str, ...]) -> list[tuple[str, ...]]:
    """Return, for each slot, the three nodes that the hash ring picks, or all if fewer exist."""
    if len(node_ids) <= REPLICAS_WANTED_COUNT:
        return [node_ids] * SLOTS_COUNT
    ring = HashRing([(name, RING_WEIGHT) for name in node_ids])
    placed = ring.placement(REPLICAS_WANTED_COUNT, epsilon_permille=_EPSILON_PERMILLE)
    # This blocks the event loop, and many slots share a replica set.
    nodes = cache(lambda *indexes: tuple([node_ids[at] for at in indexes]))
    return list(starmap(nodes, placed))


def quorum_members(replicas: Sequence[str], incoming: str) -> frozenset[str]:
    """Return the nodes whose acks count toward a commit while ``incoming`` is being added.

    Any majority of the result includes a majority of both the old and the new replica set. Two
    replicas both have every committed entry, so a third need not count in advance.
    """
    is_odd = len(replicas) % 2 == 1
    return frozenset((*replicas, incoming) if incoming and is_odd else replicas)


def plan_with_replica(current: SlotPlan, incoming: str, wanted: Collection[str]) -> SlotPlan:
    """Return a slot's assignment with node ``incoming`` added as an in-sync replica.

    If the slot already has three other replicas, the last one not in ``wanted`` is dropped.
    """
    kept = [name for name in current.replicas if name != incoming]
    if len(kept) == REPLICAS_WANTED_COUNT:
        kept.remove(next(name for name in reversed(kept) if name not in wanted))
    known = {*current.in_sync, current.leader, incoming}
    replicas = (*kept, incoming)
    in_sync = [name for name in replicas if name in known]
    return SlotPlan(current.slot, current.epoch, current.leader, replicas, in_sync)


def copy_plan(plan: SlotPlan, slots: Iterable[int]) -> dict[int, SlotPlan]:
    """Map each of ``slots`` to a plan with the same epoch, leader and replicas as ``plan``."""
    fields = plan.epoch, plan.leader, plan.replicas, plan.in_sync
    return {slot: SlotPlan(slot, *fields) for slot in slots}
