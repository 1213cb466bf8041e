"""ACLs for the subject of a client certificate apply over Kafka and HTTP."""

from contextlib import closing

import httpx
import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.acls import create_acls
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import batch
from tests.support.ports import free_port
from tests.support.security.tls import TlsNode
from tests.support.security.users import Admin


@pytest.mark.long
@pytest.mark.parametrize(
    ("rules", "user"), [("DEFAULT", "CN=Intern"), ("RULE:^CN=(.*)$/$1/L,DEFAULT", "intern")]
)
def test_acls_apply_to_the_mapped_subject(tmp_path, rules, user):
    admin = Admin(tmp_path)
    node = TlsNode(
        tmp_path,
        SPRAWL_AUTH_FILE=admin.file,
        SPRAWL_KAFKA_PORT=free_port(),
        SPRAWL_TLS_CLIENT_CA=tmp_path / "ca.crt",
        SPRAWL_TLS_PRINCIPAL_MAPPING_RULES=rules,
    )
    with closing(node):
        node.start()
        context = node.ca.context()
        context.load_cert_chain(*node.ca.issue("Intern"))

        def request(method, path):
            return httpx.request(method, node.url + path, verify=context, timeout=60)

        assert request("GET", "/v1/whoami").status_code == 401
        with connect(node) as wire:
            wire.start_tls(node.ca.context(), "127.0.0.1")
            assert not wire.login(admin.token).error_code
            wire.metadata("orders", "salaries")
            create_acls(wire, user, "allow write topic *", "deny write topic salaries")
        assert request("GET", "/v1/whoami").json()["name"] == user
        assert request("POST", "/v1/topics/orders/messages").status_code == 201
        assert request("POST", "/v1/topics/salaries/messages").status_code == 403
        with connect(node) as wire:
            wire.start_tls(context, "127.0.0.1")
            assert not wire.produce("orders", batch(b"x")).error_code
            denied = wire.produce("salaries", batch(b"x"))
            assert denied.error_code == ErrorCode.topic_authorization_failed
