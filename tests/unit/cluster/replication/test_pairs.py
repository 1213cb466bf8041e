"""Two nodes hold everything, and one of them goes on alone when the other stops."""

from itertools import count

import pytest

from sprawl._native import slot_of
from sprawl.limits import REPLICA_STEP_TICKS
from tests.unit.cluster.replication import nodes
from tests.unit.cluster.replication.nodes import World


def _pair(seed: int, monkeypatch: pytest.MonkeyPatch) -> World:
    """Nodes a and b hold everything, and a leads."""
    monkeypatch.setattr(nodes, "NAMES", ("a", "b"))
    monkeypatch.setattr(nodes, "SEATED_COUNT", 2)
    world = World(seed, copies=0)
    _until(world, {"a", "b"})
    return world


def _until(world: World, holders: set[str]) -> None:
    for _ in range(60):
        if world.holders() == holders:
            return
        world.turn()
    raise AssertionError(f"{world.holders()} hold the slots, not {holders}")


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> World:
    return _pair(1, monkeypatch)


def _withdraw(world: World, *names: str) -> str:
    """These stop in order, at once; gives who is left."""
    world.draining.update(names)
    for _ in range(60):
        if len(world.holders()) == 1:
            (left,) = world.holders()
            return left
        for name in names:
            world.nodes[name].replicator.leadership.withdraw()
        world.turn()
    raise AssertionError("nobody gives anything up")


def test_nothing_is_answered_that_only_one_of_two_has(pair: World) -> None:
    pair.nodes["a"].publish("one", "X")
    for _ in range(5):
        pair.turn(slow={"ab"})
    assert ("one", "X") not in pair.answered
    pair.turn()
    assert ("one", "X") in pair.answered


@pytest.mark.parametrize(("stops", "stays"), ["ab", "ba"])
def test_who_stops_leaves_everything_to_the_other_one(pair: World, stops: str, stays: str) -> None:
    pair.nodes["a"].publish("one", "X")
    assert _withdraw(pair, stops) == stays
    # Its clients get their answers, and nobody has it back.
    for _ in range(20):
        pair.turn()
    assert ("one", "X") in pair.answered
    assert pair.holders() == {stays}
    pair.kill(stops)
    pair.nodes[stays].publish("one", "Y")
    pair.turn()
    assert ("one", "Y") in pair.answered
    pair.check_kept(stays)


def test_who_lacks_the_object_store_gives_nothing_away_without_slot_0(pair: World) -> None:
    topic = next(name for name in map(str, count()) if slot_of(name, 0) == 0)
    for _ in range(REPLICA_STEP_TICKS):
        pair.turn()
    # The other one keeps up, and then lacks the newest of that slot.
    pair.nodes["a"].publish(topic, "X")
    pair.turn()
    pair.nodes["a"].publish(topic, "Y")
    pair.nodes["a"].replicator.prefer_leaders(frozenset("b"))
    for _ in range(2 * REPLICA_STEP_TICKS):
        pair.turn(slow={"ab"})
        assert pair.nodes["a"].replicator.context.assignments.has_single_leader
    for _ in range(3 * REPLICA_STEP_TICKS):
        pair.turn()
    assert pair.nodes["b"].leads(topic)
    assert pair.nodes["b"].replicator.context.assignments.has_single_leader


def test_of_two_that_stop_at_once_one_is_left_with_everything(pair: World) -> None:
    pair.nodes["a"].publish("one", "X")
    left = _withdraw(pair, "a", "b")
    for _ in range(5):
        pair.turn()
    assert pair.holders() == {left}
    assert ("one", "X") in pair.answered
    pair.check_kept(left)


def test_who_is_back_counts_again(pair: World) -> None:
    assert _withdraw(pair, "a") == "b"
    pair.turn()
    pair.nodes["b"].publish("one", "X")
    pair.draining.clear()
    pair.nodes["a"] = nodes.Node("a", pair, pair.nodes["a"].disk)
    pair.cut("a", "b")
    pair.connect("a", "b")
    pair.learn("a")
    pair.nodes["a"].replicator.metadata_caught_up()
    pair.nodes["b"].replicator.add_candidates(["a"])
    pair.nodes["a"].replicator.follow("b")
    _until(pair, {"a", "b"})
    pair.check_kept("a")


def test_who_has_not_got_everything_is_not_left_alone(pair: World) -> None:
    pair.nodes["a"].publish("one", "X")
    pair.draining.add("a")
    for _ in range(20):
        pair.nodes["a"].replicator.leadership.withdraw()
        pair.turn(slow={"ab"})
    assert pair.holders() == {"a", "b"}
    assert _withdraw(pair, "a") == "b"
    pair.check_kept("b")


@pytest.mark.parametrize("seed", range(20))
def test_whatever_happens_meanwhile_who_is_left_has_all_answers(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = _pair(seed, monkeypatch)
    stopping = world.rng.choice(("a", "b", "ab"))
    for _ in range(world.rng.randrange(400)):
        world.step()
    world.draining.update(stopping)
    for _ in range(2_000):
        if len(world.holders()) == 1:
            break
        if world.rng.random() < 0.05:
            world.nodes[world.rng.choice(stopping)].replicator.leadership.withdraw()
        world.step()
    if len(world.holders()) == 2:
        # Their link was down for all of that time.
        world.cut("a", "b")
        world.connect("a", "b")
    left = _withdraw(world, *stopping)
    world.kill("a" if left == "b" else "b")
    for _ in range(20):
        world.turn()
    assert world.nodes[left].serves
    world.check_kept(left)
