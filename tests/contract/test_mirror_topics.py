"""The HTTP API of mirror topics: imports, promotion, group offsets and status."""

import uuid

import pytest
from msgspec import msgpack

from sprawl._native import decode_batches
from sprawl.limits import PAYLOAD_BYTES_MAX
from tests.support.api.imports import IMPORT, SOURCE, import_body, record
from tests.support.api.topic_reads import BATCH


@pytest.fixture
def topic():
    return f"mirror-{uuid.uuid4().hex}"


@pytest.fixture
def path(http, topic):
    http.put(f"/v1/topics/{topic}", json={"mirror": SOURCE}).raise_for_status()
    return f"/v1/topics/{topic}"


def post(http, path, body):
    return http.post(f"{path}/messages?partition=0", content=body, headers=IMPORT)


def store(http, path, expected_end, offsets, **more):
    response = post(http, path, import_body(expected_end, list(map(record, offsets)), **more))
    assert response.status_code == 200, response.text
    return response.json()


def bounds(http, path):
    (partition,) = http.get(path).json()["partitions"]
    return partition["low_offset"], partition["high_offset"]


def test_import_is_conditional(http, path):
    assert store(http, path, 0, [7, 9], start=5, end=12) == {"partition": 0, "end_offset": 12}
    repeated = post(http, path, import_body(0, [record(7)])).json()
    assert (repeated["code"], repeated["cursor"]) == ("expectation_failed", "12")
    overtaken = post(http, path, import_body(12, [record(20)], start=13))
    assert overtaken.json()["code"] == "offset_expired"
    assert (bounds(http, path), http.get(path).json()["messages"]) == ((5, 12), 2)
    assert post(http, f"{path}x", import_body(0, [record(0)])).status_code == 404


def test_only_promotion_makes_a_mirror_writable(http, topic, path):
    store(http, path, 0, [3], end=6)
    for rejected in (
        http.post(f"{path}/messages", content="x"),
        http.post("/v1/transactions", json={"messages": [{"topic": topic, "payload": "x"}]}),
    ):
        assert rejected.json()["code"] == "mirror_read_only"
    assert http.put(path, json={"mirror": SOURCE | {"topic_id": "new"}}).status_code == 409
    for _ in range(2):
        config = http.post(f"{path}:promote").json()["config"]
        assert (config["mirror"], config["time_basis"]) == (SOURCE | {"promoted": True}, "record")
    assert post(http, path, import_body(6, [record(6)])).json()["code"] == "not_mirror"
    assert http.put(path, json={"mirror": SOURCE}).status_code == 409
    assert http.put(path, json=config).status_code == 200
    assert http.post(f"{path}/messages", content="x").json()["offset"] == 6


def test_an_ordinary_topic_cannot_become_a_mirror(http, topic):
    path = f"/v1/topics/{topic}"
    http.put(path).raise_for_status()
    assert http.put(path, json={"mirror": SOURCE}).json()["code"] == "topic_conflict"
    assert http.post(f"{path}:promote").json()["code"] == "not_mirror"
    assert post(http, path, import_body(0, [record(0)])).json()["code"] == "not_mirror"


def test_invalid_imports_store_nothing(http, path):
    valid = import_body(0, [record(0), record(300)])
    for body, detail in [
        (import_body(0, [record(2), record(2)]), "offset 2 must be at least 3"),
        (import_body(0, [record(2)], end=2), "below 2"),
        (import_body(0, [], end=1, start=2), "start_offset 2"),
        (import_body(0, [], end=1 << 47), "import_offsets_max"),
        (import_body(0, [], end=-1), "end_offset at byte 3"),
        (import_body(0, [record(0)], codec=9), "codec 9"),
        (import_body(0, [record(0), (4, 0, 1.5, b"", None)]), "offset 4: key"),
        (import_body(0, [(4, 0, None, None, [("\x01", b"")])]), "offset 4: header name 0x01"),
        (import_body(0, [(4, 0, None, None, [("a", None), (None, b"")])]), "offset 4: a header at"),
        (import_body(0, [(4, 0, None, None, [("a", None, None)])]), "offset 4: a header at"),
        (msgpack.encode({}), "an array of 5"),
        (valid + b"x", "1 bytes follow"),
        *((valid[:length], "MessagePack") for length in range(len(valid))),
    ]:
        response = post(http, path, body)
        assert response.is_client_error
        assert detail in response.json()["detail"]
    assert bounds(http, path) == (0, 0)


