"""``POST /v1/transactions`` on one node."""

import hashlib
import json
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import httpx
import pytest

from sprawl.limits import BATCH_RECORDS_MAX, BODY_BYTES_MAX, HTTP_TRANSACTION_PARTITIONS_MAX
from tests.support.api.calls import ask, payloads
from tests.support.api.transactions import commit, send
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until

RULES = {
    "alice": "publish=a.> read=a.>",
    "bob": "publish=a.>",
    "slow": "publish=a.> publish-rate=1KiB",
    "root": "admin",
}


def pair(topics, suffix=""):
    return [{"topic": topic, "payload": f"{topic}{suffix}"} for topic in topics]


def problem(response):
    found = response.json()
    return response.status_code, found["code"], found.get("location")


def test_messages_keep_their_fields_and_get_receipts_in_order(node, http, topics):
    orders, payments = topics
    http.put(f"/v1/topics/{orders}", json={"partitions": 4}).raise_for_status()
    messages = [
        {"topic": orders, "json": {"n": 1}, "key": "alice", "headers": {"Tenant": "7"}},
        {"topic": payments, "base64": "/wA=", "key_base64": "/w==", "content_type": "image/png"},
        {"topic": orders, "payload": "é", "partition": 3.0, "ttl_s": 60},
        {"topic": orders, "tombstone": True, "key": "alice"},
    ]
    response = send(node, messages)
    assert response.status_code == 201, response.text
    receipts = response.json()["results"]
    assert [one["topic"] for one in receipts] == [orders, payments, orders, orders]
    assert receipts[0]["durability"]["reached"] == "disk"
    read = {
        one["id"]: one
        for name in topics
        for one in ask(node, f"/v1/topics/{name}/messages")["messages"]
    }
    first, binary, placed, tombstone = (read.pop(one["id"]) for one in receipts)
    assert not read
    assert (json.loads(first["payload"]), first["headers"]) == ({"n": 1}, {"Tenant": "7"})
    assert (first["content_type"], first["timestamp"]) == (
        "application/json",
        receipts[0]["timestamp"],
    )
    assert (binary["base64"], binary["key_base64"]) == ("/wA=", "/w==")
    assert (placed["payload"], placed["partition"], binary["content_type"]) == ("é", 3, "image/png")
    assert (tombstone["tombstone"], tombstone["offset"] > first["offset"]) == (True, True)
    plain = http.post(f"/v1/topics/{orders}/messages", content="x", headers={"Sprawl-Key": "alice"})
    assert plain.json()["partition"] == first["partition"] == tombstone["partition"]


