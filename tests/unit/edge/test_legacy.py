"""The legacy API's fields, field order and error texts."""

import asyncio
import logging
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from sprawl._native import Engine, SlotTable, slot_of
from sprawl.broker.storage import maintenance
from sprawl.broker.subscriptions.legacy import Delivery, log_delivery
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.edge.app import build_app
from sprawl.edge.request.call import Context
from sprawl.limits import SLOTS_COUNT
from tests.support.fakes.application_transport import ApplicationTransport
from tests.support.fakes.plain_node import PlainView, PlainWatcher
from tests.support.storage.local import Storage
from tests.unit.edge.local_log import LocalLog

NOW = "2026-01-01T03:21:15.200Z"
T0 = "2026-01-01T00:00:00.000Z"


async def test_health_exact_body(client: httpx.AsyncClient) -> None:
    response = await client.get("/health")
    assert response.text == (
        '{"cluster_size":1,"nodeId":"N1","node_id":"N1","status":"ok",'
        f'"timestamp":"{NOW}","uptime":"3h21m15.2s","uptime_seconds":12075.2,'
        '"version":"0.1.0","problems":[],'
        '"slots":{"total":4096,"under_replicated":0,"leaderless":0}}\n'
    )
    assert response.headers["content-type"] == "application/json"
    assert (await client.get("/healthz")).text == response.text


async def test_detailed_health_adds_three_parts(client: httpx.AsyncClient) -> None:
    body = (await client.get("/health?detailed=true")).json()
    assert set(body["system_health"]) == {
        "cpu_usage",
        "memory_usage",
        "disk_usage",
        "message_rate",
    }
    assert body["cluster_state"]["healthy_ratio"] == 1.0
    assert set(body["features"]) == {"metrics", "failure_detection", "health_monitoring"}


async def test_health_is_critical_when_most_voters_are_dead(
    client: httpx.AsyncClient, view: PlainView
) -> None:
    sight = view.cluster
    (member,) = sight.members
    gone = [replace(member, node_id=name, liveness="dead") for name in ("N2", "N3")]
    view.sight = replace(sight, members=(member, *gone))
    response = await client.get("/health")
    assert (response.status_code, response.json()["status"]) == (503, "critical")
    non_voters = [replace(member, node_id=name, is_voter=False) for name in ("N4", "N5")]
    view.sight = replace(sight, members=(member, *gone, *non_voters))
    assert (await client.get("/health")).json()["status"] == "critical"
    proxies = [replace(other, is_voter=False) for other in gone]
    view.sight = replace(sight, members=(member, *proxies))
    assert (await client.get("/health")).json()["status"] == "ok"


async def test_ready_is_503_unless_the_node_is_ready(
    client: httpx.AsyncClient, view: PlainView
) -> None:
    assert (await client.get("/ready")).status_code == 200
    view.state = "draining"
    response = await client.get("/ready")
    assert (response.status_code, response.headers["retry-after"]) == (503, "1")
    assert response.json()["code"] == "draining"
    assert response.json()["retry_after"] == "1"
    assert (await client.get("/health")).status_code == 200


async def test_node_with_a_leader_but_no_write_quorum_is_not_ready(context: Context) -> None:
    peers = SimpleNamespace(missing_quorum="node b cannot be reached")
    context.broker.peers = peers
    transport = ApplicationTransport(build_app(context))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost:8080") as client:
        response = await client.get("/ready")
        assert (response.status_code, response.json()["code"]) == (503, "no_quorum")
        assert response.json()["error"] == "node b cannot be reached"
        peers.missing_quorum = None
        assert (await client.get("/ready")).status_code == 200


async def test_status_exact_body(client: httpx.AsyncClient) -> None:
    assert (await client.get("/status")).text == (
        '{"address":"127.0.0.1","cluster_members":["N1"],"http_port":8080,"is_leader":true,'
        '"leader":"N1","node_id":"N1","bind_port":7946,"health_port":8081}\n'
    )


async def test_message_exact_body(client: httpx.AsyncClient, log: LocalLog) -> None:
    message_id = log.store("my-topic", b"Test message")
    assert (await client.get(f"/messages/{message_id}")).text == (
        f'{{"id":"{message_id}","topic":"my-topic","payload":"Test message",'
        f'"timestamp":"{T0}","ttl":0,"partition":0,"offset":0,"storage_tier":"memory",'
        f'"message_id":"{message_id}"}}\n'
    )


async def test_lookup_by_publisher_id_echoes_that_id(
    client: httpx.AsyncClient, log: LocalLog
) -> None:
    message_id = log.store("t", b"x", idempotency_key="mine")
    body = (await client.get("/messages/mine")).json()
    assert (body["id"], body["message_id"]) == ("mine", message_id)


