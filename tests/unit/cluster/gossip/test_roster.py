"""How the member list handles false or outdated updates from authenticated peers."""

from collections import Counter

import pytest
from msgspec.structs import replace

from sprawl.cluster.gossip import LAN, Member, State
from sprawl.cluster.gossip.messages import Update
from sprawl.cluster.gossip.roster import Roster
from sprawl.cluster.gossip.suspicion import Health
from sprawl.limits import (
    GOSSIP_INCARNATION_JUMP_MAX,
    GOSSIP_INCARNATION_MAX,
    MEMBERS_COUNT_MAX,
)
from sprawl.system.clock import SECOND_NS

ME = Member("me", 5, "alive", ("10.0.0.1", 7946), b"mine")
OTHERS = [Member(f"n{n}", 5, "alive", (f"10.0.0.{n + 2}", 7946), b"its") for n in range(4)]
N0 = OTHERS[0]


@pytest.fixture
def roster() -> Roster:
    found = Roster(ME, LAN, Health(), Counter())
    for member in OTHERS:
        found.merge(Update(member), member.node_id, 0)
    found.changes.clear()
    return found


def state(roster: Roster, node_id: str = "n0") -> State | None:
    member = roster.get(node_id)
    return member.state if member else None


@pytest.mark.parametrize("lie", ["suspect", "dead", "left"])
def test_node_refutes_false_reports_about_itself(roster: Roster, lie: State) -> None:
    roster.merge(Update(replace(ME, state=lie, incarnation=7, meta=b"")), "n1", 0)
    assert roster.me == replace(ME, incarnation=8)
    assert "me" in roster.broadcasts


def test_outdated_report_does_not_change_the_incarnation(roster: Roster) -> None:
    roster.merge(Update(replace(ME, state="dead", incarnation=4)), "n1", 0)
    assert roster.me == ME


@pytest.mark.parametrize("lie", ["suspect", "dead"])
def test_peer_reports_alone_do_not_declare_a_member_dead(roster: Roster, lie: State) -> None:
    update = Update(replace(N0, state=lie, meta=b""), ("n1", "n2", "n3"))
    for _ in range(3):
        roster.merge(update, "n1", 0)
    roster.tick(2 * SECOND_NS - 1)
    assert state(roster) == "suspect"
    roster.merge(Update(replace(N0, incarnation=6)), "n2", 0)
    roster.tick(100 * SECOND_NS)
    assert roster.get("n0") == replace(N0, incarnation=6)


def test_unconfirmed_suspicion_has_the_longest_timeout(roster: Roster) -> None:
    roster.merge(Update(replace(N0, state="suspect", meta=b""), ("n1",)), "n1", 0)
    roster.tick(8 * SECOND_NS - 1)
    assert state(roster) == "suspect"
    roster.tick(8 * SECOND_NS)
    assert state(roster) == "dead"


def test_each_confirmation_makes_a_suspicion_shorter(roster: Roster) -> None:
    ends = []
    for accuser in ("n1", "n1", "n2", "n3"):
        roster.merge(Update(replace(N0, state="suspect", meta=b""), (accuser,)), accuser, 0)
        ends.append(roster.next_end_ns())
    assert ends[0] == ends[1] == 8 * SECOND_NS
    assert 2 * SECOND_NS < (ends[2] or 0) < 8 * SECOND_NS
    assert ends[3] == 2 * SECOND_NS


def test_stale_alive_record_does_not_revive_a_dead_member(roster: Roster) -> None:
    roster.accuse("n0", 0)
    roster.tick(100 * SECOND_NS)
    assert state(roster) == "dead"
    roster.merge(Update(N0), "n1", 0)
    roster.merge(Update(replace(N0, incarnation=3)), "n1", 0)
    assert state(roster) == "dead"


@pytest.mark.parametrize("reported", ["alive", "suspect", "dead", "left"])
def test_large_incarnation_jump_is_ignored(roster: Roster, reported: State) -> None:
    leap = 5 + GOSSIP_INCARNATION_JUMP_MAX + 1
    for member in (N0, ME):
        roster.merge(Update(replace(member, state=reported, incarnation=leap)), "n1", 0)
    assert roster.get("n0") == N0
    assert roster.me == ME
    roster.raise_incarnation(leap)
    assert roster.me == ME


def test_members_own_record_overrides_a_bogus_first_incarnation(roster: Roster) -> None:
    liar = Member("new", GOSSIP_INCARNATION_MAX, "alive", ("10.0.0.9", 7946))
    roster.merge(Update(liar), "n1", 0)
    truth = replace(liar, incarnation=0)
    roster.merge(Update(truth), "n1", 0)
    assert roster.get("new") == liar
    roster.merge(Update(truth), "new", 0)
    assert roster.get("new") == truth


def test_unknown_dead_member_is_not_added(roster: Roster) -> None:
    for reported in ("dead", "left"):
        roster.merge(Update(Member("new", 1, reported, ("10.0.0.9", 7946))), "n1", 0)
    assert roster.get("new") is None


def test_duplicate_id_is_distinguished_from_an_address_change(roster: Roster) -> None:
    elsewhere = ("10.0.0.77", 7946)
    roster.merge(Update(replace(ME, incarnation=6, address=elsewhere)), "n1", 0)
    assert roster.duplicate_ids == []
    for incarnation in (8, 10):
        roster.merge(Update(replace(ME, incarnation=incarnation, address=elsewhere)), "n1", 0)
    assert roster.duplicate_ids == [elsewhere]


def test_full_roster_evicts_the_longest_dead_member(roster: Roster) -> None:
    for number in range(MEMBERS_COUNT_MAX):
        roster.merge(Update(Member(f"m{number}", 0, "alive", ("10.0.0.9", 1))), "n1", 0)
    assert len(roster.others()) == MEMBERS_COUNT_MAX - 1
    for at, name in enumerate(("n2", "n1")):
        roster.accuse(name, at)
        roster.tick(100 * SECOND_NS + at)
    roster.merge(Update(Member("new", 0, "alive", ("10.0.0.9", 1))), "n3", 0)
    assert roster.get("n2") is None
    assert state(roster, "n1") == "dead"
    assert state(roster, "new") == "alive"


def test_the_dead_are_forgotten_after_a_day(roster: Roster) -> None:
    roster.accuse("n0", 0)
    roster.tick(10 * SECOND_NS)
    roster.forget_old(86_400 * SECOND_NS)
    assert state(roster) == "dead"
    roster.forget_old(86_410 * SECOND_NS)
    assert roster.get("n0") is None


def test_live_member_cannot_be_forgotten(roster: Roster) -> None:
    roster.forget("n0")
    assert roster.get("n0") == N0


def test_change_is_reported_once(roster: Roster) -> None:
    roster.merge(Update(replace(N0, incarnation=6)), "n0", 0)
    assert roster.changes == []
    roster.merge(Update(replace(N0, incarnation=7, meta=b"new")), "n0", 0)
    roster.merge(Update(replace(N0, incarnation=7, meta=b"new")), "n1", 0)
    assert [member.meta for member in roster.changes] == [b"new"]
