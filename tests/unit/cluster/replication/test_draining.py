"""A draining node leads only while no other node can."""

import pytest

from sprawl._native import slot_of
from sprawl.limits import REPLICA_STEP_TICKS, SLOTS_COUNT
from tests.support.fakes.replication_nodes import TOPICS, World


def _leaders(world: World) -> set[str]:
    return {name for name in world.living() for topic in TOPICS if world.nodes[name].leads(topic)}


def _pump(world: World, slow: tuple[str, ...] = ()) -> None:
    for _ in range(3 * REPLICA_STEP_TICKS):
        world.turn(slow=slow)


@pytest.mark.long
def test_draining_election_winner_transfers_leadership_after_catch_up() -> None:
    world = World(1)
    coordinator = world.heal()
    _pump(world)
    drained, other = (name for name in world.nodes if name != coordinator)
    world.draining.add(drained)
    # Only the draining follower has this message when the leader is killed.
    world.nodes[coordinator].publish("one", "X")
    for _ in range(3):
        world.turn(slow=(coordinator + other,))
    assert ("one", "X") in world.acked
    world.kill(coordinator)
    for _ in range(5):
        world.turn()
    assert world.nodes[drained].leads("one")
    _pump(world)
    assert _leaders(world) == {other}
    assert world.serving() == [other]
    world.check_kept(other)


@pytest.mark.long
def test_leader_without_bucket_access_transfers_all_slots() -> None:
    world = World(1)
    coordinator = world.heal()
    _pump(world)
    able = max(name for name in world.nodes if name != coordinator)
    world.nodes[coordinator].replicator.prefer_leaders(frozenset({able}))
    for _ in range(2):
        _pump(world)
        assert _leaders(world) == {able}
    world.check_kept(able)


@pytest.mark.long
def test_leadership_does_not_bounce_between_two_draining_nodes() -> None:
    world = World(1)
    coordinator = world.heal()
    _pump(world)
    drained = [name for name in world.nodes if name != coordinator]
    world.draining.update(drained)
    world.kill(coordinator)
    _pump(world)
    (leader,) = _leaders(world)
    assert leader in drained
    table = world.nodes[leader].table
    assert table is not None
    epoch = table.table_epoch
    _pump(world)
    assert world.nodes[leader].table is not None
    assert world.nodes[leader].table.table_epoch == epoch


@pytest.mark.long
@pytest.mark.parametrize("is_taken", [True, False])
def test_subscriptions_are_paused_during_a_leadership_transfer(is_taken: bool) -> None:
    world = World(1)
    coordinator = world.heal()
    _pump(world)
    successor = min(world.nodes.keys() - {coordinator})
    slot, every = slot_of("one", 0), frozenset(range(SLOTS_COUNT))
    world.nodes[coordinator].publish("one", "X")
    world.nodes[coordinator].replicator.leadership.move([slot], successor)
    assert world.nodes[coordinator].served == every - {slot}
    _pump(world, () if is_taken else (coordinator + successor,))
    served = [world.nodes[name].served for name in (coordinator, successor)]
    assert served == ([every - {slot}, {slot}] if is_taken else [every, set()])
