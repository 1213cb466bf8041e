"""The Raft state machine assigns small, unique and stable Kafka broker ids."""

import os

from sprawl.cluster.broker_ids import assign_broker_id, derived_broker_id
from sprawl.cluster.control.commands import (
    Boot,
    CreateCluster,
    Join,
    Leave,
    Member,
    SigningKey,
    encode_request,
)
from sprawl.cluster.control.state_machine import Machine

KEY = SigningKey(1, bytes(32))


def member(name, level=10):
    return Member(name, "127.0.0.1", 1, 2, 1, level)


def ids_after(*commands):
    machine = Machine()
    for command in commands:
        assert machine.apply(encode_request(os.urandom(16), command))[1].is_ok
        machine.restore(machine.encode())
    state = machine.state
    return {name: state.broker_ids.get(name, derived_broker_id(name)) for name in state.members}


def test_a_numeric_node_id_is_the_derived_id():
    assert [derived_broker_id(name) for name in ("0", "1", "999999999")] == [0, 1, 999_999_999]
    others = {derived_broker_id(name) for name in ("01", "-1", "1000000000", "1-1", "node-1")}
    assert len(others) == 5
    assert all(1 < one < 1_000_000_000 for one in others)


def test_an_id_belongs_to_one_node_even_after_it_has_left():
    assert ids_after(
        CreateCluster("c", member("a"), KEY, 1, assign_broker_id({}, "a")),
        Join(member("b")),
        Leave("b"),
        *(Join(member(name)) for name in ("c", "0", "1001", "b")),
        Boot(member("c")),
    ) == {"a": 1001, "b": 1002, "c": 1003, "0": 0, "1001": 1004}


def test_ids_are_assigned_only_after_every_member_is_upgraded():
    assert ids_after(
        CreateCluster("c", member("1001", 9), KEY),
        Join(member("during")),
        Boot(member("1001")),
        Leave("during"),
        Join(member("after")),
        Join(member("during")),
    ) == {"1001": 1001, "during": derived_broker_id("during"), "after": 1002}


def test_the_oldest_former_members_are_forgotten():
    assigned = {f"n{number}": 1001 + number for number in range(1_026)}
    ids = assign_broker_id(assigned, "new", ["n0"])
    assert assigned.keys() - ids.keys() == {"n1"}
    assert ids["new"] not in assigned.values()
