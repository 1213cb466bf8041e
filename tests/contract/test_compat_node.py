"""Legacy node and storage routes on a real node.

A 503 from ``/health`` needs lost members or a failed disk and is not covered here.
"""

import re
import shutil
import time
import uuid
from hashlib import sha256
from pathlib import Path

import httpx
import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_open
from prometheus_client.parser import text_string_to_metric_families as parse_text

from tests.contract.predictor_calls import await_predictor
from tests.support.api.raw_http import Wire, chunked, exchange, json_of, request
from tests.support.nodes.process import NodeProcess

TIME = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z"
NUMBER = r"-?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?"

GET_ROUTES = """
/health /healthz /ready /status /metrics /store /store/tiers /dht /topics
/ai /ai/status /ai/anomalies /ai/recommendations
"""


@pytest.fixture
def topic() -> str:
    return f"n-{uuid.uuid4().hex}"


@pytest.fixture(scope="module")
def node_id(node: NodeProcess) -> str:
    found: str = httpx.get(f"{node.url}/status", timeout=60).json()["node_id"]
    return found


# General rules


@pytest.mark.parametrize("path", GET_ROUTES.split())
def test_get_routes_accept_head_and_trailing_slash(node: NodeProcess, path: str) -> None:
    # Recommendations need a forecast, which a busy machine may delay. It is cached for a minute.
    await_predictor(lambda: httpx.get(f"{node.url}{path}", timeout=60))
    with Wire(node.port) as wire:
        response = exchange(wire, request("GET", path))
        assert (response.status, response.headers["content-type"]) == (200, "application/json")
        assert response.body.endswith(b"}\n")
        assert response.body.count(b"\n") == 1
        assert b'": ' not in response.body
        assert b', "' not in response.body
        assert exchange(wire, request("GET", f"{path}/")).status == 200
        head = exchange(wire, request("HEAD", path))
        assert (head.status, head.headers["content-type"]) == (200, "application/json")
        assert int(head.headers["content-length"]) > 0
        # The next response parses correctly only if HEAD sent no body.
        rejected = exchange(wire, request("DELETE", path))
        assert rejected.status == 405
        assert {"GET", "HEAD"} <= set(rejected.headers["allow"].split(", "))
        assert list(json_of(rejected)) == ["error", "code", "status", "retryable", "outcome"]


def test_unknown_path_returns_legacy_404(http: httpx.Client) -> None:
    response = http.get("/raft/vote")
    assert (response.status_code, response.json()["code"]) == (404, "not_found")
    assert list(response.json()) == ["error", "code", "status", "retryable", "outcome"]


# GET /health, /healthz, /ready


@pytest.mark.parametrize("port", ["http", "health"])
@pytest.mark.parametrize("path", ["/health", "/healthz"])
def test_health_response_format_on_both_ports(
    node: NodeProcess, node_id: str, port: str, path: str
) -> None:
    response = httpx.get((node.url if port == "http" else node.health_url) + path, timeout=60)
    assert response.status_code == 200
    assert response.headers["content-type"] == "application/json"
    assert re.fullmatch(
        rf'\{{"cluster_size":1,"nodeId":"{node_id}","node_id":"{node_id}","status":"(ok|warning)",'
        rf'"timestamp":"{TIME}","uptime":"(\d+h)?(\d+m)?[\d.]+(s|ms)","uptime_seconds":{NUMBER},'
        r'"version":"\d+\.\d+\.\d+","problems":\[\],'
        r'"slots":\{"total":4096,"under_replicated":0,"leaderless":0\}\}\n',
        response.text,
    )


@pytest.mark.parametrize("query", ["detailed=true", "detailed=1"])
def test_detailed_health_adds_three_sections(node: NodeProcess, query: str) -> None:
    for url in (node.url, node.health_url):
        body = httpx.get(f"{url}/health?{query}", timeout=60).json()
        assert list(body)[-3:] == ["system_health", "cluster_state", "features"]
        assert list(body["system_health"]) == [
            "cpu_usage",
            "memory_usage",
            "disk_usage",
            "message_rate",
        ]
        assert list(body["cluster_state"]) == [
            "member_count",
            "total_nodes",
            "healthy_nodes",
            "suspect_nodes",
            "failed_nodes",
            "healthy_ratio",
            "timestamp",
            "node_state",
            "is_leader",
        ]
        assert list(body["features"]) == ["metrics", "failure_detection", "health_monitoring"]


def test_health_omits_details_by_default(http: httpx.Client) -> None:
    assert http.get("/health?detailed=false").json().keys() == http.get("/health").json().keys()