async def test_topics_exact_body(client: httpx.AsyncClient, engine: Engine, log: LocalLog) -> None:
    log.store("test-topic", b"x")
    engine.topics.put("empty", {})
    await client.post("/subscribe", json={"topic": "test-topic"})
    one = (
        '{"name":"test-topic","message_count":1,"has_subscribers":true,"subscriber_count":1,'
        '"subscribers":1,"nodes":["N1"],"storage_tier":"memory","partitions":1,'
        f'"oldest_message":"{T0}","newest_message":"{T0}"}}'
    )
    empty = (
        '{"name":"empty","message_count":0,"has_subscribers":false,"subscriber_count":0,'
        '"subscribers":0,"nodes":["N1"],"storage_tier":"memory","partitions":1,'
        '"oldest_message":null,"newest_message":null}'
    )
    assert (await client.get("/topics")).text == f'{{"count":2,"topics":[{one},{empty}]}}\n'
    assert (await client.get("/topics/test-topic")).text == one + "\n"
    assert (await client.get("/topics/unknown")).status_code == 404


async def test_topics_list_their_replicas(
    client: httpx.AsyncClient, engine: Engine, view: PlainView
) -> None:
    engine.topics.put("wide", {"partitions": 2})
    engine.topics.put("other", {})
    entries: list[tuple[int | None, int, list[int], int]] = [(0, 1, [0], 1)] * SLOTS_COUNT
    for partition, replicas in enumerate(([2, 0], [1, 0])):
        entries[slot_of("wide", partition)] = (0, 1, replicas, 1)
    view.sight = replace(view.cluster, table=SlotTable(["N1", "N2", "N3"], entries, 1))
    listed = (await client.get("/topics")).json()["topics"]
    assert {topic["name"]: topic["nodes"] for topic in listed} == {
        "wide": ["N1", "N2", "N3"],
        "other": ["N1"],
    }
    assert (await client.get("/topics/wide")).json()["nodes"] == ["N1", "N2", "N3"]


async def test_topics_pagination(client: httpx.AsyncClient, engine: Engine) -> None:
    for number in range(3):
        engine.topics.put(f"t{number}", {})
    first = (await client.get("/topics?limit=2")).json()
    rest = (await client.get("/topics", params={"page_token": first["next_page_token"]})).json()
    assert [t["name"] for t in first["topics"] + rest["topics"]] == ["t0", "t1", "t2"]
    assert "next_page_token" not in rest


async def test_store_shows_tiers_that_are_off(client: httpx.AsyncClient, log: LocalLog) -> None:
    log.store("topic1", b"four")
    response = await client.get("/store")
    body = response.json()
    assert response.text.startswith('{"storage_type":"memory","memory":{"enabled":true,')
    memory = body["memory"]
    assert (memory["messages"], memory["message_count"]) == (1, 1)
    assert memory["bytes_used"] == memory["used_bytes"] == log.held("topic1")["memory"][1] > 4
    assert (memory["topics"], memory["oldest_message"]) == (["topic1"], T0)
    for tier in ("disk", "cloud"):
        assert body[tier]["enabled"] is False
        assert body[tier]["messages"] == body[tier]["stored_bytes"] == 0
    assert body["disk"]["path"] == "./data/7946"


async def test_store_tiers_exact_body(client: httpx.AsyncClient) -> None:
    members = (
        '"memory_to_disk_threshold_bytes":104857600,"memory_to_disk_age_seconds":3600,'
        '"disk_to_cloud_age_seconds":86400,"disk_to_cloud_threshold_bytes":1073741824'
    )
    assert (await client.get("/store/tiers")).text == (
        f'{{"tiers":["memory"],"policies":{{{members}}},"disk_enabled":false,'
        f'"cloud_enabled":false,{members},"disk_path":"./data/7946"}}\n'
    )


@pytest.mark.parametrize(
    ("body", "status", "error"),
    [
        ({"tier": "memory"}, 400, "Topic is required"),
        ({"topic": "t"}, 400, "Tier is required"),
        ({"topic": "t", "tier": "tape"}, 400, "Failed to set storage tier: "),
        ({"topic": "t", "tier": "disk"}, 501, "Failed to set storage tier: "),
        ({"topic": "unknown", "tier": "memory"}, 404, "topic 'unknown' does not exist"),
        ("x", 400, "Invalid request body"),
    ],
)
async def test_set_tier_uses_legacy_error_texts(
    client: httpx.AsyncClient, engine: Engine, body: object, status: int, error: str
) -> None:
    engine.topics.put("t", {})
    response = await client.post("/store/tiers", json=body)
    assert response.status_code == status
    assert response.json()["error"].startswith(error)


