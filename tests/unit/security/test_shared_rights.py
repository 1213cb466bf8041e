"""The bindings of ``User:*``, placeholders, older passwords and the masking of tokens."""

import msgspec
import pytest

from sprawl.clock import SystemClock
from sprawl.errors import Unavailable
from sprawl.node.logs import escaped
from sprawl.security import rights
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.claims import merge_rights
from sprawl.security.principal import Principal
from sprawl.security.rules import generate_token, hash_token, parse_rules
from sprawl.security.scram import Verifier
from sprawl.security.users import UserRecord, older_secrets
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


@pytest.mark.parametrize(
    ("present", "fields", "changed", "older"),
    [
        ([], {}, [SHA512], ()),
        ([SHA256, SHA512], {}, [SHA512], (SHA256,)),
        ([SHA256, SHA512], {}, [SHA256, SHA512], ()),
        ([SHA256, SHA512], {"older_secrets": (SHA256,)}, [SHA256], ()),
        ([SHA256, SHA512], {"sha256": "x"}, [SHA256, SHA512], ("token",)),
        ([SHA256], {}, [SHA512], (SHA256,)),
        ([SHA256], {"password_set_at_s": 9_990}, [SHA512], ()),
    ],
)
def test_secrets_that_a_new_password_leaves_valid(present, fields, changed, older):
    verifiers = tuple(Verifier.mock(one, "u", b"key") for one in present)
    assert older_secrets(UserRecord("u", verifiers=verifiers, **fields), changed, 10_000) == older


def test_logs_mask_tokens_but_not_metric_names():
    token, jwt = generate_token(), "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhIn0.c2ln"
    assert escaped(f"/v1/users/{token}:rotate {jwt}") == "/v1/users/***:rotate ***"
    assert token[10:30] not in escaped(token, 40)
    name = "sprawl_subscription_dead_letter_depth_messages_total"
    assert escaped(name) == name
