"""Chooses preferred leaders that put a subscription's owner on the leader of its partitions.

A subscription of one partition can always be colocated with three storage nodes, in about 95% of
the cases with six, and in about 60% with twelve.
"""

from collections.abc import Mapping, Sequence

from sprawl.cluster.placement import Placement
from sprawl.common.model import COORDINATOR_SLOT


def plan_colocation(
    owner_slot: int,
    partition_slots: Sequence[int],
    leader: str,
    placement: Placement,
    overrides: Mapping[int, str],
) -> dict[int, str]:
    """Return the new overrides that give ``owner_slot`` and ``partition_slots`` one leader.

    ``leader`` leads all of ``partition_slots``. The owner's slot follows them if ``leader`` is one of
    its replicas. Otherwise a single partition slot moves to a common replica, unless it has an
    override. It gets one either way, so that two subscriptions cannot take turns moving it.
    """
    if owner_slot == COORDINATOR_SLOT:
        return {}
    replicas, slot = placement.target(owner_slot, overrides), partition_slots[0]
    is_movable = (
        placement.is_sharded
        and len(partition_slots) == 1
        and slot != COORDINATOR_SLOT
        and slot not in overrides
        # After a failover or load balancing, the slot is about to return or must stay.
        and placement.targets[slot][0] == leader
    )
    if is_movable and leader not in replicas:
        leader = next((name for name in replicas if name in placement.targets[slot]), leader)
    if leader not in replicas:
        return {}
    wanted = dict.fromkeys((owner_slot, slot) if is_movable else (owner_slot,), leader)
    return {slot: name for slot, name in wanted.items() if overrides.get(slot) != name}