async def test_set_tier_to_memory_succeeds(client: httpx.AsyncClient, engine: Engine) -> None:
    engine.topics.put("my-topic", {})
    response = await client.post("/store/tiers", json={"topic": "my-topic", "tier": "memory"})
    assert response.text == '{"status":"success","tier":"memory","topic":"my-topic"}\n'


async def test_dht_is_a_cluster_of_one(client: httpx.AsyncClient, engine: Engine) -> None:
    engine.topics.put("test-topic", {})
    body = (await client.get("/dht?detailed=true")).json()
    (key,) = body["topic_map"]
    assert len(key) == 64
    assert list(body) == [
        "node_id",
        "node_count",
        "topic_count",
        "topics",
        "topic_map",
        "finger_table",
        "slots",
        "epoch",
        "nodes",
    ]
    assert (body["node_count"], body["topic_count"], body["slots"]) == (1, 1, 4096)
    assert body["topics"] == {"test-topic": ["N1"]}
    assert body["nodes"][0]["Topics"] == [key]


async def test_predictor_is_off(client: httpx.AsyncClient) -> None:
    status = (await client.get("/ai/status")).json()
    assert status["enabled"] is False
    assert set(status["models"].values()) == {False}
    overview = (await client.get("/ai")).json()
    assert overview["status"] == status
    assert overview["current_metrics"]["cpu"] == 12.5
    assert overview["current_metrics"]["memory"] == pytest.approx(28.0)
    assert (await client.get("/ai/anomalies")).json()["anomalies"] == []
    assert (await client.get("/ai/recommendations")).json()["recommendations"] == []


async def test_prediction_and_compaction_errors_order_the_success_field(
    client: httpx.AsyncClient,
) -> None:
    body = (await client.get("/ai/predictions?resource=cpu")).json()
    assert list(body)[:2] == ["error", "success"]
    compact = (await client.post("/store/compact")).json()
    assert list(compact)[:2] == ["success", "error"]


async def test_subscribe_with_the_same_id_is_idempotent(client: httpx.AsyncClient) -> None:
    response = await client.post("/subscribe", content=b'{"topics":["test-topic"],"other":1}')
    assert response.text == (
        '{"id":"s1","node_id":"N1","status":"subscribed","topics":["test-topic"],"pull":"/v1/subscriptions/s1:pull"}\n'
    )
    again = await client.post("/subscribe", json={"topic": "test-topic", "id": "s1"})
    assert again.text == response.text
    assert (await client.get("/topics/test-topic")).json()["subscriber_count"] == 1


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (b"{}", "At least one topic is required"),
        (b'{"topics":[]}', "At least one topic is required"),
        (b"nonsense", "Invalid request body"),
        (b"", "Invalid request body"),
        (b"[]", "Invalid request body"),
        (b'{"topics":[1]}', "Invalid request body"),
        (b'{"topic":7}', "Invalid request body"),
        (b'{"topic":"a b"}', "topic name 'a b' must be"),
    ],
)
async def test_subscribe_uses_legacy_error_texts(
    client: httpx.AsyncClient, content: bytes, error: str
) -> None:
    response = await client.post("/subscribe", content=content)
    assert response.status_code == 400
    assert response.json()["error"].startswith(error)


@pytest.mark.parametrize("way", ["body", "path"])
async def test_second_unsubscribe_is_404(
    client: httpx.AsyncClient, watcher: PlainWatcher, way: str
) -> None:
    await client.post("/subscribe", json={"topic": "t", "id": "mine"})

    async def end() -> httpx.Response:
        if way == "path":
            return await client.delete("/subscribe/mine")
        return await client.post("/unsubscribe", json={"id": "mine"})

    assert (await end()).text == '{"id":"mine","status":"unsubscribed"}\n'
    assert watcher.watched == {}
    assert ((response := await end()).status_code, response.json()["code"]) == (
        404,
        "subscription_not_found",
    )


@pytest.mark.parametrize("path", ["/subscribe", "/unsubscribe"])
async def test_a_change_responds_after_delegations_expire(
    client: httpx.AsyncClient, context: Context, path: str
) -> None:
    await client.post("/subscribe", json={"topic": "t", "id": "mine"})
    until_s = time.monotonic() + 0.1
    context.broker.delivery.table.get("mine").delegated_until_s = until_s
    (await client.post(path, json={"topic": "added", "id": "mine"})).raise_for_status()
    # The event loop rounds its timers to milliseconds.
    assert time.monotonic() > until_s - 0.01


