"""Pattern containment and the default of denying."""

from itertools import product

import pytest

from sprawl._native import pattern_matches, valid_pattern
from sprawl.broker.operation_table.permissions import authorize
from sprawl.errors import NotAllowed
from sprawl.security import rights
from sprawl.security.claims import merge_rights
from sprawl.security.principal import Principal
from tests.unit.security.topic_names import names


def test_a_pattern_is_allowed_exactly_if_all_its_topics_are():
    topics = names("abc", 4)
    matches = {
        pattern: {topic for topic in topics if pattern_matches(pattern, topic)}
        for pattern in filter(valid_pattern, names("ab*>", 3))
    }
    for granted, requested in product(matches, repeat=2):
        is_allowed = rights.may_read(Principal("p", read=(granted,)), requested)
        assert is_allowed == (matches[requested] <= matches[granted]), (granted, requested)


@pytest.mark.parametrize("prefix", ["a", "ab", "a.a", "b.ab"])
def test_a_prefix_allows_a_pattern_exactly_if_all_its_topics_start_with_it(prefix):
    principal, topics = Principal("p", read=(f"{prefix}*",)), names(("a", "ab", "b"), 4)
    for requested in filter(valid_pattern, names(("a", "ab", "b", "*", ">"), 3)):
        matched = [topic for topic in topics if pattern_matches(requested, topic)]
        is_allowed = rights.may_read(principal, requested)
        assert is_allowed == all(topic.startswith(prefix) for topic in matched), requested


def test_the_prefixes_of_two_jwt_subjects_never_overlap():
    rules = [Principal("sub=*", manage=("{sub}-*",)), Principal("a=b", manage=("x.{sub}_*",))]
    assert merge_rights("ann", 1, rules).manage == ("ann-*", "x.ann_*")
    assert merge_rights("ann-b", 1, rules).manage == ("x.ann-b_*",)


@pytest.mark.parametrize("topic", ["$sys.config", "~redrive.1"])
def test_wildcards_do_not_cover_internal_topics(topic):
    assert not rights.may_describe(
        Principal("p", read=(">",), publish=("*.*",), manage=("~*",)), topic
    )


@pytest.mark.parametrize(
    ("pattern", "name", "expected"),
    [("a-*", "a-b.c", True), ("a", "ab", False), ("a?", "ab", False), ("[a]", "[a]", True)],
)
def test_only_the_asterisk_is_special_in_subscription_rights(pattern, name, expected):
    assert rights.owns_subscription(Principal("p", subscriptions=(pattern,)), name) == expected


def test_a_route_without_a_permission_denies_even_an_admin():
    with pytest.raises(NotAllowed, match="declares no permission"):
        authorize(Principal("root", admin=True), None, {}, None)
