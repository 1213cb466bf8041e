"""When the others can do without a member that has an old disk."""

import pytest

from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.membership.resync import obstacle, refusal
from sprawl.limits import SLOTS_COUNT


def state(leader: int | None, replicas: list[int], voters: str = "abc") -> ClusterState:
    table = SlotTable(list("abcd"), [(leader, 1, replicas, 1)] * SLOTS_COUNT, 1)
    return ClusterState("a", table=table, voters=frozenset(voters))


def test_they_can_where_another_one_leads_and_all_other_replicas_are_sound() -> None:
    assert refusal(state(0, [0, 1, 2]), "c") == ""
    assert obstacle(state(0, [0, 1, 2]), "c", "ab") == ""


def test_who_holds_nothing_is_missed_by_nobody() -> None:
    assert refusal(state(None, [0, 1], "ab"), "c") == ""
    assert obstacle(state(None, [0, 1], "ab"), "c", "a") == ""


def test_another_replica_that_is_not_sound_is_waited_for() -> None:
    assert obstacle(state(0, [0, 1, 2]), "c", "ad") == "node b must answer, with a sound log"


@pytest.mark.parametrize("leader", [None, 2])
def test_another_leader_is_waited_for(leader: int | None) -> None:
    assert "do not lead" in obstacle(state(leader, [0, 1, 2]), "c", "ab")


def test_one_of_two_voters_is_told_how_the_other_one_goes_on() -> None:
    assert "cluster remove c --force" in refusal(state(0, [0, 2], "ac"), "c")


def test_the_only_replica_is_refused() -> None:
    assert refusal(state(2, [2]), "c") == "no other node holds its messages"
