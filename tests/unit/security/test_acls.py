"""ACL verdicts on patterns, and their combination with a user's other rights."""

import random
from itertools import product

import msgspec
import pytest

from sprawl._native import pattern_matches, valid_pattern
from sprawl.broker.transactions.access import may_describe_id, may_use_id
from sprawl.delivery.groups.names import group_subscription_name
from sprawl.security import rights
from sprawl.security.acls import AclSet
from sprawl.security.principal import Principal, with_acls
from sprawl.security.rules import parse_rules
from tests.support.kafka.acls import binding
from tests.unit.security.topic_names import names


def acl_set(*texts):
    return AclSet(tuple(map(binding, texts)))


def user(*texts, **other_rights):
    return with_acls(Principal("p", **other_rights), acl_set(*texts), AclSet())


def test_a_name_gets_the_verdict_of_all_its_prefixes():
    words = ["".join(one) for length in range(1, 5) for one in product("ab", repeat=length)]
    rng = random.Random(1)
    for _ in range(50):
        allowed, denied = tuple(rng.sample(words, 6)), tuple(rng.sample(words, 3))
        principal = user(
            *(f"allow write topic {one}*" for one in allowed),
            *(f"deny all topic {one}*" for one in denied),
        )
        expected = [one for one in words if one.startswith(allowed) and not one.startswith(denied)]
        assert [one for one in words if rights.may_publish(principal, one)] == expected
        assert rights.may_publish_any(principal) == bool(expected)


@pytest.mark.parametrize("name", ["a", "a*", "a.*", "a.b", "a.a*", "b.ab.*", "a.b.a", "*"])
def test_a_pattern_is_allowed_exactly_if_all_its_topics_are(name):
    topics = names(("a", "ab", "b"), 4)
    for principal in (
        user(f"allow read topic {name}"),
        user(f"deny read topic {name}", read=(">",)),
    ):
        hidden = [one for one in topics if not rights.may_read(principal, one)]
        for pattern in filter(valid_pattern, names(("a", "ab", "b", "*", ">"), 3)):
            has_hidden = any(pattern_matches(pattern, one) for one in hidden)
            assert rights.may_read(principal, pattern) != has_hidden, pattern


def test_no_acl_covers_an_internal_topic_or_restricts_an_admin():
    assert not rights.may_read(
        user("allow all topic *", "allow all topic $*"), "$sys.subscriptions"
    )
    assert rights.may_read(user("deny all topic *", admin=True), "orders")


def test_a_legacy_groups_subscription_needs_every_group():
    def may_pull(*texts):
        principal = user("allow read topic t", *texts)
        return rights.may_consume(principal, group_subscription_name("secret"), ["t"])

    assert may_pull("allow read group *")
    assert not may_pull("allow read group g*")
    assert not may_pull("allow read group *", "deny read group secret")


def test_an_acl_does_not_widen_an_unrelated_right():
    principal = user("allow all topic t", "allow all cluster kafka-cluster", fetch=("other",))
    assert not rights.may_consume(principal, "any", ["t"])
    assert not may_use_id(principal, None, "any", None)
    assert not may_describe_id(principal, "any", "owner")
    assert not rights.is_admin(principal)


def test_a_forwarded_principal_keeps_its_acls():
    principal = user("deny read topic secret", read=(">",))
    assert not rights.may_read(principal, "secret")
    assert msgspec.json.decode(msgspec.json.encode(principal), type=Principal) == principal


def test_a_set_includes_another_unless_it_lacks_an_allow_or_adds_a_deny():
    ascending = [acl_set("deny read topic a"), acl_set(), acl_set("allow read topic a")]
    for (rank, one), (other_rank, other) in product(enumerate(ascending), repeat=2):
        assert one.includes(other) == (rank >= other_rank)


def test_a_rule_can_grant_group_names_with_a_colon():
    rule, _ = parse_rules(
        "certificate a read=t subscription=team:*\njwt a=b subscription={org}:*"
    ).values()
    assert rights.may_consume(rule.principal, "team:billing", ["t"])
    assert not rights.may_consume(rule.principal, "team-billing", ["t"])
