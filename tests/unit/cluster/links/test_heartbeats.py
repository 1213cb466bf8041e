"""Which links a node pings, and when they time out."""

import pytest

from sprawl.cluster.links.heartbeats import IN_USE, PONG, RECEIVED, Actions, Heartbeats
from sprawl.limits import (
    LINK_LATE_HEARTBEATS_MAX,
    LINK_SILENT_HEARTBEATS_MAX,
    LINK_SUSPECT_HEARTBEATS_MAX,
    LINK_UNACKED_HEARTBEATS_MAX,
)


class Node:
    """One of the nodes in ``members``, of which a to c vote."""

    def __init__(self, name: str = "e", leader: str | None = "a", members: str = "abcde") -> None:
        self.heartbeats = Heartbeats(name)
        self.heartbeats.set_raft_roles(leader, frozenset("abc"))
        self.peers, self.pinged = members.replace(name, ""), ""
        for peer in self.peers:
            self.heartbeats.link_up(peer)

    def tick(self, *, is_late: bool = False, **flags: int) -> Actions:
        """Run a heartbeat. Peers have answered their pings, unless ``flags`` names them."""
        activity = {peer: RECEIVED | PONG if peer in self.pinged else 0 for peer in self.peers}
        actions = self.heartbeats.tick(activity | flags, is_late=is_late)
        self.pinged = "".join(sorted(actions.ping))
        return actions

    def ticks_until_closed(self, peer: str, *, is_late: bool = False) -> int:
        return next(n for n in range(1, 99) if self.tick(is_late=is_late, **{peer: 0}).close)


def test_idle_member_of_a_large_cluster_pings_only_the_leader() -> None:
    node = Node(members="abcdef")
    assert all(node.tick() == (["a"], [], []) for _ in range(50))
    assert not node.heartbeats.overdue


def test_small_cluster_sends_keepalive_pings_on_links_without_input() -> None:
    node = Node()
    pinged = ["".join(sorted(node.tick(b=RECEIVED).ping)) for _ in range(8)]
    assert pinged == ["a", "a", "acd", "a"] * 2
    assert not node.heartbeats.unresponsive


def test_leader_pings_the_voters_and_a_member_whose_pings_stop() -> None:
    node = Node("a")
    node.tick(d=RECEIVED)
    assert node.pinged == "bce"


def test_link_is_pinged_only_while_it_is_in_use() -> None:
    node = Node()
    assert sorted(node.tick(d=IN_USE).ping) == ["a", "d"]
    assert node.tick().ping == ["a"]


def test_peer_that_sends_but_cannot_receive_becomes_unresponsive() -> None:
    node = Node(members="abcdef")
    for _ in range(LINK_UNACKED_HEARTBEATS_MAX + 1):
        assert not node.heartbeats.unresponsive
        node.tick(a=RECEIVED)
    assert (node.heartbeats.unresponsive, node.pinged) == ({"a"}, "abc")
    node.tick()
    assert not node.heartbeats.unresponsive


@pytest.mark.parametrize(
    ("leader", "peer", "count"),
    [
        ("a", "a", LINK_SILENT_HEARTBEATS_MAX),
        (None, "a", LINK_SUSPECT_HEARTBEATS_MAX),
        (None, "d", LINK_SILENT_HEARTBEATS_MAX),
    ],
)
def test_only_voters_time_out_sooner_in_an_election(leader, peer, count) -> None:
    node = Node(leader=leader)
    node.tick(d=IN_USE)
    assert node.ticks_until_closed(peer) == count


def test_replaced_process_times_out_sooner_unless_it_responds() -> None:
    node = Node()
    for _ in range(LINK_SILENT_HEARTBEATS_MAX):
        node.heartbeats.shorten_timeout("d")
        assert not node.tick().close
    node.heartbeats.shorten_timeout("d")
    assert node.ticks_until_closed("d") == LINK_SUSPECT_HEARTBEATS_MAX


def test_stalled_node_blames_no_peer() -> None:
    node = Node(leader=None)
    node.tick()
    for _ in range(LINK_LATE_HEARTBEATS_MAX):
        assert node.tick(is_late=True, a=0, b=0, c=0)[1:] == ([], [])
        assert not node.heartbeats.overdue


def test_node_that_is_always_late_still_detects_a_failure() -> None:
    node = Node()
    node.tick()
    expected = (LINK_LATE_HEARTBEATS_MAX + 1) * LINK_SILENT_HEARTBEATS_MAX
    assert node.ticks_until_closed("a", is_late=True) == expected
