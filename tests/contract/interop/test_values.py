"""Times, durations, byte order marks and payloads as clients send them."""

import json
from base64 import b64encode
from codecs import BOM_UTF8
from datetime import datetime, timedelta, timezone

import pytest

from tests.support.polling import until
from tests.support.programs.push_receiver import OK, Receiver

BATCH = {"Content-Type": "application/vnd.sprawl.messages+json"}
NDJSON = {"Content-Type": "application/x-ndjson"}


def read(http, target, count=1):
    """Wait for ``count`` messages, decoding the response as strict UTF-8."""

    def attempt():
        messages = json.loads(http.get(target).raise_for_status().content.decode())["messages"]
        return len(messages) == count and messages

    return until(attempt)


def with_bom(document):
    return BOM_UTF8 + json.dumps(document).encode()


def test_read_and_seek_accept_common_times(http, topic, path):
    stored = datetime.fromisoformat(http.post(path, content="x").json()["timestamp"])
    read(http, path)
    local, minute = stored.astimezone(timezone(timedelta(hours=2))), timedelta(minutes=1)
    subscription = f"/v1/subscriptions/{topic}"
    http.put(subscription, json={"topics": [topic], "from": "time:2020-01-01"}).raise_for_status()
    for start, count in {
        "time:2020-01-01": 1,
        "time:9999-12-31": 0,
        "time:0001-01-01T00:00:00Z": 1,
        f"time:{(local + minute).isoformat()}": 0,
        f"time:{(local - minute).isoformat()}": 1,
        "-7d": 1,
        "-2w": 1,
    }.items():
        assert len(http.get(f"{path}?from={start}").json()["messages"]) == count, start
        assert http.post(f"{subscription}:seek", json={"from": start}).json()["backlog"] == count


@pytest.mark.parametrize("time", ["2024-02-30T00:00:00Z", "2023-02-29", "2024-01-01T10:00:00"])
def test_impossible_or_ambiguous_time_is_rejected(http, topic, path, time):
    config = {"topics": [topic], "from": f"time:{time}"}
    for response in (
        http.get(f"{path}?from=time:{time}"),
        http.put(f"/v1/subscriptions/{topic}", json=config),
    ):
        assert response.status_code == 400
        assert time in response.json()["detail"]


def test_ttl_header_accepts_durations(http, path):
    for text, seconds in {"90": 90, "7d": 604_800, "1h 30m": 5400, "0.7h": 2520}.items():
        receipt = http.post(path, content="x", headers={"Sprawl-TTL": text}).json()
        assert http.get(f"/v1/messages/{receipt['id']}").json()["ttl_s"] == seconds
    for text in ("500ms", "-1d", "1M", "", "99999d"):
        response = http.post(path, content="x", headers={"Sprawl-TTL": text})
        assert response.json()["code"] == "invalid_header", text


def test_queries_accept_durations(http, topic, path):
    assert http.get(f"{path}?wait=10ms&follow=False").json()["messages"] == []
    assert http.get(f"{path}?wait=7d").json()["code"] == "invalid_parameter"
    http.put(f"/v1/subscriptions/{topic}", json={"topics": [topic]}).raise_for_status()
    http.post(path, content="x")
    pull, accept = f"/v1/subscriptions/{topic}:pull", {"Accept": "application/x-ndjson"}
    assert http.get(f"{pull}?lease_s=soon", headers=accept).json()["code"] == "invalid_parameter"
    with http.stream("GET", f"{pull}?lease_s=10m", headers=accept) as stream:
        message = next(json.loads(line) for line in stream.iter_lines() if "ack_id" in line)
    begin, end = (datetime.fromisoformat(message[name]) for name in ("timestamp", "lease_until"))
    assert timedelta(minutes=9) < end - begin < timedelta(minutes=12)


