"""Detection of partial partitions, and the choice of leaders and relays."""

from sprawl.cluster.replication.leadership.connectivity import (
    LinkMonitor,
    decode_link_report,
    encode_link_report,
    relays,
)
from sprawl.limits import GOSSIP_META_BYTES_MAX, REPLICA_FAILOVER_TICKS, REPLICA_PARTITIONED_TICKS

ALL = frozenset("abcd")


def test_disconnected_peer_becomes_unreachable_and_later_lost() -> None:
    links = LinkMonitor()
    for tick in range(1, REPLICA_FAILOVER_TICKS + 1):
        links.tick({"a", "b"}, {"a"}, ALL)
        assert links.unreachable == ({"b"} if tick >= REPLICA_PARTITIONED_TICKS else set())
        assert links.lost == ({"b"} if tick >= REPLICA_FAILOVER_TICKS else set())
    links.tick({"a"}, {"a"}, ALL)
    assert links.lost == {"b"}, "a suspected peer may be alive"
    links.tick({"a"}, {"a"}, {"a"})
    assert not links.unreachable
    links.tick({"a", "b"}, {"a"}, ALL)
    assert not links.unreachable, "the counter restarts"


def test_candidate_that_reaches_more_needed_nodes_is_preferred() -> None:
    links = LinkMonitor()
    for _ in range(REPLICA_PARTITIONED_TICKS):
        links.tick(ALL, {"a", "b"}, ALL)
    reports = {"a": frozenset("c"), "b": frozenset("cd"), "c": None}
    assert links.better_connected(reports, {"b"}, ALL) is None, "b is no better connected"
    assert links.better_connected(reports, {"a", "b"}, ALL) == "a"
    assert links.better_connected(reports, {"a", "b"}, {"a", "b", "c"}) is None, "d is not needed"
    assert links.better_connected(reports, {"c"}, ALL) is None, "c has not reported"
    assert links.better_connected(reports, (), ALL) is None


def test_fully_connected_candidate_is_chosen_once_a_live_peer_is_lost() -> None:
    links, reports = (
        LinkMonitor(),
        {"a": frozenset[str](), "b": frozenset("d"), "c": None, "d": None},
    )
    for _ in range(REPLICA_FAILOVER_TICKS):
        assert links.fully_connected(reports, "abc") is None, "the report may be stale"
        links.tick(ALL, {"a", "b", "c"}, ALL)
    assert links.fully_connected(reports, "abc") == "a"
    assert links.fully_connected(reports, "bc") is None
    assert links.fully_connected({"a": frozenset()}, "abc") is None, "a suspected peer may be dead"


def test_relay_is_a_peer_connected_to_both_nodes() -> None:
    reports = {"a": frozenset("x"), "b": frozenset("z"), "c": frozenset[str](), "d": None}
    assert relays({"x", "y"}, reports, ["a", "b", "c", "d"]) == {"x": "c", "y": "c"}
    assert relays({"x", "z"}, reports, ["a", "b", "d"]) == {"x": "b", "z": "a"}
    assert relays({"x"}, reports, ["a", "d"]) == {}


def test_report_is_truncated_keeping_voters_and_storage_nodes() -> None:
    for few in (set[str](), {"a", "b"}):
        assert decode_link_report(encode_link_report(few)) == few
    many = {f"node-{number:>03}" + 50 * "x" for number in range(100)}
    *_, storage_node, last = sorted(many)
    encoded = encode_link_report(many, {last}, {storage_node})
    assert len(encoded) <= GOSSIP_META_BYTES_MAX
    found = decode_link_report(encoded)
    assert found is not None
    assert {last, storage_node} < found < many
    assert len(found) > 5


def test_extra_report_fields_are_ignored_and_garbage_decodes_to_none() -> None:
    assert decode_link_report(b"\x92\x91\xa1a\x07") == {"a"}
    for encoded in (
        b"",
        b"\x90",
        b"\x00",
        b"\xff\xff",
        b"\x91\x91\xa1 ",
        b"\x91" * 400,
        b"\x91\x91\xa1\xff",
    ):
        assert decode_link_report(encoded) is None


def test_peer_suspected_before_disconnecting_becomes_unreachable() -> None:
    links = LinkMonitor()
    links.tick(alive="ab", connected="ab", not_dead="abc")
    links.tick(alive="a", connected="ab", not_dead="abc")
    for _ in range(REPLICA_PARTITIONED_TICKS):
        links.tick(alive="a", connected="a", not_dead="abc")
    assert links.unreachable == {"b"}
    links.tick(alive="a", connected="a", not_dead="ac")
    assert not links.unreachable