@pytest.mark.medium
def test_records_keep_their_size_and_timestamp(http, path):
    config = {"max_message_bytes": 10, "kafka": {"timestamp_type": "LogAppendTime"}}
    http.put(path, json=config).raise_for_status()
    value = b"x" * PAYLOAD_BYTES_MAX
    rejected = post(http, path, import_body(0, [(1, 5, None, value + b"x", None)]))
    assert (rejected.status_code, "offset 1:" in rejected.text) == (413, True)
    records = [(0, -1, b"k" * 5000, None, None), (1, -300, None, value, None)]
    post(http, path, import_body(0, records)).raise_for_status()
    page = http.get(f"{path}/messages?from=earliest", headers={"Accept": BATCH})
    assert [one[:4] for one in decode_batches(page.content)] == [one[:4] for one in records]


def test_removing_a_gap_is_no_loss(http, topic, path):
    subscription = f"/v1/subscriptions/{topic}"
    http.put(subscription, json={"topics": [topic], "ack": "auto"}).raise_for_status()
    store(http, path, 0, [10, 20, 21, 22, 23], start=10)
    cursor = http.get(f"{path}/messages?from=earliest&limit=1").json()["cursor"]
    assert not http.post(f"{subscription}:pull", json={"max": 1}).json().get("gaps")
    store(http, path, 24, [], start=20, end=24)
    assert bounds(http, path) == (20, 24)
    for page in (
        http.get(f"{path}/messages?from=cursor:{cursor}"),
        http.post(f"{subscription}:pull"),
    ):
        assert [one["offset"] for one in page.json()["messages"]] == [20, 21, 22, 23]
        assert not page.json().get("gaps")
    assert http.get(subscription).json()["lost"] == 0


def test_removing_unread_records_is_a_loss(http, topic, path):
    subscription = f"/v1/subscriptions/{topic}"
    http.put(subscription, json={"topics": [topic]}).raise_for_status()
    store(http, path, 0, [10, 20, 30])
    store(http, path, 31, [40], start=31)
    assert http.post(f"{subscription}:pull").json()["gaps"][0]["reason"] == "retention"
    assert http.get(subscription).json()["lost"] == 3


def test_group_offsets_never_replace_a_local_commit(http, topic, path):
    def copy(offset, partition=0):
        body = {"offsets": [{"topic": topic, "partition": partition, "offset": offset}]}
        response = http.put(f"/v1/consumer-groups/{topic}/mirror-offsets", json=body)
        (found,) = response.json()["offsets"]
        (stored,) = http.get(f"/v1/consumer-groups/{topic}").json()["partitions"]
        return found["result"], stored["committed_offset"]

    store(http, path, 0, [1, 8])
    assert [copy(50), copy(2), copy(3, 1)] == [("clamped", 9), ("stored", 2), ("not_mirror", 2)]
    http.put(f"/offsets/{topic}/{topic}", json={"partition": 0, "offset": 4}).raise_for_status()
    assert copy(5) == ("committed_locally", 4)


def test_status_lists_mirrors_until_their_promotion(http, topic, path):
    def listed(**query):
        page = http.get("/v1/mirrors", params={"prefix": topic, **query}).json()
        return [(one["state"], one["lag"]) for one in page["mirrors"]], page["next_page_token"]

    http.put(f"{path}x", json={"mirror": SOURCE}).raise_for_status()
    partition = {"partition": 0, "source_end_offset": 9, "end_offset": 2, "contact_age_s": 0}
    report = {"topics": [{"topic": topic, "partitions": [partition]}]}
    assert http.post("/v1/mirrors:report", json=report).json() == {"ignored": []}
    assert listed(limit=1) == ([("copying", 7)], topic)
    assert listed(page_token=topic) == ([("pending", None)], None)
    http.post(f"{path}:promote").raise_for_status()
    assert http.post("/v1/mirrors:report", json=report).json() == {"ignored": [topic]}
    assert listed() == ([("pending", None)], None)
    problem = http.post("/v1/mirrors:report", json={"topics": [{}]}).json()
    assert (problem["code"], problem["location"]) == ("missing_member", "/topics/0/topic")
