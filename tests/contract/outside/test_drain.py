"""Graceful shutdown as seen by clients and health probes."""

import errno
import signal
import socket
from http.client import HTTPConnection

import pytest

from tests.contract.outside.conftest import StartNode
from tests.contract.outside.running_node import RunningNode
from tests.support.api.raw_http import json_of, request
from tests.support.api.raw_socket import Wire
from tests.support.polling import until

ALIAS_BODY = b'{"topic":"t","payload":"x"}'


def health(node: RunningNode, path: str) -> int:
    """Return the status of a GET on a new connection to the health port."""
    connection = HTTPConnection("127.0.0.1", node.health_port, timeout=60)
    try:
        connection.request("GET", path)
        return connection.getresponse().status
    finally:
        connection.close()


def is_closed(port: int) -> bool:
    """Return True if a new connection is refused."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == errno.ECONNREFUSED


@pytest.mark.long
@pytest.mark.parametrize(
    ("target", "body"), [("/publish", ALIAS_BODY), ("/v1/topics/t/messages", b"payload")]
)
def test_a_publish_that_completes_while_the_node_drains_is_503(
    start_node: StartNode, target: str, body: bytes
) -> None:
    node = start_node()
    whole = request("POST", target, body)
    with Wire(node.port) as wire:
        # The request has started, so its connection is not idle.
        assert wire.send(whole[:-3])
        until(lambda: node.get("/metrics"), "the node has read the partial request")
        node.process.send_signal(signal.SIGTERM)
        until(lambda: is_closed(node.port), "nothing new is accepted")
        assert wire.send(whole[-3:])
        response = wire.answer()
        assert response is not None
        assert (response.status, response.headers.get("retry-after")) == (503, "1"), response
        problem = json_of(response)
        assert (problem["code"], problem["retryable"], problem["outcome"]) == (
            "draining",
            True,
            "none",
        )
    until(lambda: node.process.poll() is not None, "the node exits")
    assert node.process.returncode == 0


def test_health_port_responds_until_exit(start_node: StartNode) -> None:
    node = start_node()
    assert health(node, "/ready") == 200
    with Wire(node.port) as wire:
        assert wire.send(request("POST", "/v1/topics/t/messages", b"payload")[:-3])
        until(lambda: node.get("/metrics"), "the node has read the partial request")
        node.process.send_signal(signal.SIGTERM)
        until(lambda: health(node, "/ready") == 503, "draining")
        for _ in range(5):
            assert (health(node, "/ready"), health(node, "/health")) == (503, 200)
        assert node.process.poll() is None
    until(lambda: node.process.poll() is not None, "the node exits")
    assert node.process.returncode == 0
    with pytest.raises(ConnectionRefusedError):
        health(node, "/health")


def test_open_health_connection_does_not_delay_exit(start_node: StartNode) -> None:
    node = start_node()
    with Wire(node.health_port) as wire:
        assert wire.send(b"GET /health HTTP/1.1\r\nHost: node\r\n\r\n")
        assert wire.answer() is not None
        assert node.stop() == 0
