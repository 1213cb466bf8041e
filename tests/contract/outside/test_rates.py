"""Per-address rate limits apply to every publish format and report a retry delay.

One batch overdraws the token bucket by 1,000 seconds, so it cannot refill during a slow test.
"""

import http.client
import json

import pytest
from websockets.sync.client import connect

from tests.contract.outside.conftest import StartNode
from tests.contract.outside.running_node import RunningNode

RATE = 10
DEBT_S = 1_000


@pytest.fixture
def limited(start_node: StartNode) -> RunningNode:
    node = start_node(SPRAWL_PUBLISH_RATE_PER_ADDRESS=str(RATE))
    batch = {"messages": [{"payload": "x"}] * RATE * DEBT_S}
    kind = {"Content-Type": "application/vnd.sprawl.messages+json"}
    status, _, _ = post(node, "/v1/topics/t/messages", json.dumps(batch), **kind)
    assert status == 200
    return node


def post(
    node: RunningNode, path: str, body: str, source: str = "127.0.0.1", **headers: str
) -> tuple[int, http.client.HTTPMessage, dict[str, object]]:
    connection = http.client.HTTPConnection(
        "127.0.0.1", node.port, timeout=60, source_address=(source, 0)
    )
    try:
        connection.request("POST", path, body, headers)
        response = connection.getresponse()
        return response.status, response.headers, json.loads(response.read())
    finally:
        connection.close()


def test_rate_limit_applies_to_every_publish_format(limited: RunningNode) -> None:
    for path, body in (
        ("/v1/topics/other/messages", "x"),
        ("/publish", '{"topic":"other","payload":"x"}'),
    ):
        status, headers, members = post(limited, path, body)
        assert (status, members["code"]) == (429, "too_many_requests")
        assert (members["retryable"], members["outcome"]) == (True, "none")
        assert 0 < int(headers["Retry-After"]) <= DEBT_S
        assert headers["RateLimit-Policy"] == f'"address";q={RATE};qu="messages";w=1'
        assert headers["RateLimit"] == f'"address";r=0;t={headers["Retry-After"]}'
    url = f"ws://127.0.0.1:{limited.port}/v1/topics/t/messages"
    with connect(url, open_timeout=60) as socket:
        socket.send('{"publish":{"payload":"x"}}')
        problem = json.loads(socket.recv(timeout=60))["problem"]
    assert (problem["status"], problem["code"]) == (429, "too_many_requests")
    assert 0 < int(problem["retry_after"]) <= DEBT_S


def test_other_clients_are_not_throttled(limited: RunningNode) -> None:
    assert post(limited, "/v1/topics/t/messages", "x")[0] == 429
    assert post(limited, "/v1/topics/t/messages", "x", source="127.0.0.2")[0] == 201
    assert limited.get("/v1/topics/t")["partitions"][0]["high_offset"] == RATE * DEBT_S + 1
