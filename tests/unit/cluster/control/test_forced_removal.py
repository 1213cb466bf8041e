"""Forced removal lets the survivors continue after other voters are permanently lost."""

import pytest
from msgspec import structs

from sprawl.cluster.control import levels
from sprawl.cluster.control.commands import (
    Barrier,
    Boot,
    ForceRemove,
    Leave,
    SlotPlan,
    change_slots,
)
from sprawl.limits import SLOTS_COUNT
from tests.unit.cluster.control.cluster import VOTERS_SLOT, Cluster, member


def _all_slots(epoch: int, leader: str, *names: str) -> list[SlotPlan]:
    """Return a plan for every slot, allowing for ``VOTERS_SLOT`` being one epoch ahead."""
    return [
        SlotPlan(slot, epoch + (slot == VOTERS_SLOT), leader, names, names)
        for slot in range(SLOTS_COUNT)
    ]


@pytest.fixture
def pair(cluster: Cluster) -> Cluster:
    """Return a cluster in which a and b replicate all slots and a leads them."""
    cluster.form("a", "b")
    assert cluster.do("a", change_slots(_all_slots(1, "a", "a", "b"))).is_ok
    cluster.until(lambda: len({state.table_epoch for state in cluster.states.values()}) == 1)
    return cluster


def _lose(cluster: Cluster, name: str, other: str) -> None:
    """Kill a node and wait until the other one has no leader."""
    cluster.kill(name)
    cluster.until(lambda: cluster.states[other].leader_id is None)


def test_survivor_commits_alone_after_forced_removal(pair: Cluster) -> None:
    _lose(pair, "a", "b")
    pair.run(3)
    assert pair.leaders() == []
    assert pair.nodes["b"].force_sole_voter("a") == ""
    pair.until(lambda: pair.states["b"].is_leader, 1)
    assert pair.do("b", Leave("a")).is_ok
    pair.kill("b")
    pair.start("b")
    assert pair.do("b", Barrier()).is_ok
    assert pair.states["b"].voters == {"b"}
    assert pair.states["b"].storage_nodes == {"b"}


def test_forcibly_removed_node_is_never_elected_again(pair: Cluster) -> None:
    _lose(pair, "a", "b")
    assert pair.nodes["b"].force_sole_voter("a") == ""
    assert pair.do("b", Leave("a")).is_ok
    term = pair.states["b"].term
    pair.start("a")
    pair.run(5)
    assert pair.leaders() == ["b"]
    assert pair.states["b"].term == term
    pair.kill("b")
    pair.run(5)
    assert pair.leaders() == []


def test_unsynced_forced_removal_is_lost_on_restart(pair: Cluster) -> None:
    _lose(pair, "a", "b")
    assert pair.nodes["b"].force_sole_voter("a") == ""
    pair.kill("b")
    pair.start("b")
    pair.run(3)
    assert pair.leaders() == []
    assert pair.states["b"].voters == {"a", "b"}


def test_forced_removal_is_rejected_while_there_is_a_quorum(pair: Cluster) -> None:
    assert "a majority of the voters can be reached" in pair.nodes["b"].force_sole_voter("a")


def test_one_of_three_voters_cannot_continue_as_if_it_had_all_data(cluster: Cluster) -> None:
    cluster.form("a", "b", "c")
    cluster.kill("a")
    _lose(cluster, "b", "c")
    assert "the voters are a, b, c: restart" in cluster.nodes["c"].force_sole_voter("a")


@pytest.mark.parametrize("is_known", [True, False])
def test_withdrawn_node_cannot_force_removal_of_the_other(pair: Cluster, *, is_known: bool) -> None:
    if not is_known:
        # Node b receives the entry, but never learns that it was committed.
        pair.is_cut = lambda sender, _: sender == "b"
    pair.propose("a", change_slots(_all_slots(2, "a", "a")))
    pair.run(0.3)
    pair.is_cut = lambda _sender, _receiver: False
    table = pair.states["b"].table
    assert table is not None
    assert (table.replicas(0) == [0]) is is_known
    pair.kill("a")
    pair.run(3)
    assert pair.leaders() == []
    reason = pair.nodes["b"].force_sole_voter("a")
    assert (
        "a continued without this node" if is_known else "a holds the only replica of slot 0"
    ) in reason


def _members(cluster: Cluster, *names: str) -> Cluster:
    """Form a cluster whose members all support a forced removal."""
    cluster.form(*names)
    for name in names:
        upgraded = structs.replace(member(name, 2), feature_level=levels.FORCED_REMOVAL)
        assert cluster.do(names[0], Boot(upgraded)).is_ok
    cluster.run(1)
    return cluster


def test_a_minority_recovers_and_adds_the_other_survivor_as_a_voter(cluster: Cluster) -> None:
    _members(cluster, *"abcde")
    for name in "abc":
        cluster.kill(name)
    cluster.until(lambda: all(cluster.states[name].leader_id is None for name in "de"))
    chosen = max("de", key=lambda name: cluster.nodes[name].last_position)
    assert cluster.nodes[chosen].force_quorum() == ""
    assert cluster.do("e", ForceRemove(("a", "b", "c"))).is_ok
    cluster.until(lambda: all(cluster.states[name].voters == {"d", "e"} for name in "de"))
    state = cluster.states["e"]
    assert (set(state.members), state.force_removed) == ({"d", "e"}, ("a", "b", "c"))
    assert state.storage_nodes == {"d", "e"}


def test_a_member_without_a_vote_can_recover_the_quorum(cluster: Cluster) -> None:
    _members(cluster, *"abcd")
    assert "d" not in cluster.states["d"].voters
    for name in "abc":
        cluster.kill(name)
    cluster.until(lambda: cluster.states["d"].leader_id is None)
    assert cluster.nodes["d"].force_quorum() == ""
    assert cluster.do("d", ForceRemove(("a", "b", "c"))).is_ok
    cluster.kill("d")
    cluster.start("d")
    assert cluster.do("d", Barrier()).is_ok
    assert cluster.states["d"].voters == cluster.states["d"].storage_nodes == {"d"}


def test_the_quorum_is_not_forced_while_there_is_a_leader(cluster: Cluster) -> None:
    _members(cluster, *"abc")
    assert "a majority of the voters can be reached" in cluster.nodes["c"].force_quorum()


def test_a_survivor_of_an_earlier_version_blocks_the_command(cluster: Cluster) -> None:
    cluster.form("a", "b", "c")
    assert cluster.do("a", ForceRemove(("c",))).code == "unsupported"


def test_the_last_storage_node_is_never_removed(cluster: Cluster) -> None:
    _members(cluster, "a")
    assert cluster.do("a", ForceRemove(("a",))).code == "last_replica"
