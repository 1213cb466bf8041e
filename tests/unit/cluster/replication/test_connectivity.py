"""Who has no link to whom, and what follows from it."""

from sprawl.cluster.replication.connectivity import Apart, decode_apart, encode_apart, relays
from sprawl.limits import GOSSIP_META_BYTES_MAX, REPLICA_APART_TICKS, REPLICA_LOST_TICKS

ALL = frozenset("abcd")


def test_who_is_missing_is_known_after_some_looks_and_lost_after_more() -> None:
    apart = Apart()
    for look in range(1, REPLICA_LOST_TICKS + 1):
        apart.look({"a", "b"}, {"a"}, ALL)
        assert apart.known == ({"b"} if look >= REPLICA_APART_TICKS else set())
        assert apart.lost == ({"b"} if look >= REPLICA_LOST_TICKS else set())
    apart.look({"a"}, {"a"}, ALL)
    assert apart.lost == {"b"}, "it is suspected, and may live"
    apart.look({"a"}, {"a"}, {"a"})
    assert not apart.known
    apart.look({"a", "b"}, {"a"}, ALL)
    assert not apart.known, "it is counted anew"


def test_who_reaches_more_of_those_that_matter_shall_lead() -> None:
    apart = Apart()
    for _ in range(REPLICA_APART_TICKS):
        apart.look(ALL, {"a", "b"}, ALL)
    words = {"a": frozenset("c"), "b": frozenset("cd"), "c": None}
    assert apart.better(words, {"b"}, ALL) is None, "it lacks as many"
    assert apart.better(words, {"a", "b"}, ALL) == "a"
    assert apart.better(words, {"a", "b"}, {"a", "b", "c"}) is None, "nobody needs the others"
    assert apart.better(words, {"c"}, ALL) is None, "it does not say"
    assert apart.better(words, (), ALL) is None


def test_who_misses_nobody_shall_lead_once_a_living_node_is_lost() -> None:
    apart, words = Apart(), {"a": frozenset[str](), "b": frozenset("d"), "c": None, "d": None}
    for _ in range(REPLICA_LOST_TICKS):
        assert apart.linked_to_all(words, "abc") is None, "it may not have said yet that it does"
        apart.look(ALL, {"a", "b", "c"}, ALL)
    assert apart.linked_to_all(words, "abc") == "a"
    assert apart.linked_to_all(words, "bc") is None
    assert apart.linked_to_all({"a": frozenset()}, "abc") is None, (
        "it is suspected, and may be gone"
    )


def test_requests_go_through_whoever_says_that_it_has_a_link_to_both() -> None:
    words = {"a": frozenset("x"), "b": frozenset("z"), "c": frozenset[str](), "d": None}
    assert relays({"x", "y"}, words, ["a", "b", "c", "d"]) == {"x": "c", "y": "c"}
    assert relays({"x", "z"}, words, ["a", "b", "d"]) == {"x": "b", "z": "a"}
    assert relays({"x"}, words, ["a", "d"]) == {}


def test_what_gossip_carries_is_bounded_and_names_voters_and_holders_first() -> None:
    for few in (set[str](), {"a", "b"}):
        assert decode_apart(encode_apart(few)) == few
    many = {f"node-{number:>03}" + 50 * "x" for number in range(100)}
    *_, holder, last = sorted(many)
    told = encode_apart(many, {last}, {holder})
    assert len(told) <= GOSSIP_META_BYTES_MAX
    found = decode_apart(told)
    assert found is not None
    assert {last, holder} < found < many
    assert len(found) > 5


def test_what_another_version_says_besides_is_passed_over_and_garbage_says_nothing() -> None:
    assert decode_apart(b"\x92\x91\xa1a\x07") == {"a"}
    for told in (
        b"",
        b"\x90",
        b"\x00",
        b"\xff\xff",
        b"\x91\x91\xa1 ",
        b"\x91" * 400,
        b"\x91\x91\xa1\xff",
    ):
        assert decode_apart(told) is None


def test_who_is_suspected_already_when_its_link_ends_is_missed_too() -> None:
    apart = Apart()
    apart.look(living="ab", linked="ab", there="abc")
    apart.look(living="a", linked="ab", there="abc")
    for _ in range(REPLICA_APART_TICKS):
        apart.look(living="a", linked="a", there="abc")
    assert apart.known == {"b"}
    apart.look(living="a", linked="a", there="ac")
    assert not apart.known
