"""Tokens, certificates, JWTs and tickets, checked against rules."""

import time

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa

from sprawl.errors import InvalidRequest, NotAllowed
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.claims import matches
from sprawl.security.jwks import KeySet, parse_keys
from sprawl.security.jwt_verifier import JwtVerifier
from sprawl.security.principal import Principal, Quotas
from sprawl.security.rights import may_fetch
from sprawl.security.rules import NO_SUBSCRIPTIONS, hash_token, parse_rules
from sprawl.system.clock import SECOND_NS, rfc3339
from tests.support.fakes.clock import ManualClock
from tests.support.security.issuer import Issuer

RULES = {
    "token": f"token ada sha256={hash_token('secret')}",
    "certificate": "certificate ada",
    "jwt": "jwt sub=ada",
}
each_kind = pytest.mark.parametrize("kind", RULES)


class Setup:
    def __init__(self, folder):
        self.issuer, self.clock = Issuer(), ManualClock(time.time_ns())
        self.key_set = KeySet(None, folder / "keys")
        self.load_keys()
        self.ticket_keys = [b"key"]
        verifier = JwtVerifier(self.issuer.url, "sprawl", self.key_set, self.clock)
        self.auth = RuleAuthenticator((), self.clock, lambda: self.ticket_keys, verifier)

    def load_keys(self):
        self.key_set.keys = parse_keys(self.issuer.jwks())

    def use(self, text):
        self.auth.use_rules(parse_rules(text).values())

    def login(self, **claims):
        return self.auth.authenticate_token(self.issuer.sign(**claims))

    def ticket(self, kind, options, topics=("a.b",), subscription="", ttl_s=60):
        self.use(f"{RULES[kind]} {options}")
        token = {"token": "secret", "jwt": self.issuer.sign()}.get(kind, "")
        caller = self.auth.authenticate_token(token) or self.auth.authenticate_certificate("ada")
        return self.auth.issue_ticket(caller, token, topics, subscription, ttl_s)


@pytest.fixture
def env(tmp_path):
    return Setup(tmp_path)


def test_kinds_of_credentials_do_not_share_rules(env):
    env.use(f"{RULES['token']} admin\ncertificate bob monitor")
    ada = Principal("ada", admin=True, jwt_claims=(("$user_id", ""),))
    assert env.auth.authenticate_token("secret") == ada
    assert env.auth.authenticate_certificate("bob") == Principal("cert:bob", monitor=True)
    assert env.auth.authenticate_certificate("ada") is None
    assert not env.login().admin
    for text in ("", "bob", hash_token("secret"), "a.b.c", "..", "\udc80.é.", "W10.e30."):
        assert env.auth.authenticate_token(text) is None
        assert env.auth.authenticate_ticket(text) is None


@pytest.mark.parametrize(
    "claims",
    [
        *({name: None} for name in ("iss", "aud", "sub", "exp")),
        *({"exp": value} for value in (1, "soon", [], 1e18, float("inf"))),
        *({"sub": value} for value in ("", 5, "a\nb")),
        {"iss": "https://issuer"},
        {"aud": ["other"]},
        {"nbf": 2**33},
        {"padding": "x" * 20_000},
    ],
)
def test_invalid_claims_are_rejected(env, claims):
    assert env.login(aud=["other", "sprawl"]).name == "jwt:ada"
    assert env.login(**claims) is None


def test_only_signatures_by_the_issuer_are_accepted(env):
    key = rsa.generate_private_key(65537, 2048)
    keys = {"RS256": key, "PS512": key, "EdDSA": ed25519.Ed25519PrivateKey.generate()}
    for algorithm, key in keys.items():
        env.issuer.add_key(algorithm, key, algorithm)
        env.load_keys()
        assert env.login(key_id=algorithm).name == "jwt:ada"
    claims = jwt.decode(env.issuer.sign(), options={"verify_signature": False})
    assert env.auth.authenticate_token(jwt.encode(claims, jwt.Key.load(key, "EdDSA")))
    symmetric = jwt.encode(claims, jwt.Key.load("k" * 32, "HS256"))
    for token in (Issuer().sign(), jwt.encode(claims, None, "none"), symmetric):
        assert env.auth.authenticate_token(token) is None


@pytest.mark.parametrize("event", ["expiry", "key replaced"])
def test_a_cached_jwt_and_its_ticket_become_invalid(env, event):
    token, (ticket, _) = env.issuer.sign(), env.ticket("jwt", "admin")
    assert env.auth.authenticate_token(token)
    if event == "expiry":
        env.clock.advance(900 * SECOND_NS)
    else:
        env.issuer.add_key("first")
        env.load_keys()
    assert env.auth.authenticate_token(token) is None
    assert env.auth.authenticate_ticket(ticket, redeemed=True) is None


def test_claim_conditions():
    claims = {
        "groups": ["a", "b c"],
        "scope": "r w",
        "name": "x y",
        "k.io": {"ns": "p"},
        "ok": True,
    }
    for condition in ("groups=b c", "scope=w", "k.io.ns=p", "ok=true", "name=*"):
        assert matches(condition, claims), condition
    for condition in ("groups=b", "name=x", "k.io=p", "ok=1", "other=*", "name.x=y"):
        assert not matches(condition, claims), condition


def test_matching_rules_add_rights_and_keep_restrictions(env):
    env.use("jwt g=a read=a subscription=s connections=2\njwt g=b read=b\njwt g=c admin")
    found = env.login(g=["a", "b"])
    assert (found.admin, found.read, found.subscriptions) == (False, ("a", "b"), ("s",))
    assert found.quotas == Quotas(connections=2)


