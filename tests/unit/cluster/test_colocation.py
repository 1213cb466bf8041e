"""Choosing one leader for a subscription's slot and the slots of its partitions."""

from itertools import product

from sprawl.cluster.colocation import plan_colocation
from sprawl.cluster.placement import PlacedNode, placement_of

THREE, SIX = (placement_of(tuple(map(PlacedNode, "abcdef"[:count]))) for count in (3, 6))


def _slots_apart():
    """Return two slots of ``SIX`` with a common replica, which does not lead the second."""
    return next(
        (owner, slot)
        for owner, slot in product(range(1, 50), repeat=2)
        if SIX.targets[slot][0] not in SIX.targets[owner]
        and {*SIX.targets[owner]} & {*SIX.targets[slot]}
    )


def test_the_owner_follows_any_leader_on_three_nodes_once():
    for leader in "abc":
        assert plan_colocation(1, [2, 3], leader, THREE, {}) == {1: leader}
        assert plan_colocation(1, [2], leader, THREE, {1: leader}) == {}


def test_the_coordinators_slot_never_moves():
    assert plan_colocation(0, [2], "a", THREE, {}) == {}
    for owner in range(1, 50):
        assert 0 not in plan_colocation(owner, [0], SIX.targets[0][0], SIX, {})


def test_a_partition_moves_to_a_common_replica():
    owner, slot = _slots_apart()
    plan = plan_colocation(owner, [slot], SIX.targets[slot][0], SIX, {})
    assert plan[owner] == plan[slot]
    assert plan[slot] in SIX.targets[owner] and plan[slot] in SIX.targets[slot]


def test_several_partitions_or_one_away_from_its_preferred_leader_stay():
    owner, slot = _slots_apart()
    assert plan_colocation(owner, [slot, 4000], SIX.targets[slot][0], SIX, {}) == {}
    for leader in SIX.targets[slot][1:]:
        assert slot not in plan_colocation(owner, [slot], leader, SIX, {})


def test_later_subscriptions_do_not_move_a_partition_away_from_an_earlier_one():
    slot, overrides, colocated = 100, {}, set()
    for owner in [*range(1, 50)] * 2:
        plan = plan_colocation(owner, [slot], SIX.target(slot, overrides)[0], SIX, overrides)
        assert not plan.keys() & overrides.keys()
        overrides |= plan
        colocated |= plan.keys()
    assert len(colocated) > 10 and len(set(overrides.values())) == 1
