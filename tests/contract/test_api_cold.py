"""Slow-path routes on a real node: topics, message lookup, errors and WebSocket."""

import json
import socket
import uuid

import httpx
import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_open
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

from sprawl.edge.endpoints import ENDPOINTS
from sprawl.metrics.registry import COUNTERS
from tests.support.nodes.process import NodeProcess


@pytest.fixture
def topic() -> str:
    return f"t-{uuid.uuid4().hex}"


def test_topic_create_get_list_delete_and_undelete(http: httpx.Client, topic: str) -> None:
    made = http.put(f"/v1/topics/{topic}", json={"partitions": 2, "retention": {"age_s": 60}})
    assert made.status_code == 201
    assert made.json()["config"]["retention"]["age_s"] == 60
    again = http.put(f"/v1/topics/{topic}", json={"partitions": 2, "retention": {"age_s": 60}})
    assert (again.status_code, again.json()) == (200, made.json())
    assert http.put(f"/v1/topics/{topic}", json={"partitions": 1}).status_code == 409
    listed = http.get("/v1/topics", params={"prefix": topic}).json()["topics"]
    assert [found["name"] for found in listed] == [topic]
    assert http.delete(f"/v1/topics/{topic}").status_code == 204
    assert http.get(f"/v1/topics/{topic}").json()["code"] == "topic_not_found"
    assert http.post(f"/v1/topics/{topic}:undelete").json()["topic_id"] == made.json()["topic_id"]


def test_message_is_found_by_both_ids(http: httpx.Client, topic: str) -> None:
    headers = {"Idempotency-Key": f"key-{topic}", "Sprawl-Key": "k", "Sprawl-Header-a": "b"}
    receipt = http.post(f"/v1/topics/{topic}/messages", content=b"hi", headers=headers).json()
    found = http.get(f"/v1/messages/{receipt['id']}").json()
    assert (found["payload"], found["key"], found["headers"]) == ("hi", "k", {"a": "b"})
    assert found["timestamp"] == receipt["timestamp"]
    assert http.get(f"/v1/messages/key-{topic}").json() == found


def test_single_node_reports_its_load_and_no_rebalancing(http: httpx.Client, topic: str) -> None:
    http.post(f"/v1/topics/{topic}/messages", content=b"hi").raise_for_status()
    (member,) = http.get("/v1/cluster?load=true").json()["members"]
    assert member["load"]["appended_per_s"] >= 0
    (row,) = http.get("/v1/slots?load=true").json()["slots"]
    assert (row["start"], row["end"], row["leader"]) == (0, 4096, member["node_id"])
    assert row["work_per_s"] >= 0
    assert http.get("/v1/cluster/moves").json() == {"moves": []}
    plan = http.post("/v1/cluster:rebalance?dry_run=true").json()
    assert plan == {"dry_run": True, "reason": "this node is alone", "moves": [], "nodes": []}
    assert http.post("/v1/cluster:rebalance?dry_run=perhaps").json()["code"] == "invalid_parameter"


def test_fast_and_slow_path_responses_keep_order_on_one_connection(node: NodeProcess) -> None:
    requests = [b"GET /v1/node HTTP/1.1", b"GET /nothing HTTP/1.1", b"GET /status HTTP/1.1"]
    with socket.create_connection(("127.0.0.1", node.port), timeout=60) as client:
        last = b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        sent = b"".join(line + b"\r\nHost: localhost\r\n\r\n" for line in requests)
        publish = b"POST /publish HTTP/1.1\r\nHost: localhost\r\nContent-Length: 29\r\n\r\n"
        client.sendall(sent + publish + b'{"topic":"p","payload":"one"}' + last)
        received = b""
        while chunk := client.recv(65_536):
            received += chunk
    heads = [part[:12] for part in received.split(b"HTTP/1.1 ")[1:]]
    assert [head[:3] for head in heads] == [b"200", b"404", b"200", b"200", b"200"]
    wanted = [b'"uptime_s"', b'"not_found"', b'"is_leader"', b'"published"', b'"uptime"']
    assert [received.index(word) for word in wanted] == sorted(map(received.index, wanted))


