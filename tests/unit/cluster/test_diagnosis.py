"""Slot health follows each slot's own replicas, and only available nodes' reports count."""

from dataclasses import replace

import pytest

from sprawl._native import SlotTable
from sprawl.cluster.diagnosis import diagnose
from sprawl.cluster.load import Load, Reports
from sprawl.cluster.view import ClusterView, MemberView
from sprawl.settings import Settings
from sprawl.settings.shared import shared_settings

CLUSTER = ClusterView(
    members=tuple(MemberView(node_id=name, host=name, port=1, http_port=2) for name in "abcd"),
    leader_id="a",
    table=SlotTable(list("abcd"), [(0, 1, [0, 1, 2], 7)] * 4_000 + [(3, 1, [3, 0, 1], 7)] * 96, 1),
)
DEGRADED = ("under_replicated_slots", None)


def check(responsive="abcd", disk_percent=0, **fields):
    load = Load(0, 0, 0, disk_percent, 0, 0, 0, 0, 0, **fields)
    found = diagnose(CLUSTER, Reports({"d": load}, frozenset(responsive)), None)
    return [(one.code, one.node_id) for one in found.problems], found.slots


@pytest.mark.parametrize(
    ("report", "expected", "under_replicated"),
    [
        ({"disk_percent": 99}, [], 0),
        ({"disk_percent": 91, "disk_state": "ok"}, [("disk_nearly_full", "d")], 0),
        ({"disk_percent": 99, "disk_state": "refusing"}, [("disk_full", "d")], 0),
        ({"disk_state": "damaged"}, [("disk_corrupt", "d")], 0),
        ({"disk_state": "damaged", "lost_ranges": ((9, 0, 1, 2),)}, [("data_lost", "d")], 0),
        ({"blocked_slots": 7}, [("log_corrupt", "d")], 0),
        ({"bucket_state": "fenced"}, [("bucket_fenced", "d")], 0),
        ({"oldest_transaction_s": 60}, [], 0),
        ({"oldest_transaction_s": 121}, [("old_transaction", "d")], 0),
        ({"is_stuck": True}, [("node_stalled", "d"), DEGRADED], 96),
        ({"is_stuck": True, "disk_state": "full"}, [("disk_full", "d"), DEGRADED], 96),
        ({"lagging_followers": ("c",)}, [DEGRADED, ("replica_lagging", "c")], 4_000),
    ],
)
def test_reported_state(report, expected, under_replicated):
    assert check(**report) == (expected, (4_096, under_replicated, 0))


def test_unresponsive_node_affects_only_its_slots():
    expected = [("leaderless_slots", None), ("node_unresponsive", "d"), DEGRADED]
    assert check("abc", disk_state="full") == (expected, (4_096, 96, 96))


def test_missing_link_is_reported_once_and_degrades_the_slots_that_need_it():
    def problems(responsive, **unreachable):
        members = tuple(
            replace(one, unreachable=frozenset(unreachable.get(one.node_id, "")))
            for one in CLUSTER.members
        )
        found = diagnose(
            replace(CLUSTER, members=members), Reports({}, frozenset(responsive)), None
        )
        return [(one.code, one.node_id) for one in found.problems], found.slots.under_replicated

    assert problems("abcd", b="c", c="b") == ([("link_down", "b")], 0)
    assert problems("abcd", d="b") == ([("link_down", "b"), DEGRADED], 96)
    assert ("link_down", "b") not in problems("abd", b="c")[0]


@pytest.mark.parametrize(
    ("usual", "other", "expected"),
    [
        ({}, {"kafka_port": 9092}, ["-kafkaPort is the default on a, b but set on c"]),
        ({"kafka_port": 9092}, {"kafka_port": 9093}, []),
        ({"push_allow": ("x", "y")}, {"push_allow": ("y", "x")}, []),
        (
            {"kafka_listeners": ("IN://:1",)},
            {"kafka_listeners": ("OUT://:1",)},
            ["-kafkaListeners is IN:PLAINTEXT on a, b but OUT:PLAINTEXT on c"],
        ),
        (
            {"kafka_num_partitions": 3},
            {"kafka_num_partitions": 6},
            ["-kafkaNumPartitions is 3 on a, b but 6 on c"],
        ),
    ],
)
def test_settings_are_compared_among_the_nodes_that_report_them(usual, other, expected):
    reported = [*(shared_settings(Settings(**one)) for one in (usual, usual, other)), None]
    loads = {
        name: Load(*[0] * 9, shared_settings=one)
        for name, one in zip("abcd", reported, strict=True)
    }
    found = diagnose(CLUSTER, Reports(loads, frozenset("abcd")), None)
    assert [one.detail for one in found.problems] == expected


def test_an_invalid_subscription_is_named_only_for_an_admin():
    load = Load(0, 0, 0, 0, 0, 0, 0, 0, 0, invalid_subscription="billing")
    reports = Reports({"c": load, "d": load}, frozenset("abcd"))
    for is_admin in (False, True):
        (problem,) = diagnose(CLUSTER, reports, None, names_users=is_admin).problems
        assert (problem.code, "billing" in problem.detail) == ("subscription_invalid", is_admin)
