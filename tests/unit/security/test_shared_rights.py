"""The bindings of ``User:*``, placeholders, older passwords and the masking of tokens."""

import msgspec
import pytest

from sprawl.errors import Unavailable
from sprawl.node.logs import escaped
from sprawl.security import rights
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.claims import merge_rights
from sprawl.security.principal import Principal
from sprawl.security.rules import generate_token, hash_token, parse_rules
from sprawl.security.scram import Verifier
from sprawl.security.users import UserRecord, with_verifiers
from sprawl.system.clock import SystemClock
from tests.support.kafka.acls import binding

SHA256, SHA512 = "SCRAM-SHA-256", "SCRAM-SHA-512"


def authenticator(count):
    rules = parse_rules("jwt sub=* read=>").values()
    auth = RuleAuthenticator(rules, SystemClock(), lambda: [b"key"])
    texts = [f"allow read topic t{number}" for number in range(count)] + ["deny read topic t0"]
    auth.put_user("*", UserRecord("*", acls=tuple(map(binding, texts))))
    auth.put_user("shop", UserRecord("shop", sha256=hash_token("shop")))
    return auth


def test_a_forwarded_principal_shares_the_receivers_bindings():
    sender, receiver = authenticator(4_000), authenticator(4_000)
    principal = sender.authenticate_token("shop")
    encoded = msgspec.json.encode(sender.forwarding.for_peer(principal))
    assert len(encoded) < 1_000
    for data in (encoded, msgspec.json.encode(principal)):
        received = receiver.forwarding.from_peer(msgspec.json.decode(data, type=Principal))
        assert received == principal
        assert received.acls[-1] is receiver.shared_acls and received.policy is receiver.policy
    with pytest.raises(Unavailable):
        authenticator(3_999).forwarding.from_peer(msgspec.json.decode(encoded, type=Principal))


def test_a_jwt_is_subject_to_denials():
    principal = authenticator(2).current_rights("jwt:ann")
    assert [rights.may_read(principal, one) for one in ("t0", "t1", "x")] == [False, True, True]


@pytest.mark.parametrize(("subject", "is_granted"), [("ann", True), ("ann-b", False)])
def test_a_subject_cannot_contain_its_delimiter(subject, is_granted):
    rule = Principal("sub=*", subscriptions=("{sub}-*",))
    assert rights.owns_subscription(merge_rights(subject, 0, [rule]), "ann-b-1") == is_granted


def verifier(mechanism, password):
    return Verifier.mock(mechanism, password, b"key")


def verifiers(passwords):
    return tuple(verifier(*one) for one in passwords.items())


BOTH, LATER = {SHA256: "old", SHA512: "old"}, None


@pytest.mark.parametrize(
    ("start", "requests", "passwords", "older"),
    [
        (BOTH, [{SHA512: "new"}], {SHA512: "new"}, ()),
        (BOTH, [{SHA256: "a", SHA512: "a"}], {SHA256: "a", SHA512: "a"}, ()),
        (BOTH, [{SHA256: "a"}, {SHA512: "a"}], {SHA256: "a", SHA512: "a"}, ()),
        (BOTH, [{SHA256: "a"}, {SHA512: "a"}, {SHA512: "a"}], {SHA256: "a", SHA512: "a"}, ()),
        (BOTH, [{SHA256: "a"}, {SHA512: "a"}, {SHA256: "b"}], {SHA256: "b"}, ()),
        (BOTH, [{SHA256: None}], {SHA512: "old"}, ()),
        ({}, [{SHA256: "a"}, {SHA512: "a"}], {SHA256: "a", SHA512: "a"}, ()),
        ({SHA512: "old"}, [{SHA256: "a"}], {SHA256: "a", SHA512: "old"}, (SHA512,)),
        ({SHA512: "old"}, [{SHA256: "a"}, {SHA512: "a"}], {SHA256: "a", SHA512: "a"}, ()),
        ({SHA512: "old"}, [{SHA256: "old"}, LATER, {SHA512: "a"}], {SHA512: "a"}, ()),
    ],
)
def test_a_replaced_password_ends_in_every_mechanism(start, requests, passwords, older):
    record, now_s = UserRecord("u", verifiers=verifiers(start)), 10_000
    for request in requests:
        now_s += 3_600 if request is LATER else 1
        changes = {name: text and verifier(name, text) for name, text in (request or {}).items()}
        record = with_verifiers(record, changes, now_s)
    assert record.verifiers == verifiers(passwords)
    assert record.older_secrets == older


def test_a_token_ends_with_the_password_only_if_it_was_that_password():
    first, second = ({SHA256: verifier(SHA256, one)} for one in "ab")
    shared = UserRecord("u", sha256="x", verifiers=verifiers(BOTH))
    assert not with_verifiers(shared, first, 10_000).sha256
    assert (halved := with_verifiers(shared, {SHA512: None}, 10_000)).sha256
    assert not with_verifiers(halved, first, 10_001).sha256
    assert not with_verifiers(halved, {SHA256: None}, 10_001).sha256
    separate = with_verifiers(UserRecord("u", sha256="x"), first, 10_000)
    assert with_verifiers(separate, second, 20_000).sha256
    assert with_verifiers(separate, {SHA256: None}, 20_000).sha256


def test_logs_mask_tokens_but_not_metric_names():
    token, jwt = generate_token(), "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhIn0.c2ln"
    assert escaped(f"/v1/users/{token}:rotate {jwt}") == "/v1/users/***:rotate ***"
    assert token[10:30] not in escaped(token, 40)
    name = "sprawl_subscription_dead_letter_depth_messages_total"
    assert escaped(name) == name