def test_uptime_increases_and_both_formats_agree(http: httpx.Client) -> None:
    first = http.get("/health").json()
    # Go formats durations under a second as milliseconds, so wait for a longer uptime.
    older_s = max(first["uptime_seconds"], 1)
    deadline = time.monotonic() + 60
    while (second := http.get("/health").json())["uptime_seconds"] <= older_s:
        assert time.monotonic() < deadline
    hours, minutes, seconds = re.fullmatch(
        r"(?:(\d+)h)?(?:(\d+)m)?([\d.]+)s", second["uptime"]
    ).groups(default="0")  # type: ignore[union-attr]
    spoken = int(hours) * 3600 + int(minutes) * 60 + float(seconds)
    assert spoken == pytest.approx(second["uptime_seconds"], abs=0.01)


def test_ready_is_200_on_both_ports(node: NodeProcess) -> None:
    assert httpx.get(f"{node.url}/ready", timeout=60).json()["status"] == "ready"
    assert httpx.get(f"{node.health_url}/ready/", timeout=60).json()["status"] == "ready"


def test_health_port_serves_no_other_routes(node: NodeProcess) -> None:
    for path in ("/publish", "/status", "/store", "/v1/topics/t/messages"):
        assert httpx.get(node.health_url + path, timeout=60).status_code == 404
    published = httpx.post(
        f"{node.health_url}/publish", json={"topic": "t", "payload": "x"}, timeout=60
    )
    assert published.status_code == 404


# GET /status


def test_status_response_format(http: httpx.Client, node: NodeProcess, node_id: str) -> None:
    health_port = httpx.URL(node.health_url).port
    assert re.fullmatch(
        rf'\{{"address":"127\.0\.0\.1","cluster_members":\["{node_id}"\],"http_port":{node.port},'
        rf'"is_leader":true,"leader":"{node_id}","node_id":"{node_id}","bind_port":\d+,'
        rf'"health_port":{health_port}\}}\n',
        http.get("/status").text,
    )


# GET /metrics

METRICS = {
    "router": """
        avg_latency_ms avg_message_size cache_capacity cache_hit_count cache_hit_rate
        cache_miss_count cache_shard_count cache_size load_balancer_open_circuits
        load_balancer_tracked_nodes max_latency_ms messages_received messages_routed messages_sent
        messages_stored optimizer_avg_path_latency_ms optimizer_performance_node_count
        optimizer_topology_node_count p99_latency_ms route_cache_hits route_errors
    """,
    "storage": """
        bytes_stored last_write_time messages_received messages_stored storage_type topics
    """,
    "store": "messages_received messages_stored",
    "system": """
        avg_latency_ms cpu_trend cpu_usage dht_lookups gc_cpu_fraction goroutines heap_objects
        memory_trend memory_usage message_rate messages_received messages_sent topic_count
        total_allocated_bytes
    """,
}
PROMISED = (
    "sprawl_threshold_adjustments_total",
    "sprawl_threshold_values",
    "sprawl_scaling_recommendations_total",
    "sprawl_scaling_oscillations_total",
)


def test_metrics_fields_and_order(http: httpx.Client, topic: str) -> None:
    http.post("/publish", json={"topic": topic, "payload": "x"})
    reported = http.get("/metrics").json()
    assert list(reported) == ["cluster", "node_id", *METRICS]
    for part, names in METRICS.items():
        members = [name for name in reported[part] if name != "topics_truncated"]
        assert members == names.split()


def test_metrics_reflect_activity(own_http: httpx.Client, topic: str) -> None:
    own_http.post("/publish", json={"topic": f"{topic}.first", "payload": "x"})
    before = own_http.get("/metrics").json()
    for number in range(5):
        own_http.post("/publish", json={"topic": topic, "payload": "four", "id": str(number)})
    own_http.post("/publish", json={"topic": topic, "payload": "four", "id": "0"})
    own_http.get(f"/v1/topics/{topic}/messages")
    after = own_http.get("/metrics").json()

    def grown(part: str, name: str) -> float:
        difference: float = after[part][name] - before[part][name]
        return difference

    for part in ("router", "storage", "store"):
        assert (grown(part, "messages_stored"), grown(part, "messages_received")) == (5, 6)
    assert grown("router", "messages_sent") == grown("system", "messages_sent") == 5
    assert grown("storage", "bytes_stored") == 5 * len("four")
    assert grown("system", "topic_count") == 1
    assert grown("system", "dht_lookups") >= 6
    assert 0 < after["router"]["avg_latency_ms"] <= after["router"]["max_latency_ms"]
    assert after["router"]["p99_latency_ms"] > 0
    assert 0 <= after["system"]["cpu_usage"] <= 100
    assert 0 < after["system"]["memory_usage"] < 1
    assert after["system"]["cpu_trend"] in (-1, 0, 1)
    assert after["system"]["memory_trend"] in (-1, 0, 1)
    assert after["system"]["goroutines"] >= 1


JSON, TEXT, OPEN = "application/json", "text/plain", "application/openmetrics-text"


