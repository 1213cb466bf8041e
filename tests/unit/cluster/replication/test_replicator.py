"""Replication between real logs: every leader has all acknowledged messages."""

import pytest

from sprawl import limits
from sprawl.limits import SLOTS_COUNT
from tests.unit.cluster.replication import nodes
from tests.unit.cluster.replication.nodes import Node, World


@pytest.mark.parametrize("seed", range(24))
def test_acked_messages_survive_the_loss_of_the_leader(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 3 == 2:
        monkeypatch.setattr(nodes, "NAMES", ("a", "b", "c", "d"))
        monkeypatch.setattr(nodes, "STORAGE_COUNT", 4)
        monkeypatch.setattr(limits, "REPLICA_STEP_SLOTS", SLOTS_COUNT)
    world = World(seed)
    for _ in range(600):
        world.step()
    coordinator = world.heal()
    world.check_kept(coordinator)
    world.kill(coordinator)
    for _ in range(400):
        world.step()
    successor = world.heal()
    assert successor != coordinator
    world.check_kept(successor)
    before = len(world.acked)
    (leader,) = (name for name in world.living() if world.nodes[name].leads("one"))
    world.nodes[leader].publish("one", "after")
    world.heal()
    assert len(world.acked) == before + 1
    world.check_kept(successor)


def test_node_sends_no_acks_during_a_snapshot_transfer() -> None:
    world = World(1)
    coordinator = world.heal()
    one, other = (name for name in world.nodes if name != coordinator)
    world.cut(coordinator, other)
    assert world.nodes[one].engine.is_in_sync
    world.begin_copy(one)
    # Its log is going stale, so it must not serve reads.
    assert not world.nodes[one].engine.is_in_sync
    world.nodes[coordinator].publish("two", "late")
    for _ in range(20):
        world.turn()
    assert world.nodes[coordinator].waiting
    # The snapshot is rejected while an entry is uncommitted, so the node resumes and acks it.
    world.end_copy(one)
    assert world.copied_count == 0
    for _ in range(20):
        world.turn()
    assert not world.nodes[coordinator].waiting
    assert world.nodes[one].engine.is_in_sync
    world.begin_copy(one)
    world.end_copy(one)
    assert world.copied_count == 1
    world.kill(coordinator)
    world.check_kept(world.heal())


def test_replica_knows_whether_its_log_is_redundant() -> None:
    world = World(1)
    one = world.nodes["a"].replicator
    # Node a is the only replica until a candidate has caught up.
    assert one.is_redundant is False
    assert world.nodes["b"].replicator.is_redundant is None
    world.heal()
    for _ in range(40):
        world.turn()
    assert [node.replicator.is_redundant for node in world.nodes.values()] == [True] * 3


def test_resume_without_suspension_does_not_interrupt_replication() -> None:
    world = World(1)
    coordinator = world.heal()
    for _ in range(40):
        # Let the followers send their fetch requests.
        world.turn()
    # As if a snapshot failed that the node had started before it became leader.
    world.nodes[coordinator].replicator.resume()
    world.nodes[coordinator].publish("two", "late")
    for _ in range(20):
        world.turn()
    assert not world.nodes[coordinator].waiting


def test_restarted_node_does_not_serve_its_previous_slots() -> None:
    world = World(1)
    coordinator = world.heal()
    back = world.nodes[coordinator] = Node(coordinator, world, world.nodes[coordinator].disk)
    world.learn(coordinator)
    back.replicator.flush()
    assert not back.served
