"""A replica that dropped a slot cannot win its election, but protects what it acknowledged."""

import pytest

from sprawl.cluster.replication.failover import Failover, Vacancy
from sprawl.cluster.replication.messages import (
    SNAPSHOT_NOTICE_HEADER,
    LogPosition,
    decode_positions,
    decode_snapshot_notice,
    encode_positions,
    encode_snapshot_notice,
)
from sprawl.cluster.replication.snapshot_state import ACCEPTED_POSITION, UNKNOWN_POSITION


@pytest.mark.parametrize(
    ("replicas", "witnesses", "ends", "winners", "is_unclean"),
    [
        ("abc", {"a": (1, 5)}, {"b": 5}, ["b"], False),
        ("abc", {"a": (1, 6)}, {"b": 5}, [], False),
        ("abc", {"a": (1, 9)}, {"b": 5, "c": 6}, ["c"], False),
        ("abc", {"a": UNKNOWN_POSITION}, {"b": 5}, [], False),
        ("abc", {"a": (0, 0), "b": (0, 0)}, {}, [], False),
        ("abc", {"a": (1, 9), "b": (1, 9)}, {"c": 5}, [], False),
        ("abc", {"a": UNKNOWN_POSITION, "b": UNKNOWN_POSITION}, {"c": 5}, [], False),
        ("abc", {"a": ACCEPTED_POSITION, "b": UNKNOWN_POSITION}, {"c": 5}, [], False),
        ("abc", {"a": ACCEPTED_POSITION}, {"c": 5}, [], False),
        ("abc", {"a": ACCEPTED_POSITION, "b": ACCEPTED_POSITION}, {"c": 5}, ["c"], True),
        ("abc", {"a": UNKNOWN_POSITION, "b": (1, 5)}, {"c": 5}, ["c"], False),
        ("ab", {"a": UNKNOWN_POSITION, "b": UNKNOWN_POSITION}, {}, [], False),
        ("ab", {"a": ACCEPTED_POSITION, "b": ACCEPTED_POSITION}, {}, ["a"], True),
        ("ab", {"a": UNKNOWN_POSITION}, {"b": 5}, ["b"], False),
    ],
)
def test_election(replicas, witnesses, ends, winners, is_unclean):
    failover = Failover()
    failover.set_vacancies({7: Vacancy(2, tuple(replicas), in_sync=tuple(replicas))})
    for name, former in witnesses.items():
        report = encode_positions([LogPosition(7, 2, 0, 0).as_witness(former)])
        failover.record(name, decode_positions(report))
    for name, end in ends.items():
        failover.record(name, [LogPosition(7, 2, 1, end)])
    assert [command.node_id for command in failover.elect()] == winners
    assert bool(failover.unclean_slots) == is_unclean


@pytest.mark.parametrize(
    ("in_sync", "former", "winners"),
    [
        ("", UNKNOWN_POSITION, []),
        ("a", UNKNOWN_POSITION, []),
        ("", (1, 6), []),
        ("", (1, 5), ["b"]),
        ("", ACCEPTED_POSITION, ["b"]),
        ("b", UNKNOWN_POSITION, ["b"]),
    ],
)
def test_removing_the_third_replica_does_not_elect_a_stale_one(in_sync, former, winners):
    reports = {"a": LogPosition(7, 2, 0, 0).as_witness(former), "b": LogPosition(7, 2, 1, 5)}
    assert Vacancy(2, ("a", "b"), tuple(in_sync)).winners(reports) == winners


@pytest.mark.parametrize(
    "message", [SNAPSHOT_NOTICE_HEADER + b"\0", encode_snapshot_notice([(4_096, 1, 0)])]
)
def test_malformed_notice_is_rejected(message):
    with pytest.raises(ValueError, match="invalid snapshot notice"):
        decode_snapshot_notice(message)
