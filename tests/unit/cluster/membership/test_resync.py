"""When a member with a stale data directory can be replaced."""

import pytest

from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.membership.joining.resync import permanent_blocker, temporary_blocker
from sprawl.limits import SLOTS_COUNT


def state(leader: int | None, replicas: list[int], voters: str = "abc") -> ClusterState:
    table = SlotTable(list("abcd"), [(leader, 1, replicas, 1)] * SLOTS_COUNT, 1)
    return ClusterState("a", table=table, voters=frozenset(voters))


def test_replaceable_if_another_node_leads_and_other_replicas_are_healthy() -> None:
    assert permanent_blocker(state(0, [0, 1, 2]), "c") == ""
    assert temporary_blocker(state(0, [0, 1, 2]), "c", "ab") == ""


def test_member_without_slots_is_replaceable() -> None:
    assert permanent_blocker(state(None, [0, 1], "ab"), "c") == ""
    assert temporary_blocker(state(None, [0, 1], "ab"), "c", "a") == ""


def test_resync_waits_for_an_unhealthy_replica() -> None:
    assert (
        temporary_blocker(state(0, [0, 1, 2]), "c", "ad") == "node b must be reachable and in sync"
    )


@pytest.mark.parametrize("leader", [None, 2])
def test_resync_waits_for_failover(leader: int | None) -> None:
    assert "have not failed over" in temporary_blocker(state(leader, [0, 1, 2]), "c", "ab")


def test_two_voter_error_suggests_forced_removal() -> None:
    assert "cluster remove c --force" in permanent_blocker(state(0, [0, 2], "ac"), "c")


def test_sole_replica_cannot_be_replaced() -> None:
    assert permanent_blocker(state(2, [2]), "c") == "no other node holds its messages"