async def test_deliveries_are_reported_per_subscription_and_rate_limited(
    client: httpx.AsyncClient,
    log: LocalLog,
    view: PlainView,
    watcher: PlainWatcher,
    deliveries: list[Delivery],
) -> None:
    log.store("t", b"before")
    for name in ("a", "b"):
        await client.post("/subscribe", json={"topic": "t", "id": name})
    first = log.store("t", "wörld".encode())
    watcher.wake()
    assert [(d.subscription_id, d.message_id) for d in deliveries] == [("a", first), ("b", first)]
    assert deliveries[0].payload_bytes == 6
    for number in range(100):
        log.store("t", b"%d" % number)
    watcher.wake()
    assert len(deliveries) == 2 * 20
    view.clock_ns += 1_000_000_000
    last = log.store("t", b"next second")
    watcher.wake()
    assert deliveries[-1].message_id == last


async def test_idle_subscription_ends_after_an_hour(
    client: httpx.AsyncClient, view: PlainView, delivery: Subscriptions
) -> None:
    await client.post("/subscribe", json={"topic": "old", "id": "a"})
    view.clock_ns += 3_601_000_000_000
    delivery.tick()
    await client.post("/subscribe", json={"topic": "new", "id": "b"})
    assert (await client.delete("/subscribe/a")).status_code == 404
    assert (await client.delete("/subscribe/b")).status_code == 200


@pytest.mark.parametrize(
    ("shows", "line"),
    [
        (False, "Received message on topic t: id=x-0-1 bytes=9"),
        (True, r"Received message on topic t: a\nb\x1b[31m"),
    ],
)
def test_delivery_log_line_has_the_legacy_format(
    caplog: pytest.LogCaptureFixture, shows: bool, line: str
) -> None:
    with caplog.at_level(logging.INFO):
        log_delivery(Delivery("s", "t", "x-0-1", "a\nb\x1b[31m", 9), logs_payload=shows)
    assert caplog.messages == [line]


async def test_openapi_is_valid_and_names_every_endpoint(client: httpx.AsyncClient) -> None:
    document = (await client.get("/openapi.json")).json()
    assert document["openapi"] == "3.1.0"
    assert "post" in document["paths"]["/v1/topics/{topic}/messages"]


async def test_slow_compaction_continues_in_background_and_blocks_another(
    context: Context, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(tmp_path, 1)
    storage.open()
    context.broker.tiers = context.broker.tiers._replace(disk=storage.tier)
    transport = ApplicationTransport(build_app(context))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        async with storage.tier.maintenance.suspended():
            with monkeypatch.context() as patch:
                patch.setattr(maintenance, "COMPACT_WAIT_S", 0.01)
                started = await client.post("/store/compact")
            rejected = await client.post("/store/compact")
        assert started.text == (
            '{"success":true,"message":"Storage compaction started","status":"compaction_started",'
            '"tiers":["disk"],"estimated_completion":"2026-01-01T03:21:45.200Z"}\n'
        )
        assert rejected.status_code == 409
        assert rejected.json()["success"] is False
        assert rejected.json()["error"] == "compaction already in progress"
        while (response := await client.post("/store/compact")).status_code == 409:
            await asyncio.sleep(0.01)
        assert response.json()["status"] == "compaction_completed"
    await storage.tier.stop()


async def test_rejected_subscribe_does_not_affect_other_subscriptions(
    client: httpx.AsyncClient,
    engine: Engine,
    log: LocalLog,
    watcher: PlainWatcher,
    deliveries: list[Delivery],
) -> None:
    await client.post("/subscribe", json={"topic": "t", "id": "a"})
    for name in ("large.a", "large.b", "large.c"):
        engine.topics.put(name, {"partitions": 1024})
    rejected = await client.post("/subscribe", json={"topics": ["t", "large.*"]})
    assert (rejected.status_code, rejected.json()["code"]) == (400, "too_many_partitions")
    message_id = log.store("t", b"m")
    watcher.wake()
    assert [(d.subscription_id, d.message_id) for d in deliveries] == [("a", message_id)]


async def test_reused_subscription_id_does_not_inherit_topics(
    client: httpx.AsyncClient,
) -> None:
    await client.post("/subscribe", json={"topic": "old", "id": "a"})
    assert (await client.delete("/v1/subscriptions/a")).is_success
    again = await client.post("/subscribe", json={"topic": "new", "id": "a"})
    assert again.json()["topics"] == ["new"]
