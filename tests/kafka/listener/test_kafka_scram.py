"""SCRAM exchanges and sessions, and the raw tokens of SaslHandshake 0."""

import time
from types import SimpleNamespace

import httpx
import pytest

from sprawl.kafka.errors import ErrorCode
from sprawl.security.auth_file import add_password, create_token, revoke_token
from sprawl.security.principal import Principal, Quotas
from tests.support.kafka.nodes import connect, kafka_node
from tests.support.kafka.scram import ScramClient
from tests.support.kafka.wire import METADATA, batch, frame
from tests.support.polling import until

pytestmark = pytest.mark.medium

PASSWORD = "hunter2"
FAILED = ErrorCode.sasl_authentication_failed
SHOP = ScramClient("shop", PASSWORD)


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    folder = tmp_path_factory.mktemp("scram")
    auth, audit = folder / "auth", folder / "audit"
    for principal in (
        Principal("shop", publish=("shop-*",)),
        Principal("revoked"),
        Principal("changed"),
        Principal("expired", expires_at_s=1),
        Principal("single", quotas=Quotas(connections=1), expires_at_s=time.time() + 6_000),
    ):
        add_password(auth, principal, PASSWORD)
    token = create_token(auth, Principal("bearer"))
    with kafka_node(folder, authFile=auth, auditFile=audit) as node:
        yield SimpleNamespace(node=node, auth=auth, audit=audit, token=token)
        assert not any(text in node.log for text in (PASSWORD, token, "Traceback"))


@pytest.mark.parametrize("version", range(3))
def test_a_user_gets_the_rights_of_its_rule(secured, version):
    with connect(secured.node) as wire:
        assert not SHOP.login(wire, version).error_code
        assert not wire.metadata("shop-eu").topics[0].error_code
        assert not wire.produce("shop-eu", batch(b"x")).error_code
        assert wire.fetch("shop-eu").error_code == ErrorCode.topic_authorization_failed
        assert wire.call(50, 0, {}).error_code == ErrorCode.cluster_authorization_failed


@pytest.mark.parametrize("is_monitor", [False, True])
def test_empty_lists_of_acls_quotas_and_users_need_the_monitor_right(tmp_path, is_monitor):
    token = create_token(tmp_path / "auth", Principal("app", monitor=is_monitor))
    any_acl = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1}
    requests = (29, 3, any_acl | {"permission_type": 1}), (48, 1, {}), (50, 0, {})
    with kafka_node(tmp_path, authFile=tmp_path / "auth") as node, connect(node) as wire:
        assert not wire.login(token).error_code
        codes = {wire.call(*request).error_code for request in requests}
    assert codes == {ErrorCode.none if is_monitor else ErrorCode.cluster_authorization_failed}


def test_failures_do_not_reveal_which_users_exist(secured):
    responses = set()
    for user, password in (
        ("shop", "wrong"),
        (PASSWORD, "shop"),
        ("expired", PASSWORD),
        ("bearer", secured.token),
    ):
        client = ScramClient(user, password)
        with connect(secured.node) as wire, connect(secured.node) as other:
            first, second = (client.start(one).auth_bytes for one in (wire, other))
            assert first != second and first.split(b",")[1:] == second.split(b",")[1:]
            responses.add((len(first), wire.call(36, 2, {"auth_bytes": client.final(first)})))
            assert wire.is_closed()
    ((_, response),) = responses
    assert (response.error_code, response.auth_bytes) == (FAILED, b"")


def test_a_password_is_not_a_bearer_token(secured):
    for token in (PASSWORD, ""):
        with connect(secured.node) as wire:
            assert wire.login(token).error_code == FAILED
    headers = {"Authorization": f"Bearer {PASSWORD}"}
    assert (
        httpx.get(f"{secured.node.url}/v1/whoami", headers=headers, timeout=60).status_code == 401
    )