def test_a_delay_and_a_ttl_take_effect(node, http, topics):
    name = topics[0]
    http.put(f"/v1/topics/{name}", json={}).raise_for_status()
    http.put(f"/v1/subscriptions/{name}", json={"topics": [name]}).raise_for_status()
    fields = {"later": {"delay_s": 3_600}, "brief": {"ttl_s": 1}, "now": {}}
    commit(node, [{"topic": name, "payload": text, **more} for text, more in fields.items()], name)
    until(lambda: payloads(node, name) == ["later", "now"], interval_s=0.2)
    pulled = http.post(f"/v1/subscriptions/{name}:pull", json={"wait_s": 5}).json()["messages"]
    assert [one["payload"] for one in pulled] == ["now"]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"topic": None}, (400, "missing_member", "/topic")),
        ({"topic": 7}, (400, "invalid_member", "/topic")),
        ({"topic": "a/b"}, (400, "invalid_topic", "/topic")),
        ({"topic": "a.*"}, (400, "invalid_topic", "/topic")),
        ({"payload": None}, (400, "missing_member", "")),
        ({"json": 1}, (400, "invalid_member", "")),
        ({"ttl": 5}, (400, "invalid_member", "/ttl")),
        ({"ttl_s": -1}, (400, "invalid_member", "/ttl_s")),
        ({"partition": "0"}, (400, "invalid_member", "/partition")),
        ({"partition": 1}, (400, "invalid_member", "/partition")),
        ({"key_base64": "?"}, (400, "invalid_member", "/key_base64")),
        ({"key_base64": "AA=="}, (400, "invalid_member", "/key_base64")),
        ({"idempotency_key": "k"}, (400, "invalid_member", "/idempotency_key")),
        ({"key": None}, (400, "invalid_member", "")),
        ({"delay_s": 7_200}, (400, "invalid_member", "")),
        ({"payload": "x" * 11}, (413, "too_large", "")),
    ],
)
def test_an_invalid_message_is_named_and_leaves_nothing_behind(
    node, http, topics, fields, expected
):
    config = {"cleanup_policy": "compact", "max_message_bytes": 10, "ttl_s": 3_600}
    http.put("/v1/topics/strict", json=config).raise_for_status()
    valid = {"topic": "strict", "key": "k", "payload": "x"}
    response = send(node, [{"topic": topics[0], "payload": "x"}, valid, valid | fields])
    status, code, field = expected
    assert problem(response) == (status, code, f"/messages/2{field}")
    assert http.get(f"/v1/topics/{topics[0]}").status_code == 404
    assert ask(node, "/v1/topics/strict")["partitions"][0]["high_offset"] == 0


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("", (400, "bad_json", None)),
        ("{}", (400, "missing_member", "/messages")),
        ('{"messages":[]}', (400, "invalid_member", "/messages")),
        ('{"messages":["text"]}', (400, "bad_json", "/messages/0")),
        ('{"messages":[{"topic":"a","topic":"b"}]}', (400, "invalid_member", "/messages/0/topic")),
        (json.dumps({"messages": [0] * (BATCH_RECORDS_MAX + 1)}), (413, "too_large", "/messages")),
    ],
    ids=range(6),
)
def test_an_invalid_body_is_rejected(http, body, expected):
    assert problem(http.post("/v1/transactions", content=body)) == expected


def test_size_limits_are_those_of_a_publish(node, http, topics):
    large = b64encode(b"\xff" * 2_000_000).decode()
    assert send(node, [{"topic": topics[0], "base64": large}]).status_code == 201
    assert http.post("/v1/transactions", content=b" " * (BODY_BYTES_MAX + 1)).status_code == 413
    many = pair(f"{topics[1]}-{n}" for n in range(HTTP_TRANSACTION_PARTITIONS_MAX + 1))
    assert problem(send(node, many)) == (413, "too_large", "/messages")


def test_a_retry_returns_the_first_receipts(node, http, topics):
    key = topics[0]
    http.put(f"/v1/topics/{key}", json={"partitions": 2}).raise_for_status()
    with ThreadPoolExecutor(4) as threads:
        first, *others = threads.map(lambda _: commit(node, pair(topics), key), range(4))
    assert others == [first] * 3
    http.put(f"/v1/topics/{key}", json={"partitions": 16}).raise_for_status()
    reformatted = json.dumps({"messages": pair(topics)}, indent=2, sort_keys=True)
    again = http.post("/v1/transactions", content=reformatted, headers={"Idempotency-Key": key})
    assert (again.status_code, again.headers["Sprawl-Duplicate"]) == (200, "true")
    assert again.json()["results"] == [one | {"duplicate": True} for one in first]
    for other in (pair(topics, "!"), pair(topics)[:1], pair(topics)[::-1]):
        assert problem(send(node, other, key)) == (409, "idempotency_conflict", None)
    assert [payloads(node, name) for name in topics] == [[name] for name in topics]
    assert problem(send(node, pair(topics), "k" * 256))[:2] == (400, "invalid_header")


def test_a_retry_gets_its_receipts_after_a_topic_was_changed_or_deleted(node, http, topics):
    changed, deleted = topics
    receipts = commit(node, pair(topics), changed)
    http.delete(f"/v1/topics/{deleted}").raise_for_status()
    assert commit(node, pair(topics), changed) == receipts
    assert http.get(f"/v1/topics/{deleted}").status_code == 404
    http.put(f"/v1/topics/{changed}", json={"max_message_bytes": 1}).raise_for_status()
    assert commit(node, pair(topics), changed) == receipts
    assert problem(send(node, pair(topics), "unused")) == (413, "too_large", "/messages/0")


def test_a_read_after_the_response_sees_concurrent_transactions(node, topics):
    def publish_and_read(number):
        assert send(node, pair(topics, number)).status_code == 201
        return all(f"{name}{number}" in payloads(node, name) for name in topics)

    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(publish_and_read, range(16)))


