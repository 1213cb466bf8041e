"""Three real logs share their slots: whoever leads has what was answered."""

import pytest

from sprawl import limits
from sprawl.limits import SLOTS_COUNT
from tests.unit.cluster.replication import nodes
from tests.unit.cluster.replication.nodes import Node, World


@pytest.mark.parametrize("seed", range(24))
def test_what_was_answered_outlives_whoever_led(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    if seed % 3 == 2:
        monkeypatch.setattr(nodes, "NAMES", ("a", "b", "c", "d"))
        monkeypatch.setattr(nodes, "SEATED_COUNT", 4)
        monkeypatch.setattr(limits, "REPLICA_STEP_SLOTS", SLOTS_COUNT)
    world = World(seed)
    for _ in range(600):
        world.step()
    home = world.heal()
    world.check_kept(home)
    world.kill(home)
    for _ in range(400):
        world.step()
    heir = world.heal()
    assert heir != home
    world.check_kept(heir)
    before = len(world.answered)
    (leader,) = (name for name in world.living() if world.nodes[name].leads("one"))
    world.nodes[leader].publish("one", "after")
    world.heal()
    assert len(world.answered) == before + 1
    world.check_kept(heir)


def test_who_copies_a_log_confirms_nothing_until_it_has_that() -> None:
    world = World(1)
    home = world.heal()
    one, other = (name for name in world.nodes if name != home)
    world.cut(home, other)
    assert world.nodes[one].engine.is_in_sync
    world.begin_copy(one)
    # What it has gets older, so that nobody reads it.
    assert not world.nodes[one].engine.is_in_sync
    world.nodes[home].publish("two", "late")
    for _ in range(20):
        world.turn()
    assert world.nodes[home].waiting
    # Its copy cannot have what nobody else confirms: it goes on with its own log, and does so.
    world.end_copy(one)
    assert world.copied_count == 0
    for _ in range(20):
        world.turn()
    assert not world.nodes[home].waiting
    assert world.nodes[one].engine.is_in_sync
    world.begin_copy(one)
    world.end_copy(one)
    assert world.copied_count == 1
    world.kill(home)
    world.check_kept(world.heal())


def test_a_replica_knows_whether_others_have_what_it_has() -> None:
    world = World(1)
    one = world.nodes["a"].replicator
    # The table names it alone until the first of the others has everything.
    assert one.is_redundant is False
    assert world.nodes["b"].replicator.is_redundant is None
    world.heal()
    for _ in range(40):
        world.turn()
    assert [node.replicator.is_redundant for node in world.nodes.values()] == [True] * 3


def test_who_never_stepped_back_goes_on_feeding_its_followers() -> None:
    world = World(1)
    home = world.heal()
    for _ in range(40):
        # They have said where to begin.
        world.turn()
    # A copy failed that it had begun as a follower, and by now it leads.
    world.nodes[home].replicator.resume()
    world.nodes[home].publish("two", "late")
    for _ in range(20):
        world.turn()
    assert not world.nodes[home].waiting


def test_who_starts_again_has_no_subscriptions_of_what_it_led_before() -> None:
    world = World(1)
    home = world.heal()
    back = world.nodes[home] = Node(home, world, world.nodes[home].disk)
    world.learn(home)
    back.replicator.flush()
    assert not back.served
