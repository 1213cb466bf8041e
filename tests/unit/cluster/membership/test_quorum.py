"""When a node refuses publishes, and what it says then."""

from dataclasses import replace

from sprawl._native import SlotTable
from sprawl.cluster.control import ClusterState
from sprawl.cluster.membership.quorum import is_cut_off, left_without, missing_quorum, unreached
from sprawl.limits import SLOTS_COUNT
from tests.unit.cluster.control.cluster import member

LED = ClusterState(
    "a",
    members={name: member(name) for name in "abc"},
    table=SlotTable(["a", "b", "c"], [(0, 1, [0, 1, 2], 1)] * SLOTS_COUNT, 1),
    voters=frozenset("abc"),
)


def test_publishes_go_on_while_the_agreement_has_a_leader() -> None:
    assert missing_quorum(replace(LED, leader_id="b"), ()) is None


def test_who_hears_the_leader_and_is_heard_by_nobody_is_cut_off() -> None:
    assert is_cut_off(replace(LED, leader_id="b"), unanswering="bc")
    assert is_cut_off(LED, unanswering="bc")


def test_whom_a_majority_hears_is_not_cut_off() -> None:
    assert not is_cut_off(LED, unanswering="c")
    five = replace(LED, voters=frozenset("abcde"), leader_id="b")
    assert not is_cut_off(five, unanswering="bc")
    assert is_cut_off(five, unanswering="bcd")


def test_whom_the_leader_hears_is_not_cut_off_as_long_as_that_leads() -> None:
    five = replace(LED, voters=frozenset("abcde"))
    assert not is_cut_off(replace(five, leader_id="b"), unanswering="cde")
    assert is_cut_off(five, unanswering="cde")
    assert is_cut_off(replace(five, leader_id="a"), unanswering="cde")


def test_who_knows_no_voters_yet_is_not_cut_off() -> None:
    assert not is_cut_off(ClusterState("a"), unanswering="bc")


def test_nothing_is_passed_on_to_who_does_not_hear_this_node_nor_through_it() -> None:
    assert unreached(lost="", unheard_by="bc", relays={}) == {"b", "c"}
    assert unreached(lost="b", unheard_by="c", relays={"b": "c"}) == {"b", "c"}
    assert unreached(lost="b", unheard_by="b", relays={"b": "c"}) == set()
    assert unreached(lost="bd", unheard_by="", relays={"b": "c"}) == {"d"}


def test_who_votes_alone_misses_nobody() -> None:
    assert missing_quorum(replace(LED, voters=frozenset("a")), ()) is None


def test_two_holders_miss_each_other_before_the_second_one_votes() -> None:
    two = SlotTable(["a", "b", "c"], [(0, 1, [0, 1], 3)] * SLOTS_COUNT, 1)
    voter = replace(LED, table=two, voters=frozenset("a"), leader_id="a")
    assert missing_quorum(voter, "b") is None
    assert "node b at 127.0.0.1:7098 cannot be reached" in str(missing_quorum(voter, ()))
    other = replace(voter, node_id="b", leader_id=None)
    assert missing_quorum(other, "a") is None
    assert "missing: node a at 127.0.0.1:7097" in str(missing_quorum(other, ()))


def test_who_holds_no_slot_refuses_only_where_nobody_can_be_elected() -> None:
    other = replace(LED, node_id="d", members={name: member(name) for name in "abcd"})
    assert missing_quorum(other, "ab") is None
    assert "1 of 3 voters" in str(missing_quorum(other, "a"))
    of_two = str(missing_quorum(replace(other, voters=frozenset("ab")), "a"))
    assert of_two.endswith("Start what is missing again"), "only the one that is left can be forced"


def test_who_was_removed_and_still_believes_that_it_votes_misses_nobody() -> None:
    removed = replace(LED, members={"b": member("b")}, voters=frozenset("ab"))
    assert missing_quorum(removed, ()) is None


def test_one_of_two_names_both_ways_on() -> None:
    two = SlotTable(["a", "b"], [(0, 1, [0, 1], 3)] * SLOTS_COUNT, 1)
    refusal = missing_quorum(replace(LED, node_id="b", table=two, voters=frozenset("ab")), ())
    assert refusal is not None
    assert "1 of 2 voters of the cluster can be reached, a majority is 2" in refusal
    assert "missing: node a at 127.0.0.1:7097. Start it again or" in refusal
    assert "sprawlctl cluster remove a --force -n http://localhost:8000" in refusal


def test_without_a_majority_the_missing_are_named() -> None:
    refusal = missing_quorum(LED, ())
    assert refusal is not None
    assert "1 of 3 voters of the cluster can be reached, a majority is 2" in refusal
    assert "node b at 127.0.0.1:7098, node c at 127.0.0.1:7099" in refusal


def test_during_an_election_nobody_is_missing() -> None:
    refusal = missing_quorum(LED, ("b", "c"))
    assert refusal is not None
    assert "electing a leader" in refusal


def test_nobody_leaves_who_is_needed_for_a_majority() -> None:
    refusal = left_without(LED, "b", ("b",))
    assert refusal.startswith("node c at 127.0.0.1:7099 cannot be reached, and without b")
    # Who is gone is missed by nobody, and two that are there are enough.
    assert left_without(LED, "c", ("b",)) == ""
    assert left_without(LED, "b", ("b", "c")) == ""
    assert left_without(LED, "b", ()) == ""


def test_one_of_two_may_leave_the_other_one() -> None:
    two = SlotTable(["a", "b"], [(0, 1, [0, 1], 3)] * SLOTS_COUNT, 1)
    state = replace(LED, table=two, voters=frozenset("ab"))
    assert left_without(state, "a", ("b",)) == left_without(state, "b", ("b",)) == ""
