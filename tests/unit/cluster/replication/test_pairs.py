"""In a two-node cluster, one node continues alone after the other shuts down."""

from itertools import count

import pytest

from sprawl._native import slot_of
from sprawl.limits import REPLICA_STEP_TICKS
from tests.support.fakes import replication_nodes
from tests.support.fakes.replication_nodes import World


def _pair(seed: int, monkeypatch: pytest.MonkeyPatch) -> World:
    """Return a cluster in which a and b replicate all slots and a leads them."""
    monkeypatch.setattr(replication_nodes, "NAMES", ("a", "b"))
    monkeypatch.setattr(replication_nodes, "STORAGE_COUNT", 2)
    world = World(seed)
    _until(world, {"a", "b"})
    return world


def _until(world: World, storage_nodes: set[str]) -> None:
    for _ in range(60):
        if world.storage_nodes() == storage_nodes:
            return
        world.turn()
    raise AssertionError(f"{world.storage_nodes()} hold the slots, not {storage_nodes}")


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> World:
    return _pair(1, monkeypatch)


def _withdraw(world: World, *names: str) -> str:
    """Withdraw these nodes concurrently, and return the remaining storage node."""
    world.draining.update(names)
    for _ in range(60):
        if len(world.storage_nodes()) == 1:
            (left,) = world.storage_nodes()
            return left
        for name in names:
            world.nodes[name].replicator.leadership.withdraw()
        world.turn()
    raise AssertionError("no node withdrew")


def test_publish_is_acked_only_when_both_nodes_have_it(pair: World) -> None:
    pair.nodes["a"].publish("one", "X")
    for _ in range(5):
        pair.turn(slow={"ab"})
    assert ("one", "X") not in pair.acked
    pair.turn()
    assert ("one", "X") in pair.acked


@pytest.mark.medium
@pytest.mark.parametrize(("stops", "stays"), ["ab", "ba"])
def test_withdrawing_node_leaves_all_slots_to_the_other(
    pair: World, stops: str, stays: str
) -> None:
    pair.nodes["a"].publish("one", "X")
    assert _withdraw(pair, stops) == stays
    # Its pending publishes are acknowledged, and it is not assigned again.
    for _ in range(20):
        pair.turn()
    assert ("one", "X") in pair.acked
    assert pair.storage_nodes() == {stays}
    pair.kill(stops)
    pair.nodes[stays].publish("one", "Y")
    pair.turn()
    assert ("one", "Y") in pair.acked
    pair.check_kept(stays)


@pytest.mark.long
def test_leader_without_bucket_access_keeps_all_slots_if_slot_0_cannot_move(pair: World) -> None:
    topic = next(name for name in map(str, count()) if slot_of(name, 0) == 0)
    for _ in range(REPLICA_STEP_TICKS):
        pair.turn()
    # The follower keeps up at first, then misses the last entry of slot 0.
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


def test_concurrent_withdrawal_leaves_one_node_with_all_slots(pair: World) -> None:
    pair.nodes["a"].publish("one", "X")
    left = _withdraw(pair, "a", "b")
    for _ in range(5):
        pair.turn()
    assert pair.storage_nodes() == {left}
    assert ("one", "X") in pair.acked
    pair.check_kept(left)


def test_restarted_node_becomes_a_replica_again(pair: World) -> None:
    assert _withdraw(pair, "a") == "b"
    pair.turn()
    pair.nodes["b"].publish("one", "X")
    pair.draining.clear()
    pair.nodes["a"] = replication_nodes.Node("a", pair, pair.nodes["a"].disk)
    pair.cut("a", "b")
    pair.connect("a", "b")
    pair.learn("a")
    pair.nodes["a"].replicator.metadata_caught_up()
    _until(pair, {"a", "b"})
    pair.check_kept("a")


@pytest.mark.medium
def test_withdrawal_waits_for_the_other_node_to_catch_up(pair: World) -> None:
    pair.nodes["a"].publish("one", "X")
    pair.draining.add("a")
    for _ in range(20):
        pair.nodes["a"].replicator.leadership.withdraw()
        pair.turn(slow={"ab"})
    assert pair.storage_nodes() == {"a", "b"}
    assert _withdraw(pair, "a") == "b"
    pair.check_kept("b")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_withdrawal_under_random_faults_loses_no_acked_message(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = _pair(seed, monkeypatch)
    stopping = world.rng.choice(("a", "b", "ab"))
    for _ in range(world.rng.randrange(400)):
        world.step()
    world.draining.update(stopping)
    for _ in range(2_000):
        if len(world.storage_nodes()) == 1:
            break
        if world.rng.random() < 0.05:
            world.nodes[world.rng.choice(stopping)].replicator.leadership.withdraw()
        world.step()
    if len(world.storage_nodes()) == 2:
        # The connection was down throughout.
        world.cut("a", "b")
        world.connect("a", "b")
    left = _withdraw(world, *stopping)
    world.kill("a" if left == "b" else "b")
    for _ in range(20):
        world.turn()
    assert world.nodes[left].serves
    world.check_kept(left)
