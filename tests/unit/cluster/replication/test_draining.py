"""A node that drains leads only while nobody else can."""

import pytest

from sprawl._native import slot_of
from sprawl.limits import REPLICA_STEP_TICKS, SLOTS_COUNT
from tests.unit.cluster.replication.nodes import TOPICS, World


def _leaders(world: World) -> set[str]:
    return {name for name in world.living() for topic in TOPICS if world.nodes[name].leads(topic)}


def _pump(world: World, slow: tuple[str, ...] = ()) -> None:
    for _ in range(3 * REPLICA_STEP_TICKS):
        world.turn(slow=slow)


def test_who_leads_by_what_it_has_gives_it_away_once_another_one_has_it_too() -> None:
    world = World(1, copies=0)
    home = world.heal()
    _pump(world)
    drained, other = (name for name in world.nodes if name != home)
    world.draining.add(drained)
    # Only the drained one has this answer when the leader is killed.
    world.nodes[home].publish("one", "X")
    for _ in range(3):
        world.turn(slow=(home + other,))
    assert ("one", "X") in world.answered
    world.kill(home)
    for _ in range(5):
        world.turn()
    assert world.nodes[drained].leads("one")
    _pump(world)
    assert _leaders(world) == {other}
    assert world.serving() == [other]
    world.check_kept(other)


def test_who_cannot_use_the_object_store_gives_its_slots_to_one_that_can_and_keeps_none() -> None:
    world = World(1, copies=0)
    home = world.heal()
    _pump(world)
    able = max(name for name in world.nodes if name != home)
    world.nodes[home].replicator.prefer_leaders(frozenset({able}))
    for _ in range(2):
        _pump(world)
        assert _leaders(world) == {able}
    world.check_kept(able)


def test_two_that_drain_do_not_hand_slots_to_and_fro() -> None:
    world = World(1, copies=0)
    home = world.heal()
    _pump(world)
    drained = [name for name in world.nodes if name != home]
    world.draining.update(drained)
    world.kill(home)
    _pump(world)
    (leader,) = _leaders(world)
    assert leader in drained
    table = world.nodes[leader].table
    assert table is not None
    epoch = table.table_epoch
    _pump(world)
    assert world.nodes[leader].table is not None
    assert world.nodes[leader].table.table_epoch == epoch


@pytest.mark.parametrize("is_taken", [True, False])
def test_subscriptions_of_a_slot_write_nothing_more_once_it_is_given_away(is_taken: bool) -> None:
    world = World(1, copies=0)
    home = world.heal()
    _pump(world)
    heir = min(world.nodes.keys() - {home})
    slot, every = slot_of("one", 0), frozenset(range(SLOTS_COUNT))
    world.nodes[home].publish("one", "X")
    world.nodes[home].replicator.leadership.move([slot], heir)
    assert world.nodes[home].served == every - {slot}
    _pump(world, () if is_taken else (home + heir,))
    served = [world.nodes[name].served for name in (home, heir)]
    assert served == ([every - {slot}, {slot}] if is_taken else [every, set()])
