"""Replication between real logs: every leader has all acknowledged messages."""

from unittest.mock import patch

import pytest

from sprawl._native import slot_of
from sprawl.cluster.replication.failover import Failover
from sprawl.cluster.replication.messages import LogPosition, encode_positions
from tests.support.fakes import replication_nodes
from tests.support.fakes.replication_nodes import Node, World


def check_replicas(world: World) -> None:
    """Assert that every live replica of a topic has all its acknowledged messages."""
    for topic in replication_nodes.TOPICS:
        acked = {(value, at) for (name, value), at in world.acked.items() if name == topic}
        (table,) = (
            world.nodes[name].table for name in world.living() if world.nodes[name].leads(topic)
        )
        for name in {table.members[at] for at in table.replicas(slot_of(topic, 0))} - world.dead:
            assert acked <= world.nodes[name].read_all(topic).items(), f"{topic} on {name}"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(24))
def test_acked_messages_survive_the_loss_of_the_leader(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 3 == 2:
        monkeypatch.setattr(replication_nodes, "NAMES", ("a", "b", "c", "d"))
        monkeypatch.setattr(replication_nodes, "STORAGE_COUNT", 4)
    world = World(seed)
    for _ in range(600):
        world.step()
    coordinator = world.heal()
    check_replicas(world)
    world.kill(coordinator)
    for _ in range(400):
        world.step()
    successor = world.heal()
    assert successor != coordinator
    check_replicas(world)
    before = len(world.acked)
    (leader,) = (name for name in world.living() if world.nodes[name].leads("one"))
    world.nodes[leader].publish("one", "after")
    world.heal()
    assert len(world.acked) == before + 1
    check_replicas(world)


@pytest.mark.long
def test_a_blocked_election_is_retried_once_a_second() -> None:
    world = World(1)
    coordinator = world.heal()
    with patch.object(Failover, "elect", return_value=[]) as elect:
        world.kill(coordinator)
        for _ in range(40):
            world.turn()
        elect.reset_mock()
        for _ in range(30):
            world.turn()
    # In each of three seconds, the Raft leader tries on its own timer and after one peer's report.
    assert elect.call_count == 6
    assert world.heal() != coordinator


@pytest.mark.medium
def test_a_backlog_of_equal_position_reports_is_recorded_once() -> None:
    world = World(1)
    world.heal()
    with patch.object(Failover, "record") as record:
        for end in [5] * 20 + [6]:
            world.nodes["a"].replicator.receive("b", encode_positions([LogPosition(0, 9, 1, end)]))
    assert [call.args[1][0].end for call in record.call_args_list] == [5, 6]


@pytest.mark.medium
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


def test_restarted_node_does_not_serve_its_previous_slots() -> None:
    world = World(1)
    coordinator = world.heal()
    back = world.nodes[coordinator] = Node(coordinator, world, world.nodes[coordinator].disk)
    world.learn(coordinator)
    back.replicator.flush()
    assert not back.served
