"""The choice of leaders for a new topic."""

from collections import Counter

import pytest

from sprawl._native import slot_of
from sprawl.cluster.leader_spread import plan_spread
from sprawl.cluster.placement import PlacedNode, placement_of


@pytest.mark.parametrize(("size", "partitions"), [(3, 2), (3, 3), (3, 10), (3, 100), (5, 3)])
def test_leader_counts_differ_by_at_most_one(size, partitions):
    placement = placement_of(tuple(PlacedNode(f"n{at}") for at in range(size)))
    for topic in range(40):
        slots = [slot_of(f"t{topic}", number) for number in range(partitions)]
        chosen = plan_spread(slots, {*slots} - {slots[0]}, placement.targets)
        targets = {slot: placement.target(slot, chosen) for slot in slots}
        counts = Counter(dict.fromkeys(placement.node_ids, 0))
        counts.update(targets[slot][0] for slot in slots)
        assert max(counts.values()) - min(counts.values()) <= 1
        assert plan_spread(slots, {*slots}, targets) == {}


def test_only_movable_slots_move_and_only_to_their_replicas():
    targets = {1: "abc", 2: "abc", 3: "a", 4: "ac"}
    assert plan_spread([1, 2, 3, 4], [3, 4], targets) == {4: "c"}
