"""What the home asks of leaders."""

import pytest

from sprawl.cluster.replication.messages import (
    decode_transfer,
    encode_transfer,
    is_transfer_request,
)
from tests.unit.cluster.replication.nodes import NAMES, World


def test_slots_for_another_node_are_read_as_they_were_written() -> None:
    message = encode_transfer("node-ü", [(0, 7), (4095, 2**32 - 1)])
    assert is_transfer_request(message)
    assert decode_transfer(message) == ("node-ü", [(0, 7), (4095, 2**32 - 1)])


@pytest.mark.parametrize("cut", [1, 7, 12])
def test_a_message_that_is_not_whole_is_refused(cut: int) -> None:
    with pytest.raises(ValueError, match="bytes"):
        decode_transfer(encode_transfer("b", [(1, 1)])[:-cut])


def test_a_slot_that_does_not_exist_is_refused() -> None:
    with pytest.raises(ValueError, match="slot 4096"):
        decode_transfer(encode_transfer("b", [(4096, 1)]))


@pytest.fixture
def world() -> World:
    """Three nodes that hold everything, led by the first."""
    world = World(1)
    world.heal()
    for _ in range(40):
        world.turn()
    assert world.serving() == ["a"]
    return world


def leads(world: World) -> dict[str, int]:
    """How many slots each node leads."""
    state = world._machine.state
    count = dict.fromkeys(NAMES, 0)
    for leader, *_ in state.slots:
        assert leader is not None
        count[state.nodes[leader]] += 1
    return count


def test_slots_are_led_by_whom_the_home_names_and_come_back(world: World) -> None:
    home = world.nodes["a"].replicator
    home.leadership.move(range(1_000, 3_000), "b")
    for _ in range(10):
        world.turn()
    home.leadership.move(range(2_000, 4_000), "c")
    for _ in range(20):
        world.turn()
    # What b led by then was asked of it, the rest of the home itself.
    assert leads(world) == {"a": 1_096, "b": 1_000, "c": 2_000}
    assert home.leadership.may_spread
    home.leadership.consolidate()
    for _ in range(40):
        world.turn()
    assert leads(world) == {"a": 4_096, "b": 0, "c": 0}
    assert home.context.assignments.has_single_leader
    assert not home.leadership.may_spread


def test_a_node_that_does_not_keep_up_gets_no_slots(world: World) -> None:
    home = world.nodes["a"]
    world.cut("a", "b")
    home.replicator.leadership.move(range(10), "b")
    world.turn()
    assert home.table is not None
    assert home.table.leader_id(0) == "a"
    world.connect("a", "b")
    # It is linked, and says nothing: the home leads on after a moment, and takes publishes again.
    home.replicator.leadership.move(range(5_00), "b")
    assert home.table.leader_id(0) is None
    for _ in range(20):
        world.turn("ac")
    assert home.table.leader_id(0) == "a"
    assert leads(world)["a"] == 4_096


def test_who_stops_leads_nothing_any_more_though_it_has_most(world: World) -> None:
    home = world.nodes["a"]
    before = len(world.answered)
    home.publish("one", "last")
    home.take_commit()
    home.sync()
    # Nobody else has that yet: by what they have, all would go back to the first.
    assert home.replicator.leadership.step_down()
    while world.decide():
        pass
    for _ in range(20):
        world.turn()
    assert leads(world)["a"] == 0
    assert len(world.answered) == before + 1
