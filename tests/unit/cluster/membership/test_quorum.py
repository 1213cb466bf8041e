"""When a node rejects publishes, and the error text that it uses."""

from dataclasses import replace

from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.membership.quorum import (
    is_isolated,
    missing_quorum,
    removal_blocker,
    unroutable_nodes,
)
from sprawl.limits import SLOTS_COUNT
from tests.unit.cluster.control.cluster import member

LED = ClusterState(
    "a",
    members={name: member(name) for name in "abc"},
    table=SlotTable(["a", "b", "c"], [(0, 1, [0, 1, 2], 1)] * SLOTS_COUNT, 1),
    voters=frozenset("abc"),
)


def test_publishes_are_accepted_while_raft_has_a_leader() -> None:
    assert missing_quorum(replace(LED, leader_id="b"), ()) is None


def test_node_is_isolated_if_no_peer_responds_even_with_a_known_leader() -> None:
    assert is_isolated(replace(LED, leader_id="b"), unresponsive="bc")
    assert is_isolated(LED, unresponsive="bc")


def test_node_is_not_isolated_while_a_majority_responds() -> None:
    assert not is_isolated(LED, unresponsive="c")
    five = replace(LED, voters=frozenset("abcde"), leader_id="b")
    assert not is_isolated(five, unresponsive="bc")
    assert is_isolated(five, unresponsive="bcd")


def test_node_is_not_isolated_while_the_leader_responds() -> None:
    five = replace(LED, voters=frozenset("abcde"))
    assert not is_isolated(replace(five, leader_id="b"), unresponsive="cde")
    assert is_isolated(five, unresponsive="cde")
    assert is_isolated(replace(five, leader_id="a"), unresponsive="cde")


def test_node_without_known_voters_is_not_isolated() -> None:
    assert not is_isolated(ClusterState("a"), unresponsive="bc")


def test_unresponsive_peer_is_neither_a_target_nor_a_relay() -> None:
    assert unroutable_nodes(disconnected="", unresponsive="bc", relays={}) == {"b", "c"}
    assert unroutable_nodes(disconnected="b", unresponsive="c", relays={"b": "c"}) == {"b", "c"}
    assert unroutable_nodes(disconnected="b", unresponsive="b", relays={"b": "c"}) == set()
    assert unroutable_nodes(disconnected="bd", unresponsive="", relays={"b": "c"}) == {"d"}


def test_sole_voter_has_a_quorum() -> None:
    assert missing_quorum(replace(LED, voters=frozenset("a")), ()) is None


def test_two_storage_nodes_need_each_other_before_the_second_votes() -> None:
    two = SlotTable(["a", "b", "c"], [(0, 1, [0, 1], 3)] * SLOTS_COUNT, 1)
    voter = replace(LED, table=two, voters=frozenset("a"), leader_id="a")
    assert missing_quorum(voter, "b") is None
    assert "node b at 127.0.0.1:7098 cannot be reached" in str(missing_quorum(voter, ()))
    other = replace(voter, node_id="b", leader_id=None)
    assert missing_quorum(other, "a") is None
    assert "missing: node a at 127.0.0.1:7097" in str(missing_quorum(other, ()))


def test_proxy_node_rejects_only_if_no_election_is_possible() -> None:
    other = replace(LED, node_id="d", members={name: member(name) for name in "abcd"})
    assert missing_quorum(other, "ab") is None
    assert "1 of 3 voters" in str(missing_quorum(other, "a"))
    of_two = str(missing_quorum(replace(other, voters=frozenset("ab")), "a"))
    assert of_two.endswith("Restart the missing nodes"), "only the surviving voter can force"


def test_removed_voter_reports_no_missing_quorum() -> None:
    removed = replace(LED, members={"b": member("b")}, voters=frozenset("ab"))
    assert missing_quorum(removed, ()) is None


def test_two_node_error_suggests_restart_and_forced_removal() -> None:
    two = SlotTable(["a", "b"], [(0, 1, [0, 1], 3)] * SLOTS_COUNT, 1)
    reason = missing_quorum(replace(LED, node_id="b", table=two, voters=frozenset("ab")), ())
    assert reason is not None
    assert "1 of 2 voters of the cluster can be reached, a majority is 2" in reason
    assert "missing: node a at 127.0.0.1:7097. Restart it or" in reason
    assert "sprawlctl cluster remove a --force -n http://localhost:8000" in reason


def test_error_names_the_missing_voters() -> None:
    reason = missing_quorum(LED, ())
    assert reason is not None
    assert "1 of 3 voters of the cluster can be reached, a majority is 2" in reason
    assert "node b at 127.0.0.1:7098, node c at 127.0.0.1:7099" in reason


def test_error_reports_an_election_if_all_voters_are_reachable() -> None:
    reason = missing_quorum(LED, ("b", "c"))
    assert reason is not None
    assert "electing a leader" in reason


def test_member_needed_for_a_majority_cannot_be_removed() -> None:
    reason = removal_blocker(LED, "b", ("b",))
    assert reason.startswith("node c at 127.0.0.1:7099 cannot be reached, and without b")
    # Removing an unreachable node is harmless, and two reachable nodes are enough.
    assert removal_blocker(LED, "c", ("b",)) == ""
    assert removal_blocker(LED, "b", ("b", "c")) == ""
    assert removal_blocker(LED, "b", ()) == ""


def test_either_of_two_connected_nodes_can_be_removed() -> None:
    two = SlotTable(["a", "b"], [(0, 1, [0, 1], 3)] * SLOTS_COUNT, 1)
    state = replace(LED, table=two, voters=frozenset("ab"))
    assert removal_blocker(state, "a", ("b",)) == removal_blocker(state, "b", ("b",)) == ""
