"""Regression tests for user-visible bugs in the legacy implementation."""

import json
import os
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import httpx
import pytest
from websockets.sync.client import connect

from sprawl.limits import MEMORY_BYTES_MIN
from tests.contract.outside.running_node import RunningNode
from tests.contract.predictor_calls import await_predictor
from tests.support.api.raw_http import Wire, chunked, exchange, request
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.ports import free_ports

StartNode = Callable[..., RunningNode]


@pytest.fixture
def topic() -> str:
    return f"d-{uuid.uuid4().hex}"


@pytest.fixture
def start(tmp_path: Path) -> Iterator[StartNode]:
    """Yield a function that starts nodes in one directory for this test."""
    running: list[RunningNode] = []

    def start(*flags: str, **environment: str) -> RunningNode:
        node = RunningNode(tmp_path, *flags, **environment)
        running.append(node)
        return node.start()

    yield start
    for each in running:
        each.close()


def publish(http: httpx.Client, topic: str, **members: object) -> dict[str, str]:
    response = http.post("/publish", json={"topic": topic, "payload": "x"} | members)
    assert response.status_code == 200, response.text
    receipt: dict[str, str] = response.json()
    return receipt


# Delivery


def test_a_subscriber_gets_the_message_and_not_a_log_line(http: httpx.Client, topic: str) -> None:
    publish(http, topic)
    headers = {"Accept": "text/event-stream"}
    with http.stream("GET", f"/v1/topics/{topic}/messages?limit=1", headers=headers) as stream:
        (data,) = [line[6:] for line in stream.iter_lines() if line.startswith("data: ")]
    assert json.loads(data)["payload"] == "x"


def test_a_subscriber_is_registered_once_and_can_be_removed(http: httpx.Client, topic: str) -> None:
    publish(http, topic)
    for _ in range(2):
        http.post("/subscribe", json={"topic": topic, "id": topic})
    assert http.get(f"/topics/{topic}").json()["subscriber_count"] == 1
    http.delete(f"/subscribe/{topic}")
    assert http.get(f"/topics/{topic}").json()["subscriber_count"] == 0


def test_acknowledged_publish_is_stored(http: httpx.Client, topic: str) -> None:
    receipt = publish(http, topic)
    assert http.get("/status").json()["is_leader"] is True
    assert http.get(f"/messages/{receipt['id']}").json()["payload"] == "x"


def test_the_same_id_twice_is_stored_once(http: httpx.Client, topic: str) -> None:
    for _ in range(3):
        publish(http, topic, id=topic)
    assert http.get(f"/topics/{topic}").json()["message_count"] == 1


# Forwarding bugs need a cluster and are not covered here: `dropped` after the hop limit, and a 500
# for a stored message.


# TTL


def test_only_messages_with_ttl_expire(http: httpx.Client, topic: str) -> None:
    kept = [publish(http, topic)["id"], publish(http, topic, ttl=0)["id"]]
    short = publish(http, topic, ttl=4)["id"]
    deadline = time.monotonic() + 60
    while http.get(f"/messages/{short}").status_code != 410:
        assert time.monotonic() < deadline, "a ttl without an id is not honoured"
        time.sleep(0.05)
    assert [http.get(f"/messages/{each}").status_code for each in kept] == [200, 200]


# Cluster


def test_single_node_is_leader(http: httpx.Client) -> None:
    status = http.get("/status").json()
    assert status["leader"] == status["node_id"] == status["cluster_members"][0]


@pytest.mark.long
def test_node_id_survives_restart(start: StartNode) -> None:
    first = start("-diskStoragePath=data")
    node_id = first.get("/status")["node_id"]
    assert first.stop(15) == 0
    # The data directory is derived from the cluster port, so the same port means the same node.
    again = start("-diskStoragePath=data", f"-bindPort={first.bind_port}")
    assert again.get("/status")["node_id"] == node_id