@pytest.mark.parametrize("subject", ["*", ">", "ada.inbox", "a,b"])
def test_a_subject_cannot_widen_a_pattern(env, subject):
    env.use("jwt sub=* read=users.{sub}.> subscription={sub}")
    assert env.login().read == ("users.ada.>",)
    found = env.login(sub=subject)
    assert (found.read, found.subscriptions) == ((), NO_SUBSCRIPTIONS)


@pytest.mark.parametrize(
    "value", ["*", ">", "a.b", "{sub}", "~redrive", "a\n", "\ud800", "", None, True, 1.5, ["a"], {}]
)
def test_a_claim_cannot_widen_a_pattern(env, value):
    env.use("jwt sub=* fetch={org}.> subscription={org}-*")
    found = env.login(org=value)
    assert (found.fetch, found.subscriptions) == ((), NO_SUBSCRIPTIONS)


def test_patterns_take_nested_namespaced_and_hex_claims(env):
    env.use("jwt sub=* fetch=a.{org.id},b.{https://x.example/team},c.{custom:mail:hex}")
    claims = {"org": {"id": 7}, "https://x.example/team": "t", "custom:mail": "é.*", "unused": "x"}
    found = env.login(**claims)
    assert found.fetch == ("a.7", "b.t", "c.c3a92e2a")
    assert "unused" not in dict(found.jwt_claims)
    assert env.auth.current_rights(found.name, ["sub=*"], found.jwt_claims).fetch == found.fetch
    unknown = env.auth.current_rights(found.name)
    assert unknown.fetch and not may_fetch(unknown, "a.7")


def test_a_ticket_does_not_turn_the_fetch_right_into_the_read_right(env):
    ticket, _ = env.ticket("jwt", "fetch=a.{aud} read=b", ["a.sprawl", "b"])
    found = env.auth.authenticate_ticket(ticket)
    assert (found.fetch, found.read) == (("a.sprawl",), ("b",))
    with pytest.raises(NotAllowed):
        env.ticket("jwt", "fetch=a.b read=b", subscription="s")


@each_kind
def test_a_ticket_has_only_its_scope_and_lifetime(env, kind):
    ticket, _ = env.ticket(kind, "admin monitor publish=> connections=3")
    found = env.auth.authenticate_ticket(ticket)
    assert found == Principal(
        found.name,
        read=("a.b",),
        subscriptions=NO_SUBSCRIPTIONS,
        quotas=Quotas(connections=3),
        expires_at_s=found.expires_at_s,
    )
    assert env.auth.authenticate_token(ticket) is None
    env.clock.advance(61 * SECOND_NS)
    assert env.auth.authenticate_ticket(ticket) is None
    assert env.auth.authenticate_ticket(ticket, redeemed=True) == found


@each_kind
@pytest.mark.parametrize("scope", [(["a.>"], ""), (["a.b", "c"], ""), (["a.b"], "theirs")])
def test_a_ticket_is_never_wider_than_its_issuer(env, kind, scope):
    options = "read=a.* publish=c subscription=our*"
    assert env.ticket(kind, options, ["a.*", "a.b"], "ours")
    with pytest.raises(NotAllowed):
        env.ticket(kind, options, *scope)


@each_kind
def test_a_ticket_never_outlives_its_issuer(env, kind):
    end_s = env.clock.now_ns() // SECOND_NS + 10
    ticket, expires_at_s = env.ticket(kind, f"admin expires={rfc3339(end_s * SECOND_NS)}")
    assert expires_at_s == env.auth.authenticate_ticket(ticket).expires_at_s == end_s
    env.clock.advance(10 * SECOND_NS)
    assert env.auth.authenticate_ticket(ticket, redeemed=True) is None


@each_kind
def test_a_ticket_ends_when_its_issuer_is_revoked_narrowed_or_recreated(env, kind):
    ticket, _ = env.ticket(kind, "admin")
    for text in ("", f"{RULES[kind]} read=c", f"token ada admin sha256={hash_token('new')}"):
        env.use(text)
        assert env.auth.authenticate_ticket(ticket, redeemed=True) is None


def test_a_ticket_needs_an_intact_signature_by_a_current_key(env):
    ticket, _ = env.ticket("token", "admin")
    for at, character in enumerate(ticket):
        altered = ticket[:at] + ("B" if character == "A" else "A") + ticket[at + 1 :]
        assert env.auth.authenticate_ticket(altered) is None
    env.ticket_keys.insert(0, b"next")
    assert env.auth.authenticate_ticket(ticket)
    env.ticket_keys.pop()
    assert env.auth.authenticate_ticket(ticket) is None


def test_a_ticket_must_fit_in_a_url(env):
    with pytest.raises(InvalidRequest, match="fewer topics"):
        env.ticket("token", "admin", ["t" * 200] * 20)


def test_a_subject_has_only_the_current_rules_that_its_jwt_could_match(env):
    env.use("jwt sub=ada publish=a\njwt groups=g publish=g")
    matched = env.login(groups=["g"]).jwt_conditions
    env.use("jwt sub=bob admin\njwt sub=* publish={sub}\njwt groups=g publish=g\njwt x=y publish=x")
    assert env.auth.current_rights("jwt:ada", matched).publish == ("ada", "g")
    unknown = env.auth.current_rights("jwt:ada")
    assert (unknown.admin, unknown.publish) == (False, ("ada", "g", "x"))
    env.use("jwt sub=bob admin")
    assert env.auth.is_revoked("jwt:ada") and not env.auth.is_revoked("jwt:bob")
