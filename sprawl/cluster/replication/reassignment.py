"""Rules for changing a slot's replica set.

Only the slot's leader changes the set, adding one node at a time up to three. Every committed entry
is on a majority both before and after a change (Ongaro 2014, chapter 4).
"""

from collections.abc import Collection, Iterable, Sequence

from sprawl.cluster.control.commands import SlotPlan
from sprawl.limits import REPLICAS_WANTED_COUNT


def quorum_members(replicas: Sequence[str], incoming: str) -> frozenset[str]:
    """Return the nodes whose acks count toward a commit while ``incoming`` is being added.

    Any majority of the result includes a majority of both the old and the new replica set. Two
    replicas both have every committed entry, so a third need not count in advance.
    """
    is_odd = len(replicas) % 2 == 1
    return frozenset((*replicas, incoming) if incoming and is_odd else replicas)


def plan_with_replica(
    current: SlotPlan, incoming: str, wanted: Collection[str], dead: Collection[str] = ()
) -> SlotPlan:
    """Return a slot's assignment with node ``incoming`` added as an in-sync replica.

    If the slot already has three other replicas, one that is not ``wanted`` is dropped: a
    ``dead`` one if possible, and otherwise the last.
    """
    kept = [name for name in current.replicas if name != incoming]
    if len(kept) == REPLICAS_WANTED_COUNT:
        surplus = (name for name in reversed(kept) if name not in wanted)
        kept.remove(max(surplus, key=dead.__contains__))
    known = {*current.in_sync, current.leader, incoming}
    replicas = (*kept, incoming)
    # Only a pair relies on these bits, and nothing would set a third replica's bit later.
    is_full = len(replicas) == REPLICAS_WANTED_COUNT
    in_sync = [name for name in replicas if is_full or name in known]
    return SlotPlan(current.slot, current.epoch, current.leader, replicas, in_sync)


def copy_plan(plan: SlotPlan, slots: Iterable[int]) -> dict[int, SlotPlan]:
    """Map each of ``slots`` to a plan with the same epoch, leader and replicas as ``plan``."""
    fields = plan.epoch, plan.leader, plan.replicas, plan.in_sync
    return {slot: SlotPlan(slot, *fields) for slot in slots}
