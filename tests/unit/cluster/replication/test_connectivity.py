"""Who has no link to whom, and what follows from it."""

from sprawl.cluster.replication.connectivity import LinkMonitor, decode_apart, encode_apart, relays
from sprawl.limits import GOSSIP_META_BYTES_MAX, REPLICA_APART_TICKS, REPLICA_LOST_TICKS

ALL = frozenset("abcd")


def test_who_is_missing_is_known_after_some_looks_and_lost_after_more() -> None:
    links = LinkMonitor()
    for tick in range(1, REPLICA_LOST_TICKS + 1):
        links.tick({"a", "b"}, {"a"}, ALL)
        assert links.unreachable == ({"b"} if tick >= REPLICA_APART_TICKS else set())
        assert links.lost == ({"b"} if tick >= REPLICA_LOST_TICKS else set())
    links.tick({"a"}, {"a"}, ALL)
    assert links.lost == {"b"}, "it is suspected, and may live"
    links.tick({"a"}, {"a"}, {"a"})
    assert not links.unreachable
    links.tick({"a", "b"}, {"a"}, ALL)
    assert not links.unreachable, "it is counted anew"


def test_who_reaches_more_of_those_that_matter_shall_lead() -> None:
    links = LinkMonitor()
    for _ in range(REPLICA_APART_TICKS):
        links.tick(ALL, {"a", "b"}, ALL)
    reports = {"a": frozenset("c"), "b": frozenset("cd"), "c": None}
    assert links.better_connected(reports, {"b"}, ALL) is None, "it lacks as many"
    assert links.better_connected(reports, {"a", "b"}, ALL) == "a"
    assert links.better_connected(reports, {"a", "b"}, {"a", "b", "c"}) is None, (
        "nobody needs the others"
    )
    assert links.better_connected(reports, {"c"}, ALL) is None, "it does not say"
    assert links.better_connected(reports, (), ALL) is None


def test_who_misses_nobody_shall_lead_once_a_living_node_is_lost() -> None:
    links, reports = (
        LinkMonitor(),
        {"a": frozenset[str](), "b": frozenset("d"), "c": None, "d": None},
    )
    for _ in range(REPLICA_LOST_TICKS):
        assert links.fully_connected(reports, "abc") is None, (
            "it may not have said yet that it does"
        )
        links.tick(ALL, {"a", "b", "c"}, ALL)
    assert links.fully_connected(reports, "abc") == "a"
    assert links.fully_connected(reports, "bc") is None
    assert links.fully_connected({"a": frozenset()}, "abc") is None, (
        "it is suspected, and may be gone"
    )


def test_requests_go_through_whoever_says_that_it_has_a_link_to_both() -> None:
    reports = {"a": frozenset("x"), "b": frozenset("z"), "c": frozenset[str](), "d": None}
    assert relays({"x", "y"}, reports, ["a", "b", "c", "d"]) == {"x": "c", "y": "c"}
    assert relays({"x", "z"}, reports, ["a", "b", "d"]) == {"x": "b", "z": "a"}
    assert relays({"x"}, reports, ["a", "d"]) == {}


def test_what_gossip_carries_is_bounded_and_names_voters_and_holders_first() -> None:
    for few in (set[str](), {"a", "b"}):
        assert decode_apart(encode_apart(few)) == few
    many = {f"node-{number:>03}" + 50 * "x" for number in range(100)}
    *_, storage_node, last = sorted(many)
    encoded = encode_apart(many, {last}, {storage_node})
    assert len(encoded) <= GOSSIP_META_BYTES_MAX
    found = decode_apart(encoded)
    assert found is not None
    assert {last, storage_node} < found < many
    assert len(found) > 5


def test_what_another_version_says_besides_is_passed_over_and_garbage_says_nothing() -> None:
    assert decode_apart(b"\x92\x91\xa1a\x07") == {"a"}
    for encoded in (
        b"",
        b"\x90",
        b"\x00",
        b"\xff\xff",
        b"\x91\x91\xa1 ",
        b"\x91" * 400,
        b"\x91\x91\xa1\xff",
    ):
        assert decode_apart(encoded) is None


def test_who_is_suspected_already_when_its_link_ends_is_missed_too() -> None:
    links = LinkMonitor()
    links.tick(alive="ab", connected="ab", not_dead="abc")
    links.tick(alive="a", connected="ab", not_dead="abc")
    for _ in range(REPLICA_APART_TICKS):
        links.tick(alive="a", connected="a", not_dead="abc")
    assert links.unreachable == {"b"}
    links.tick(alive="a", connected="a", not_dead="ac")
    assert not links.unreachable
