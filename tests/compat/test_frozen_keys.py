"""The auth files, key files and encrypted payloads that the releases wrote still work."""

from contextlib import closing

import httpx
import pytest

from sprawl.client.encryption import Encryption
from tests.compat.cases import FROZEN
from tests.compat.deployment import unpack
from tests.support.kafka.scram import ScramClient
from tests.support.kafka.wire import Wire
from tests.support.nodes.cluster import Nodes
from tests.support.ports import free_port


@pytest.fixture
def expected(tmp_path):
    return unpack(FROZEN / "0.2.0/keys.tar.xz", tmp_path)


def test_envelope_opens_with_the_rotated_key_file(expected, tmp_path):
    keys = Encryption(
        recipients=[tmp_path / "billing.pub"], private_keys=[tmp_path / "billing.key"]
    )
    assert keys.decrypt(bytes.fromhex(expected["envelope"]), key="order-1") == b"card 4242"
    assert keys.decrypt(keys.encrypt("card 5555")) == b"card 5555"


def test_tokens_keep_exactly_their_rights(expected, tmp_path):
    subscription = {"topics": ["orders.eu"]}
    requests = [
        ("admin", "PUT", "/v1/topics/audit.eu", {}, 201),
        ("revoked", "GET", "/v1/topics/audit.eu", None, 401),
        ("shop", "POST", "/v1/topics/orders.eu/messages", "order", 201),
        ("shop", "POST", "/v1/topics/audit.eu/messages", "order", 403),
        ("shop", "GET", "/v1/topics/orders.eu/messages", None, 403),
        ("billing", "GET", "/v1/topics/orders.eu/messages", None, 200),
        ("billing", "GET", "/v1/topics/audit.eu", None, 200),
        ("billing", "GET", "/v1/topics/audit.eu/messages", None, 403),
        ("billing", "PUT", "/v1/subscriptions/billing-eu", subscription, 201),
        ("billing", "PUT", "/v1/subscriptions/other", subscription, 403),
        ("grafana", "GET", "/metrics", None, 200),
        ("grafana", "GET", "/v1/topics/orders.eu/messages", None, 403),
    ]
    with closing(Nodes(tmp_path)) as nodes:
        node = nodes.start("n0", SPRAWL_AUTH_FILE=str(tmp_path / "auth.conf"))
        for name, method, path, body, status in requests:
            headers = {"Authorization": f"Bearer {expected['tokens'][name]}"}
            response = httpx.request(
                method, node.url + path, json=body, headers=headers, timeout=60
            )
            assert response.status_code == status, (name, method, path, response.text)


def test_scram_users_log_in_only_with_their_passwords(tmp_path):
    passwords, port = unpack(FROZEN / "0.4.0/scram.tar.xz", tmp_path), free_port()
    with closing(Nodes(tmp_path)) as nodes:
        nodes.start("n0", SPRAWL_AUTH_FILE=str(tmp_path / "auth.conf"), SPRAWL_KAFKA_PORT=str(port))
        for user in ("shop", "billing"):
            for owner, password in passwords.items():
                with Wire(port) as wire:
                    error = ScramClient(user, password).login(wire).error_code
                assert (error == 0) == (owner == user)