@pytest.mark.parametrize("path", ["/raft/vote", "/raft/append"])
@pytest.mark.parametrize("method", ["GET", "POST"])
def test_raft_is_not_on_the_http_port(http: httpx.Client, method: str, path: str) -> None:
    body = b"{}" if method == "POST" else b""
    assert http.request(method, path, content=body).status_code == 404


# Not covered here because they need a cluster: deadlock on join, replication to unresolvable
# addresses, stale peer lists, and an unpersisted Raft term, vote or log.


# Tiers


def test_the_memory_tier_is_bounded_and_keeps_the_newest(start: StartNode) -> None:
    node = start(f"-memoryMaxSize={MEMORY_BYTES_MIN}", "-storageType=memory")
    chunk = b"x" * 1024 * 1024
    count = 3 * MEMORY_BYTES_MIN // len(chunk)
    for number in range(count):
        node.post("/v1/topics/t/messages", b"%d " % number + chunk)
    memory = node.get("/store")["memory"]
    assert memory["capacity_bytes"] == MEMORY_BYTES_MIN
    assert 0 < memory["bytes_used"] <= MEMORY_BYTES_MIN
    assert memory["messages"] == memory["message_count"] < count
    newest = node.get(f"/v1/topics/t/messages?from=offset:{count - 1}")["messages"]
    assert [message["payload"].split(" ")[0] for message in newest] == [str(count - 1)]


def test_reported_disk_storage_is_used(start: StartNode) -> None:
    node = start()
    reported = node.get("/store")
    assert (reported["storage_type"], reported["storage_type_effective"]) == ("memory", "disk")
    assert "and disk: messages are acknowledged once they are on disk" in node.log
    receipt = node.post("/publish", b'{"topic":"t","payload":"x"}')
    assert receipt["durability"] == {
        "asked": "disk",
        "reached": "disk",
        "replicas": 1,
        "fsynced": 1,
    }


def test_no_silent_fallback_to_memory(start: StartNode) -> None:
    node = start("-storageType=memory")
    assert node.get("/store")["storage_type_effective"] == "memory"
    assert node.get("/store")["disk"]["enabled"] is False
    assert node.get("/store/tiers")["tiers"] == ["memory"]
    assert "messages are held in memory only" in node.log
    receipt = node.post("/publish", b'{"topic":"t","payload":"x"}')
    assert receipt["durability"] == {
        "asked": "memory",
        "reached": "memory",
        "replicas": 1,
        "fsynced": 0,
    }


@pytest.mark.long
def test_disk_acknowledged_messages_survive_crash(start: StartNode) -> None:
    first = start("-diskStoragePath=data")
    receipt = first.post("/publish", b'{"topic":"t","payload":"x"}')
    first.kill()
    again = start("-diskStoragePath=data", f"-bindPort={first.bind_port}")
    assert again.get("/topics/t")["message_count"] == 1
    assert again.get(f"/messages/{receipt['id']}")["payload"] == "x"
    (message,) = again.get("/v1/topics/t/messages")["messages"]
    assert (message["id"], message["payload"]) == (receipt["id"], "x")
    # Offsets continue after the restart and are never reused.
    assert again.post("/publish", b'{"topic":"t","payload":"y"}')["offset"] == 1


def keep(node: RunningNode, body: bytes) -> str:
    """Publish a message and return its id, retrying on disk backpressure."""
    while True:
        try:
            return str(node.post("/v1/topics/t/messages", body)["id"])
        except HTTPError as rejected:
            with rejected:
                if json.load(rejected)["code"] != "disk_behind":
                    raise