@pytest.mark.parametrize("port", ["http", "health"])
@pytest.mark.parametrize(
    ("accept", "form"),
    [
        (None, None),
        ("*/*", None),
        (JSON, JSON),
        (TEXT, TEXT),
        (OPEN, OPEN),
        (f"{TEXT};q=0.5,{JSON}", JSON),
        (f"{OPEN};version=1.0.0;q=0.8,{TEXT};version=0.0.4;q=0.5,*/*;q=0.1", OPEN),
        (f"{JSON};q=0,{TEXT}", TEXT),
    ],
)
def test_accept_selects_metrics_format_on_both_ports(
    node: NodeProcess, port: str, accept: str | None, form: str | None
) -> None:
    url = node.url if port == "http" else node.health_url
    wanted = form or (JSON if port == "http" else TEXT)
    headers = {"Accept": accept} if accept is not None else {}
    with httpx.Client(headers=headers, verify=False) as client:
        if accept is None:
            del client.headers["accept"]
        response = client.get(f"{url}/metrics")
    assert response.status_code == 200
    assert response.headers["content-type"].partition(";")[0] == wanted
    if wanted == JSON:
        assert "router" in response.json()
        return
    parse = parse_text if wanted == TEXT else parse_open
    families = list(parse(response.text))
    assert all(family.name.startswith("sprawl_") for family in families)
    for name in PROMISED:
        # Without a predictor the metric is declared but has no samples.
        expected = name if wanted == TEXT else name.removesuffix("_total")
        assert f"# TYPE {expected} " in response.text


# GET /store, GET /store/tiers

HELD = "messages message_count bytes_used used_bytes capacity_bytes topics oldest_message newest_message"


def test_store_fields_and_order(http: httpx.Client, topic: str) -> None:
    http.post("/publish", json={"topic": topic, "payload": "x"})
    reported = http.get("/store").json()
    assert list(reported)[:4] == ["storage_type", "memory", "disk", "cloud"]
    assert (reported["storage_type"], reported["storage_type_effective"]) == ("memory", "disk")
    stored = ["stored_messages", "stored_bytes"]
    held = HELD.split()
    memory = [name for name in reported["memory"] if name != "topics_truncated"]
    assert memory == ["enabled", *held, *stored]
    assert list(reported["disk"]) == ["enabled", "path", *held, *stored]
    cloud = [name for name in reported["cloud"] if name != "capacity_bytes"]
    without_bound = [name for name in held if name != "capacity_bytes"]
    assert cloud == ["enabled", "endpoint", "bucket", "degraded", *without_bound, *stored]


def test_store_counts_messages_and_lists_disabled_tiers(own_http: httpx.Client, topic: str) -> None:
    before = own_http.get("/store").json()["memory"]
    for number in range(3):
        own_http.post("/publish", json={"topic": topic, "payload": f"payload {number}"})
    reported = own_http.get("/store").json()
    memory = reported["memory"]
    assert memory["messages"] - before["messages"] == 3
    assert memory["messages"] == memory["message_count"] == memory["stored_messages"]
    assert memory["bytes_used"] == memory["used_bytes"] == memory["stored_bytes"]
    assert memory["bytes_used"] - before["bytes_used"] >= 3 * len("payload 0")
    assert memory["enabled"] is True
    assert memory["capacity_bytes"] == 104857600
    assert topic in memory["topics"] or memory["topics_truncated"]
    assert memory["oldest_message"] <= memory["newest_message"]
    disk, cloud = reported["disk"], reported["cloud"]
    # A message with disk durability is written at once but counts as in memory until evicted.
    assert disk["enabled"] is True and topic not in disk["topics"]
    assert disk["stored_messages"] == memory["messages"] + disk["messages"]
    # Without -diskMaxSize, the capacity follows the free space of the file system.
    assert disk["capacity_bytes"] != 1 << 30
    assert disk["stored_bytes"] < disk["capacity_bytes"] <= shutil.disk_usage(disk["path"]).total
    assert (cloud["enabled"], cloud["topics"], cloud["oldest_message"]) == (False, [], None)
    assert {cloud[name] for name in HELD.split()[:4]} == {0}
    assert Path(reported["disk"]["path"], "node.json").is_file()


def test_text_search_for_enabled_tier_has_no_false_match(http: httpx.Client) -> None:
    text = http.get("/store").text
    assert re.search(r'"disk".*"enabled":true', text)
    assert re.search(r'"cloud".*"enabled":true', text) is None