@pytest.fixture(scope="module")
def restricted(tmp_path_factory):
    """Yield a node with limits, and with a token for each of ``RULES`` that equals its name."""
    folder = tmp_path_factory.mktemp("restricted")
    (auth_file := folder / "auth.conf").write_text(
        "".join(
            f"token {name} {rights} sha256={hashlib.sha256(name.encode()).hexdigest()}\n"
            for name, rights in RULES.items()
        )
    )
    with closing(Nodes(folder)) as nodes:
        node = nodes.start(
            "n0",
            SPRAWL_AUTH_FILE=str(auth_file),
            SPRAWL_AUTO_CREATE_TOPICS="false",
            SPRAWL_PUBLISH_RATE_PER_TOPIC="20",
            SPRAWL_STORAGE_MEMORY_MAX_SIZE="16MiB",
            SPRAWL_ENABLE_AI="false",
        )
        for name in ("a.one", "a.two", "a.busy", "a.kept", "b.one"):
            url = f"{node.url}/v1/topics/{name}"
            httpx.put(url, json={"partitions": 2}, headers=bearer("root")).raise_for_status()
        yield node


def bearer(name):
    return {"Authorization": f"Bearer {name}"}


def test_every_topic_needs_the_publish_right(restricted):
    assert send(restricted, pair(["a.one"])).status_code == 401
    for name, code in (("b.one", 403), ("b.missing", 403), ("a.missing", 404)):
        response = send(restricted, pair(["a.one", name]), token="alice")
        assert problem(response)[::2] == (code, "/messages/1/topic")


def test_keys_of_different_credentials_do_not_collide(restricted):
    responses = [send(restricted, pair(["a.two"]), "key", name) for name in ("alice", "bob", "bob")]
    assert [one.status_code for one in responses] == [201, 201, 200]


def test_rate_limits_admit_a_whole_transaction_and_then_apply(restricted):
    burst = [{"topic": "a.busy", "payload": "x", "partition": n % 2} for n in range(2_000)]
    assert send(restricted, burst, token="alice").status_code == 201
    limited = send(restricted, pair(["a.one", "a.busy"]), token="alice")
    assert problem(limited) == (429, "too_many_requests", "/messages/1")
    assert int(limited.headers["Retry-After"]) > 1
    large = [{"topic": "a.one", "payload": "x" * 200_000}]
    assert [send(restricted, large, token="slow").status_code for _ in range(2)] == [201, 429]


def test_a_failure_after_the_first_append_aborts(restricted):
    beyond_memory = {"topic": "a.one", "payload": "x" * 5_000_000}
    response = send(restricted, [*pair(["a.kept"], "-aborted"), beyond_memory], "retry", "alice")
    assert problem(response) == (413, "too_large", "/messages/1")
    assert send(restricted, pair(["a.missing"]), "retry", "alice").status_code == 404
    assert send(restricted, pair(["a.kept"]), "retry", "alice").status_code == 201
    page = ask(restricted, "/v1/topics/a.kept/messages", headers=bearer("alice"))
    assert ([one["payload"] for one in page["messages"]], page.get("gaps")) == (["a.kept"], None)


def test_only_an_admin_aborts(restricted):
    url = f"{restricted.url}/v1/transactions/job:abort"
    statuses = [httpx.post(url, headers=bearer(name)).status_code for name in ("alice", "root")]
    assert statuses == [403, 404]


@pytest.mark.parametrize("has_disk", ["true", pytest.param("false", marks=pytest.mark.long)])
def test_receipts_last_as_long_as_the_messages(nodes, topics, has_disk):
    node = nodes.start("n0", SPRAWL_STORAGE_DISK_ENABLED=has_disk, SPRAWL_ENABLE_AI="false")
    receipts = commit(node, pair(topics), "key")
    assert receipts[0]["durability"]["reached"] == ("disk" if has_disk == "true" else "memory")
    node.kill()
    node.start()
    assert (commit(node, pair(topics), "key") == receipts) == (has_disk == "true")
    assert [payloads(node, name) for name in topics] == [[name] for name in topics]