def test_bom_is_ignored_in_every_publish_format(http, topic, path):
    messages = [{"payload": "\ufeffkept", "key": str(key)} for key in range(8)]
    lines = BOM_UTF8 + b"\r\n" + b"\r\n".join(map(with_bom, messages))
    for content in (lines, (bytes([byte]) for byte in lines)):
        results = http.post(path, content=content, headers=NDJSON).iter_lines()
        assert ["offset" in json.loads(result) for result in results] == [True] * 8
    http.post(path, content=with_bom({"messages": messages}), headers=BATCH).raise_for_status()
    http.post("/publish", content=with_bom({"topic": topic, **messages[0]})).raise_for_status()
    assert {message["payload"] for message in read(http, path, 25)} == {"\ufeffkept"}


def test_bom_is_ignored_in_other_json_bodies(http, topic, path):
    def send(method, target, **body):
        return http.request(method, target, content=with_bom(body)).raise_for_status().json()

    subscription = f"/v1/subscriptions/{topic}"
    send("PUT", f"/v1/topics/{topic}.other", partitions=2)
    send("PUT", subscription, topics=[topic])
    http.post(path, content="x")
    (message,) = send("POST", f"{subscription}:pull", wait_s=30)["messages"]
    assert send("POST", f"{subscription}:ack", ack_ids=[message["ack_id"]]) == {"results": ["ok"]}
    send("POST", "/consumer-groups", group_id=topic, topics=[topic])
    assert http.get(f"/consumer-groups/{topic}").status_code == 200


def test_utf16_is_rejected_by_name(http, topic, path):
    body = "{}".encode("utf-16")
    for response in (
        http.post(path, content=body, headers=BATCH),
        http.post(path, content=body, headers=NDJSON),
        http.put(f"/v1/topics/{topic}", content=body),
    ):
        assert "UTF-16" in response.json()["detail"]


@pytest.mark.parametrize(
    ("payload", "field", "value"),
    [
        (b'"caf\xe9"', "base64", b64encode(b'"caf\xe9"').decode()),
        (b'{"\xff":1}', "base64", b64encode(b'{"\xff":1}').decode()),
        (rb'"\ud800"', "payload", r'"\ud800"'),
        (b"1e999", "payload", "1e999"),
        (BOM_UTF8 + b"{}", "payload", "\ufeff{}"),
        (b"%d" % (10**30 + 1), "json", 10**30 + 1),
        ('{"é":[null,true,-1,0.5]}'.encode(), "json", {"é": [None, True, -1, 0.5]}),
        pytest.param(b"[" * 2000 + b"]" * 2000, "payload", "[" * 2000 + "]" * 2000, id="deep"),
    ],
)
def test_value_json_embeds_only_valid_json(http, path, payload, field, value):
    http.post(path, content=payload, headers={"Content-Type": "application/json"})
    (message,) = read(http, f"{path}?value=json")
    assert message[field] == value
    assert http.get(f"/v1/messages/{message['id']}?value=json").json()[field] == value


@pytest.mark.parametrize(
    "content_type",
    ["Application/CloudEvents+json; charset=utf-8", "application/cloudevents-batch+json"],
)
def test_structured_cloud_event_is_pushed_without_ce_headers(http, topic, path, content_type):
    event = {"specversion": "1.0", "id": "1", "source": "/shop", "type": "order.created"}
    body = json.dumps([event] if "batch" in content_type else event)
    with Receiver(lambda _: OK) as receiver:
        config = {"topics": [topic], "push": {"url": receiver.url()}}
        http.put(f"/v1/subscriptions/{topic}", json=config).raise_for_status()
        http.post(path, content=body, headers={"Content-Type": content_type, "Sprawl-Key": "k"})
        request = until(lambda: receiver.requests)[0]
        http.delete(f"/v1/subscriptions/{topic}")
    assert (request.text, request.headers["content-type"]) == (body, content_type)
    assert [name for name in request.headers if name.startswith("ce-")] == []