def test_store_tiers_response_format(http: httpx.Client) -> None:
    path = re.escape(http.get("/store").json()["disk"]["path"])
    members = (
        '"memory_to_disk_threshold_bytes":104857600,"memory_to_disk_age_seconds":3600,'
        '"disk_to_cloud_age_seconds":86400,"disk_to_cloud_threshold_bytes":1073741824'
    )
    assert re.fullmatch(
        rf'\{{"tiers":\["memory","disk"\],"policies":\{{{members}\}},"disk_enabled":true,'
        rf'"cloud_enabled":false,{members},"disk_path":"{path}"\}}\n',
        http.get("/store/tiers").text,
    )


# POST /store/tiers, POST /store/compact


@pytest.mark.parametrize(
    ("body", "status", "code", "error"),
    [
        ('{"tier":"disk"}', 400, "missing_field", "Topic is required"),
        ('{"topic":"","tier":"disk"}', 400, "missing_field", "Topic is required"),
        ('{"topic":"T"}', 400, "missing_field", "Tier is required"),
        ('{"topic":"T","tier":""}', 400, "missing_field", "Tier is required"),
        ('{"topic":"T","tier":"tape"}', 400, "invalid_member", "Failed to set storage tier: "),
        ('{"topic":"T","tier":"cloud"}', 501, "not_available", "Failed to set storage tier: "),
        ('{"topic":"T-nobody","tier":"memory"}', 404, "topic_not_found", "topic "),
        ("nonsense", 400, "bad_json", "Invalid request body"),
        ("", 400, "bad_json", "Invalid request body"),
        ('{"topic":1,"tier":"disk"}', 400, "bad_json", "Invalid request body"),
    ],
)
def test_invalid_move_returns_legacy_error_text(
    http: httpx.Client, topic: str, body: str, status: int, code: str, error: str
) -> None:
    http.post("/publish", json={"topic": topic, "payload": "x"})
    response = http.post("/store/tiers", content=body.replace("T", topic, 1))
    assert (response.status_code, response.json()["code"]) == (status, code)
    detail = response.json()["error"]
    assert detail == error if not error.endswith(" ") else detail.startswith(error)
    assert list(response.json()) == ["error", "code", "status", "retryable", "outcome"]


@pytest.mark.parametrize("tier", ["memory", "disk"])
def test_move_response_echoes_request(http: httpx.Client, topic: str, tier: str) -> None:
    http.post("/publish", json={"topic": topic, "payload": "x"})
    content = f'{{"topic":"{topic}","tier":"{tier}","other":1}}'
    response = http.post("/store/tiers/", content=content, headers={"Content-Type": "text/html"})
    assert response.text == f'{{"status":"success","tier":"{tier}","topic":"{topic}"}}\n'


def test_compaction_response_format(http: httpx.Client) -> None:
    response = http.post("/store/compact", timeout=90)
    assert response.status_code == 200
    assert re.fullmatch(
        r'\{"success":true,"message":"Storage compaction completed successfully",'
        r'"status":"compaction_completed","tiers":\["disk"\],"estimated_completion":"[^"]+Z"\}\n',
        response.text,
    )
    rejected = http.get("/store/compact")
    assert (rejected.status_code, rejected.headers["allow"]) == (405, "POST")


def test_slow_path_accepts_chunked_body(node: NodeProcess, topic: str) -> None:
    body = chunked(b'{"tier":"tape"', b',"topic":"%s"}' % topic.encode())
    with Wire(node.port) as wire:
        response = exchange(
            wire, request("POST", "/store/tiers", body, Transfer_Encoding="chunked")
        )
    assert (response.status, json_of(response)["code"]) == (400, "invalid_member")


# GET /dht


def test_dht_shows_single_node_cluster(http: httpx.Client, node: NodeProcess, node_id: str) -> None:
    topic = f"a-{uuid.uuid4().hex}"
    http.post("/publish", json={"topic": topic, "payload": "x"})
    reported = http.get("/dht").json()
    members = ["node_id", "node_count", "topic_count", "topics", "topic_map", "finger_table"]
    members += ["slots", "epoch"]
    assert [name for name in reported if name != "topics_truncated"] == members
    assert (reported["node_id"], reported["node_count"], reported["slots"]) == (node_id, 1, 4096)
    assert reported["topic_count"] == http.get("/topics").json()["count"]
    assert reported["finger_table"] == {"0": [node_id]}
    assert set(reported["topic_map"]) == {
        sha256(n.encode()).hexdigest() for n in reported["topics"]
    }
    assert {tuple(nodes) for nodes in reported["topics"].values()} == {(node_id,)}
    assert topic in reported["topics"] or reported["topics_truncated"]

    detailed = http.get("/dht?detailed=true").json()
    (self,) = detailed["nodes"]
    assert list(self) == ["ID", "Address", "Port", "HTTPPort", "Topics"]
    status = http.get("/status").json()
    assert (self["ID"], self["Address"]) == (node_id, status["address"])
    assert (self["Port"], self["HTTPPort"]) == (status["bind_port"], node.port)
    assert set(self["Topics"]) == set(detailed["topic_map"])
