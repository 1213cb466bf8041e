"""Leadership transfers and their request encoding."""

import pytest

from sprawl.cluster.replication.messages import (
    decode_transfer,
    encode_transfer,
    is_transfer_request,
)
from tests.support.fakes.replication_nodes import NAMES, World


def test_transfer_request_round_trips() -> None:
    message = encode_transfer("node-ü", [(0, 7), (4095, 2**32 - 1)])
    assert is_transfer_request(message)
    assert decode_transfer(message) == ("node-ü", [(0, 7), (4095, 2**32 - 1)])


@pytest.mark.parametrize("cut", [1, 7, 12])
def test_truncated_transfer_request_is_rejected(cut: int) -> None:
    with pytest.raises(ValueError, match="bytes"):
        decode_transfer(encode_transfer("b", [(1, 1)])[:-cut])


def test_out_of_range_slot_is_rejected() -> None:
    with pytest.raises(ValueError, match="slot 4096"):
        decode_transfer(encode_transfer("b", [(4096, 1)]))


@pytest.fixture
def world() -> World:
    """Return three storage nodes, with a leading all slots."""
    world = World(1)
    world.heal()
    for _ in range(40):
        world.turn()
    assert world.serving() == ["a"]
    return world


def leads(world: World) -> dict[str, int]:
    """Return the number of slots that each node leads."""
    state = world._machine.state
    count = dict.fromkeys(NAMES, 0)
    for leader, *_ in state.slots:
        assert leader is not None
        count[state.nodes[leader]] += 1
    return count


@pytest.mark.medium
def test_coordinator_spreads_leadership(world: World) -> None:
    coordinator = world.nodes["a"].replicator
    coordinator.leadership.move(range(1_000, 3_000), "b")
    for _ in range(10):
        world.turn()
    coordinator.leadership.move(range(2_000, 4_000), "c")
    for _ in range(20):
        world.turn()
    # Node c received slots from both b and the coordinator.
    assert leads(world) == {"a": 1_096, "b": 1_000, "c": 2_000}
    assert coordinator.leadership.may_balance


@pytest.mark.medium
def test_transfer_to_an_unresponsive_node_is_aborted(world: World) -> None:
    coordinator = world.nodes["a"]
    world.cut("a", "b")
    coordinator.replicator.leadership.move(range(10), "b")
    world.turn()
    assert coordinator.table is not None
    assert coordinator.table.leader_id(0) == "a"
    world.connect("a", "b")
    # The target is connected but silent, so the transfer times out and publishes resume.
    coordinator.replicator.leadership.move(range(5_00), "b")
    assert coordinator.table.leader_id(0) is None
    for _ in range(20):
        world.turn("ac")
    assert coordinator.table.leader_id(0) == "a"
    assert leads(world)["a"] == 4_096


@pytest.mark.medium
def test_node_with_the_longest_log_can_step_down(world: World) -> None:
    coordinator = world.nodes["a"]
    before = len(world.acked)
    coordinator.publish("one", "last")
    coordinator.take_commit()
    coordinator.sync()
    # No follower has that message yet, so a plain election would pick this node again.
    assert coordinator.replicator.leadership.step_down()
    while world.decide():
        pass
    for _ in range(20):
        world.turn()
    assert leads(world)["a"] == 0
    assert len(world.acked) == before + 1