def test_cross_origin_writes_are_rejected(http: httpx.Client, topic: str) -> None:
    headers = {"Origin": "http://evil.example"}
    for path in (f"/v1/topics/{topic}/messages", "/publish", "/subscribe"):
        body = {"topic": topic, "payload": "x"}
        assert http.post(path, json=body, headers=headers).status_code == 403
    assert http.get(f"/v1/topics/{topic}").status_code == 404


def test_openapi_lists_every_endpoint(http: httpx.Client) -> None:
    document = http.get("/openapi.json").json()
    for endpoint in ENDPOINTS:
        assert endpoint.method.lower() in document["paths"][endpoint.path]


def test_metrics_use_the_requested_format(
    http: httpx.Client, node: NodeProcess, topic: str
) -> None:
    http.post("/publish", json={"topic": topic, "payload": "x"})
    assert "router" in http.get("/metrics").json()
    accept = {"Accept": "application/openmetrics-text"}
    read = {f.name: f for f in parse_open(http.get("/metrics", headers=accept).text)}
    # Metrics of a disabled tier are omitted.
    here = {name for name in COUNTERS if not name.startswith("cloud_")}
    assert {f"sprawl_{name}" for name in here} <= set(read)
    assert read["sprawl_messages_received"].samples[0].value >= 1
    assert read["sprawl_receive_seconds"].type == "histogram"
    text = httpx.get(f"{node.health_url}/metrics", timeout=60)
    assert text.headers["content-type"].startswith("text/plain")
    assert httpx.get(f"{node.health_url}/v1/node", timeout=60).status_code == 404


def ws_url(node: NodeProcess, topic: str, query: str = "") -> str:
    return f"ws://127.0.0.1:{node.port}/v1/topics/{topic}/messages{query}"


def test_websocket_delivers_by_credit_and_publishes(
    http: httpx.Client, node: NodeProcess, topic: str
) -> None:
    for number in range(3):
        http.post(f"/v1/topics/{topic}/messages", content=b"%d" % number)
    with connect(ws_url(node, topic), open_timeout=60) as socket_:
        socket_.send('{"credit":{"messages":2}}')
        first = [json.loads(socket_.recv(10))["payload"] for _ in range(2)]
        socket_.send('{"publish":{"payload":"mine"}}')
        receipt = json.loads(socket_.recv(10))["receipt"]
        assert (first, receipt["topic"], receipt["offset"]) == (["0", "1"], topic, 3)
        socket_.send('{"credit":{"messages":9}}')
        assert [json.loads(socket_.recv(10))["payload"] for _ in range(2)] == ["2", "mine"]
        http.post(f"/v1/topics/{topic}/messages", content=b"later")
        assert json.loads(socket_.recv(10))["payload"] == "later"
        socket_.send('{"ack":["x"]}')
        assert json.loads(socket_.recv(10))["problem"]["code"] == "not_available"


def test_binary_websocket_with_limit(http: httpx.Client, node: NodeProcess, topic: str) -> None:
    http.post(f"/v1/topics/{topic}/messages", content=b"\xff\x00")
    url = ws_url(node, topic, "?limit=1")
    with connect(url, subprotocols=["sprawl.binary"]) as socket_:  # type: ignore[list-item]
        assert socket_.subprotocol == "sprawl.binary"
        socket_.send('{"credit":{"messages":5}}')
        assert isinstance(socket_.recv(10), bytes)
        with pytest.raises(ConnectionClosed) as closed:
            socket_.recv(10)
    assert closed.value.rcvd is not None
    assert closed.value.rcvd.code == 1000


@pytest.mark.parametrize(
    ("name", "query", "origin", "status"),
    [
        ("a b", "", None, 400),
        ("x", "?from=nonsense", None, 400),
        ("x", "", "http://evil.example", 403),
    ],
)
def test_rejected_websocket_handshake_gives_reason(
    node: NodeProcess, name: str, query: str, origin: str | None, status: int
) -> None:
    url = ws_url(node, name.replace(" ", "%20"), query)
    with pytest.raises(InvalidStatus) as rejected:
        connect(url, origin=origin)  # type: ignore[arg-type]
    assert rejected.value.response.status_code == status
    assert b'"code"' in bytes(rejected.value.response.body or b"")
