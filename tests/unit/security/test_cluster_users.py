"""The cluster's users in the authenticator."""

import pytest

from sprawl.errors import Unavailable
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal import Principal
from sprawl.security.rules import hash_token, parse_rules
from sprawl.security.users import Rights, UserRecord, decode_user, encode_user
from sprawl.system.clock import SystemClock

RIGHTS = Rights(read=("shop.>",), subscriptions=("shop-*",))


@pytest.fixture
def auth():
    rules = parse_rules(f"token ops admin sha256={hash_token('from file')}").values()
    auth = RuleAuthenticator(rules, SystemClock(), lambda: [b"key"])
    for name in ("shop", "ops"):
        auth.put_user(
            name, decode_user(encode_user(UserRecord(name, RIGHTS, sha256=hash_token(name))))
        )
    return auth


def test_the_auth_file_overrides_a_stored_user(auth):
    assert auth.authenticate_token("ops") is None
    assert auth.authenticate_token("from file").admin
    auth.use_rules(())
    assert not auth.authenticate_token("ops").admin


def test_names_stay_reserved_until_their_last_user_is_removed(auth):
    for name, is_reserved in (("shop", True), ("ops", False)):
        auth.put_user(name, None)
        assert auth.is_granted_to_others(Principal("other"), "shop-1") == is_reserved
        assert auth.is_reserved_by_others(Principal("other"), "shop.a") == is_reserved


def test_an_expired_copy_neither_accepts_nor_revokes_users(auth):
    ticket, _ = auth.issue_ticket(auth.authenticate_token("shop"), "shop", ["shop.a"], "", 60)
    auth.has_current_users = False
    assert auth.authenticate_token("shop") is auth.authenticate_ticket(ticket) is None
    assert not auth.is_revoked("shop")
    with pytest.raises(Unavailable):
        auth.current_rights("shop")
    assert auth.current_rights("ops").admin


def test_no_right_that_a_deny_could_limit_applies_before_the_first_copy(auth):
    lines = (
        f"token {name} {options} sha256={hash_token(name + ' in file')}"
        for name, options in (
            ("ops", "admin"),
            ("metrics", "monitor describe=>"),
            ("app", "read=cards"),
        )
    )
    auth.use_rules(parse_rules("\n".join([*lines, "jwt sub=* read=cards"])).values())
    auth.has_current_users = auth.has_loaded_users = False
    assert auth.authenticate_token("ops in file").admin
    assert auth.authenticate_token("metrics in file").monitor
    assert auth.authenticate_token("app in file") is None
    for name in ("app", "jwt:ann"):
        assert not auth.is_revoked(name)
        with pytest.raises(Unavailable):
            auth.current_rights(name)

    # An expired copy still has the denials.
    auth.has_loaded_users = True
    assert auth.authenticate_token("app in file").read == ("cards",)
    assert auth.current_rights("jwt:ann").read == ("cards",)


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ("read=jobs expires=2100-01-01", "app"),
        ("read=jobs", "app.previous"),
        ("read=other expires=2100-01-01", "app.previous"),
    ],
)
def test_only_the_line_of_a_rotation_stands_for_the_current_user(auth, options, name):
    text = (
        f"token app read=jobs sha256={hash_token('new')}\n"
        f"token app.previous {options} sha256={hash_token('old')}"
    )
    auth.use_rules(parse_rules(text).values())
    assert auth.authenticate_token("old").name == name


def test_only_a_certificate_needs_no_secret(auth):
    for name in ("shop", "cert:shop"):
        auth.put_user(name, UserRecord(name, RIGHTS))
    assert auth.is_revoked("shop")
    assert auth.authenticate_certificate("shop").name == "cert:shop"
