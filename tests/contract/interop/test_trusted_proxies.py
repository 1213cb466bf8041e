"""Behind a trusted proxy, limits and the audit log use each client's own address."""

import json
from contextlib import ExitStack

import httpx
import pytest

from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.support.nodes.cluster import nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until
from tests.support.programs.nginx import nginx_proxy

__all__ = ["nodes"]  # a fixture

pytestmark = [pytest.mark.needs("nginx"), pytest.mark.long]

TRUSTED = {"SPRAWL_TRUSTED_PROXIES": "127.0.0.1"}
ONE_MESSAGE_PER_S = {"SPRAWL_PUBLISH_RATE_PER_ADDRESS": "1"}


def client_at(address, url, **options):
    transport = httpx.HTTPTransport(local_address=address)
    return httpx.Client(base_url=url, transport=transport, timeout=60, **options)


def use_up_rate(client, topic):
    """Publish a batch that puts the address in debt for a quarter of an hour."""
    headers = {"Content-Type": "application/vnd.sprawl.messages+json"}
    body = {"messages": [{"payload": "x"}] * 900}
    return client.post(f"/v1/topics/{topic}/messages", json=body, headers=headers).status_code


def publish(client, topic="t", **headers):
    return client.post(f"/v1/topics/{topic}/messages", content="x", headers=headers).status_code


@pytest.mark.parametrize(("settings", "status"), [(TRUSTED, 201), ({}, 429)])
def test_clients_share_a_rate_only_behind_an_untrusted_proxy(nodes, settings, status):
    node = nodes.start("a", **settings, **ONE_MESSAGE_PER_S)
    with (
        nginx_proxy([node.url]) as url,
        client_at("127.0.0.2", url) as busy,
        client_at("127.0.0.3", url) as quiet,
        client_at("127.0.0.2", node.url) as direct,
    ):
        assert use_up_rate(busy, "t") == 200
        assert publish(quiet) == status
        assert publish(busy) == publish(busy, **{"X-Forwarded-For": "127.0.0.4"}) == 429
        if settings:
            assert publish(direct, **{"X-Forwarded-For": "127.0.0.4"}) == 429


def test_leader_gets_the_address_of_a_forwarded_request(nodes):
    first, *_ = start_sharded(nodes, 3, **TRUSTED, **ONE_MESSAGE_PER_S)
    with nginx_proxy([first.url]) as url:
        for number in range(8):
            with (
                client_at(f"127.0.1.{number + 1}", url) as busy,
                client_at(f"127.0.2.{number + 1}", url) as quiet,
            ):
                topic = f"topic-{number}"
                until(lambda: use_up_rate(busy, topic) == 200)  # noqa: B023
                assert (publish(quiet, topic), publish(busy, topic)) == (201, 429)


def test_connection_limit_applies_to_each_client(nodes):
    node = nodes.start("a", SPRAWL_CONNECTIONS_PER_ADDRESS_MAX="2", **TRUSTED)
    with nginx_proxy([node.url]) as url, ExitStack() as stack:

        def open_stream(address):
            client = stack.enter_context(client_at(address, url))
            headers = {"Accept": "text/event-stream"}
            stream = client.stream("GET", "/v1/topics/t/messages", headers=headers)
            return stack.enter_context(stream).status_code

        with client_at("127.0.0.2", url) as client:
            assert publish(client) == 201
        assert [open_stream("127.0.0.2") for _ in range(3)] == [200, 200, 503]
        assert [open_stream("127.0.0.3") for _ in range(2)] == [200, 200]


def test_audit_log_and_invalid_credentials_use_the_client_address(nodes, tmp_path):
    auth_file, audit_file = tmp_path / "auth.conf", tmp_path / "audit.log"
    token = create_token(auth_file, Principal(name="admin", admin=True))
    node = nodes.start(
        "a", SPRAWL_AUTH_FILE=str(auth_file), SPRAWL_AUDIT_FILE=str(audit_file), **TRUSTED
    )
    with (
        nginx_proxy([node.url]) as url,
        client_at("127.0.0.2", url, headers={"Authorization": f"Bearer {token}"}) as admin,
        client_at("127.0.0.3", url, headers={"Authorization": "Bearer mistyped"}) as other,
    ):
        assert admin.put("/v1/topics/t", json={}).status_code == 201
        assert publish(other) == 401
        assert admin.delete("/v1/topics/t").is_success

    def addresses():
        records = map(json.loads, audit_file.read_text().splitlines())
        return {one["method"]: one["address"] for one in records if "method" in one}

    until(lambda: addresses().keys() >= {"PUT", "POST", "DELETE"})
    assert addresses().items() >= {"POST": "127.0.0.3", "DELETE": "127.0.0.2"}.items()


def test_host_only_operations_stay_unavailable_through_a_trusted_proxy(nodes):
    node = nodes.start("a", **TRUSTED)
    with nginx_proxy([node.url]) as url, client_at("127.0.0.1", url) as client:
        assert publish(client) == 201
        assert client.delete("/v1/topics/t").status_code == 403
    assert httpx.delete(f"{node.url}/v1/topics/t").is_success
