"""Without authentication, the clients of a listed TCP proxy do not count as local."""

import httpx
import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.api.calls import retry_unavailable
from tests.support.kafka.nodes import connect, http
from tests.support.nodes.cluster import nodes
from tests.support.nodes.sharded import start_sharded
from tests.support.ports import free_port

__all__ = ["nodes"]  # a fixture

pytestmark = pytest.mark.long

_DELETE_TOPICS = 20


def status(source, node, method, path):
    with httpx.Client(transport=httpx.HTTPTransport(local_address=source), timeout=60) as client:
        return retry_unavailable(lambda: client.request(method, node.url + path)).status_code


@pytest.mark.parametrize("count", [1, 4])
def test_only_a_direct_client_can_delete_a_topic(nodes, count):
    listed = {"SPRAWL_TCP_PROXIES": "127.0.0.2"}
    node = start_sharded(nodes, count, **listed)[0] if count > 1 else nodes.start("a", **listed)
    for number in range(2 * count):
        path = f"/v1/topics/t{number}"
        assert status("127.0.0.2", node, "POST", f"{path}/messages") == 201
        assert status("127.0.0.2", node, "DELETE", path) == 403
        assert status("127.0.0.1", node, "DELETE", path) == 204


def test_the_rule_applies_to_kafka_clients(nodes):
    node = nodes.start("a", SPRAWL_TCP_PROXIES="127.0.0.1", SPRAWL_KAFKA_PORT=str(free_port()))
    http(node, "PUT", "/v1/topics/t", json={})
    with connect(node) as wire:
        (result,) = wire.call(_DELETE_TOPICS, 5, {"topic_names": ["t"]}).responses
    assert result.error_code == ErrorCode.topic_authorization_failed
