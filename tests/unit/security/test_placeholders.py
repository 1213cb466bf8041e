"""Claim placeholders never give two users the same names."""

from fnmatch import fnmatchcase
from itertools import permutations, product
from types import SimpleNamespace

import pytest

from sprawl._native import pattern_covers
from sprawl.broker.transactions.access import may_use_id
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.placeholders import expand
from sprawl.security.rules import parse_rules
from tests.support.fakes.clock import ManualClock

VALUES = ["a", "a-a", "a-", "-a", "a_a", "a.a", "61", "*", "a|"]


@pytest.mark.parametrize("is_topic", [True, False])
@pytest.mark.parametrize(
    "pattern", ["{org}-{sub}", "{org}.{sub}-*", "x{org}_{sub}.*", "{org:hex}-{sub:hex}-*"]
)
def test_different_values_get_disjoint_names(pattern, is_topic):
    parse_rules(f"jwt sub=* read={pattern} subscription={pattern}")
    users = [{"org": org, "sub": sub} for org, sub in product(VALUES, repeat=2)]
    granted = [one for user in users if (one := expand(pattern, user, is_topic=is_topic))]
    assert len(granted) >= (len(users) if ":hex" in pattern else 2)
    for own, other in permutations(granted, 2):
        name = other.replace("*", "a")
        assert not (pattern_covers(own, name) if is_topic else fnmatchcase(name, own))


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("fetch={org}{sub}", "after {org}"),
        ("fetch={sub:hex}*", "after {sub:hex}"),
        ("subscription={org}*", "after {org}"),
        ("subscription=*-{org}", "before {org}"),
        ("fetch=u.{sub}.>\njwt a=b publish=u.{sub:hex}.x", "line 2.*same topics"),
        ("subscription={sub},{org}", "same subscriptions"),
        ("fetch=u.{}", "not a topic"),
    ],
)
def test_ambiguous_rules_are_rejected(options, error):
    with pytest.raises(ValueError, match=error):
        parse_rules(f"jwt sub=* {options}")


def test_a_publisher_cannot_take_a_transactional_id_that_a_claim_granted():
    rules = parse_rules("jwt sub=ann read=in subscription={org}\njwt sub=bob publish=out")
    auth = RuleAuthenticator(rules.values(), ManualClock(0), list)
    publisher = auth.current_rights("jwt:bob")
    assert not may_use_id(publisher, auth, "acme", SimpleNamespace(owner="jwt:ann"))
    assert may_use_id(publisher, auth, "acme", SimpleNamespace(owner="jwt:revoked"))