def test_evicted_message_is_read_from_disk(start: StartNode) -> None:
    node = start(f"-memoryMaxSize={MEMORY_BYTES_MIN}")
    chunk = b"x" * 1024 * 1024
    count = 3 * MEMORY_BYTES_MIN // len(chunk)
    sent = [keep(node, b"%d " % n + chunk) for n in range(count)]
    found = node.get(f"/messages/{sent[0]}")
    assert (found["storage_tier"], found["payload"][:2]) == ("disk", "0 ")
    assert node.get(f"/v1/messages/{sent[1]}")["payload"][:2] == "1 "
    assert node.get(f"/messages/{sent[-1]}")["storage_tier"] == "memory"
    # A WebSocket also reads everything in order across the tier boundary.
    url = f"ws://127.0.0.1:{node.port}/v1/topics/t/messages"
    with connect(url, max_size=None) as socket:
        socket.send(json.dumps({"credit": {"messages": count}}))
        assert [json.loads(socket.recv(timeout=60))["id"] for _ in sent] == sent
        socket.send('{"publish":{"payload":"y"}}')
        receipt = json.loads(socket.recv(timeout=60))["receipt"]
    assert receipt["durability"] == {
        "asked": "disk",
        "reached": "disk",
        "replicas": 1,
        "fsynced": 1,
    }
    first = node.get("/v1/topics/t/messages?limit=1")["messages"]
    assert [message["id"] for message in first] == sent[:1]


@pytest.mark.long
def test_topics_and_store_are_accurate_after_restart(start: StartNode) -> None:
    first = start("-diskStoragePath=data", "-storageType=memory")
    first.post("/publish", b'{"topic":"t","payload":"x"}')
    assert first.get("/topics")["count"] == first.get("/store")["memory"]["messages"] == 1
    first.kill()
    again = start("-diskStoragePath=data", "-storageType=memory", f"-bindPort={first.bind_port}")
    # Memory-only messages are lost and no longer reported.
    assert again.get("/topics") == {"count": 0, "topics": []}
    assert again.get("/store")["memory"]["messages"] == 0


def test_a_message_is_counted_once(own_http: httpx.Client, topic: str) -> None:
    for number in range(5):
        publish(own_http, topic, id=f"{topic}-{number}")
    assert own_http.get("/store").json()["memory"]["messages"] == 5
    assert own_http.get(f"/topics/{topic}").json()["message_count"] == 5


# The tier tests cover duplicate copies, deletion before upload, and one upload per message. `bench`
# would detect rewriting all of a topic's ids on each publish.


# Predictor


def test_predictor_reports_actual_load(http: httpx.Client) -> None:
    reported = http.get("/ai").json()
    metrics = reported["current_metrics"]
    load = http.get("/health?detailed=true").json()["system_health"]
    # One route reports a percentage, the other a ratio.
    assert metrics["memory"] == pytest.approx(load["memory_usage"] * 100, abs=10)
    assert metrics["disk"] == pytest.approx(load["disk_usage"], abs=5)
    assert 0 <= metrics["cpu"] <= 100


def test_unavailable_prediction_does_not_return_200(own_http: httpx.Client) -> None:
    assert own_http.get("/ai/predictions").status_code == 400
    # One sample is too few for a forecast. Training needs three.
    early = own_http.get("/ai/predictions?resource=cpu", timeout=200)
    if early.status_code != 200:
        reported = early.json()
        assert early.status_code == 503
        # Otherwise there are enough samples, but no CPU time was available.
        if "no answer" not in reported["error"]:
            assert (reported["points"] < 3, reported["needed"]) == (True, 3)
    await_predictor(lambda: own_http.post("/ai/train?resource=cpu,memory,message_rate"))
    models = own_http.get("/ai/status").json()["models"]
    assert [name for name, is_trained in models.items() if is_trained] == [
        "cpu",
        "memory",
        "message_rate",
    ]


# HTTP