def test_a_proof_is_valid_only_in_its_own_exchange(secured):
    with connect(secured.node) as wire, connect(secured.node) as other:
        final = {"auth_bytes": SHOP.final(SHOP.start(wire).auth_bytes)}
        assert not wire.call(36, 2, final).error_code
        SHOP.start(other)
        assert other.call(36, 2, final).error_code == FAILED


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        (b",p=", b",", "malformed"),
        (b",p=", b",p=AAAA", "not 32 bytes"),
        (b",p=", b",p=\xff", "base64"),
        (b"c=biws", b"c=eSws", "channel binding"),
    ],
)
def test_an_invalid_final_message_names_the_cause(secured, old, new, cause):
    with connect(secured.node) as wire:
        final = SHOP.final(SHOP.start(wire).auth_bytes).replace(old, new)
        response = wire.call(36, 2, {"auth_bytes": final})
        assert response.error_code == FAILED and cause in response.error_message


def test_an_unfinished_exchange_grants_nothing(secured):
    with connect(secured.node) as wire:
        SHOP.start(wire)
        wire.send(METADATA, 9, {})
        assert wire.is_closed()


def test_revocation_and_a_new_password_end_only_their_sessions(secured, tmp_path):
    node = secured.node
    with connect(node) as revoked, connect(node) as changed, connect(node) as kept:
        for user, wire in (("revoked", revoked), ("changed", changed), ("shop", kept)):
            assert not ScramClient(user, PASSWORD).login(wire).error_code
        (edited := tmp_path / "auth").write_text(secured.auth.read_text())
        revoke_token(edited, "revoked")
        revoke_token(edited, "changed")
        add_password(edited, Principal("changed"), "new")
        edited.replace(secured.auth)
        assert revoked.is_closed() and changed.is_closed()
        assert kept.metadata().brokers
    with connect(node) as wire:
        assert not ScramClient("changed", "new").login(wire).error_code
        assert ScramClient("changed", PASSWORD).login(wire).error_code == FAILED
        assert wire.is_closed()
    until(lambda: "SCRAM-SHA-256 login as 'changed'" in secured.audit.read_text())


def test_a_connection_reauthenticates_within_its_quota(secured):
    client = ScramClient("single", PASSWORD)
    with connect(secured.node) as wire:
        for _ in range(2):
            assert 0 < client.login(wire).session_lifetime.total_seconds() <= 6_000
        with connect(secured.node) as other, pytest.raises(ConnectionError):
            client.login(other)


def test_repeated_failures_are_throttled(secured, tmp_path):
    def is_throttled():
        try:
            for _ in range(100):
                with connect(node) as wire:
                    ScramClient("shop", "wrong").login(wire)
        except ConnectionError:
            return True
        return False

    with kafka_node(tmp_path, authFile=secured.auth) as node:
        until(is_throttled)
        with connect(node) as wire:
            assert not SHOP.login(wire).error_code


@pytest.mark.parametrize(
    ("mechanism", "template"), [("PLAIN", "\0u\0{}"), ("OAUTHBEARER", "n,,\1auth=Bearer {}\1\1")]
)
def test_raw_tokens_follow_handshake_version_0(secured, mechanism, template):
    with connect(secured.node) as wire:
        assert not wire.call(17, 0, {"mechanism": mechanism}).error_code
        assert wire.exchange_raw(template.format(secured.token).encode()) == b""
        assert wire.metadata().brokers


@pytest.mark.parametrize("data", [bytes(4), b"\0\0\0\4\0u\0p", b"\xff" * 4, frame(METADATA, 0, {})])
def test_an_invalid_raw_token_closes_the_connection(secured, data):
    with connect(secured.node) as wire:
        wire.socket.sendall(frame(17, 0, {"mechanism": "PLAIN"}) + data)
        assert not wire.receive(17, 0, 0).error_code
        assert wire.is_closed()


def test_a_node_without_authentication_accepts_any_raw_token_but_no_scram(tmp_path):
    with kafka_node(tmp_path) as node, connect(node) as wire:
        assert not wire.call(17, 0, {"mechanism": "PLAIN"}).error_code
        assert wire.exchange_raw(b"\0\0p") == b""
        response = wire.call(17, 1, {"mechanism": "SCRAM-SHA-256"})
        assert response.error_code == ErrorCode.unsupported_sasl_mechanism