def test_the_health_port_is_open(node: NodeProcess) -> None:
    for path in ("/health", "/ready", "/metrics"):
        assert httpx.get(node.health_url + path, timeout=60).status_code == 200


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/nothing", 404),
        ("GET", "/publish", 405),
        ("POST", "/publish", 400),
        ("POST", "/subscribe", 400),
        ("POST", "/consumer-groups", 400),
        ("GET", "/topics/nobody", 404),
        ("GET", "/messages/nobody", 404),
    ],
)
def test_errors_have_json_body_and_content_type(
    http: httpx.Client, method: str, path: str, status: int
) -> None:
    response = http.request(method, path)
    assert (response.status_code, response.headers["content-type"]) == (status, "application/json")
    assert response.json()["error"]
    assert response.json()["status"] == status


def test_chunked_bodies_work(node: NodeProcess, topic: str) -> None:
    body = chunked(b'{"topic":"%s","payload":"' % topic.encode(), b"x" * 100_000, b'"}')
    with Wire(node.port) as wire:
        sent = request("POST", "/publish", body, Transfer_Encoding="chunked")
        assert exchange(wire, sent).status == 200


def test_node_count_counts_nodes(http: httpx.Client, topic: str) -> None:
    for number in range(3):
        publish(http, f"{topic}.{number}")
    assert http.get("/dht").json()["node_count"] == 1
    assert http.get("/dht").json()["topic_count"] >= 3


def test_p99_is_not_the_maximum(start: StartNode) -> None:
    node = start()
    body = json.dumps({"topic": "t", "payload": "x" * 5_000_000}).encode()
    node.post("/publish", body)
    for _ in range(300):
        node.post("/publish", b'{"topic":"t","payload":"x"}')
    router = node.get("/metrics")["router"]
    assert 0 < router["avg_latency_ms"] < router["max_latency_ms"]
    assert router["p99_latency_ms"] < router["max_latency_ms"]


def test_counters_increase(own_http: httpx.Client, topic: str) -> None:
    before = own_http.get("/metrics").json()
    publish(own_http, topic)
    own_http.get(f"/v1/topics/{topic}/messages")
    after = own_http.get("/metrics").json()
    for part, name in (
        ("router", "messages_received"),
        ("router", "messages_routed"),
        ("router", "messages_sent"),
        ("storage", "messages_stored"),
        ("store", "messages_received"),
        ("system", "messages_sent"),
    ):
        assert after[part][name] == before[part][name] + 1


def test_publish_does_not_log_headers_or_body(
    http: httpx.Client, node: NodeProcess, topic: str
) -> None:
    secret = uuid.uuid4().hex
    body = {"topic": topic, "payload": f"payload-{secret}"}
    http.post("/publish", json=body, headers={"Authorization": f"Bearer {secret}"})
    # Wait for a later line to be sure that the log is flushed.
    http.post("/subscribe", json={"topic": topic})
    sent = publish(http, topic)["id"]
    until(lambda: sent in node.log.read_text(), "the delivery is logged")
    assert secret not in node.log.read_text()


def test_http_address_setting_is_applied(tmp_path: Path) -> None:
    (bind, http) = free_ports(2)
    argv = [f"-bindPort={bind}", f"-httpPort={http}", "-bindAddr=127.0.0.1", "-healthPort=0"]
    node = subprocess.Popen(
        [sys.executable, "-m", "sprawl.cli.node", "-httpAddr=::1", *argv],
        cwd=tmp_path,
        env=dict(os.environ) | {"PYTHONPATH": os.pathsep.join(p for p in sys.path if p)},
        stderr=subprocess.DEVNULL,
    )
    try:
        until(lambda: _responds(f"http://[::1]:{http}/health"), "a response on ::1", timeout_s=20)
        assert not _responds(f"http://127.0.0.1:{http}/health")
    finally:
        node.terminate()
        assert node.wait(60) == 0


def _responds(url: str) -> bool:
    try:
        with urlopen(url, timeout=60) as response:
            return bool(response.status == 200)
    except URLError:
        return False


# Command-line bugs are covered in `test_sprawlctl`, script bugs in `test_legacy_commands`, and
# container image bugs by `scripts/image.sh`.
