"""JSON and NDJSON publishes in the forms that people's files and tools produce."""

import json
import uuid

import pytest

from sprawl.cli.ctl.messages.message_json import parse_message
from sprawl.client import Outgoing

NDJSON = {"Content-Type": "application/x-ndjson"}
EVENTS = [b'{"id":1,"type":"click"}', b'{"id": 2, "payload": {"x": "\\u00e9"}}', b"[3]"]


@pytest.fixture
def path():
    return f"/v1/topics/t{uuid.uuid4().hex}/messages"


def stored(http, path):
    return http.get(path, params={"from": "earliest"}).json()["messages"]


def results(response):
    assert response.status_code == 200, response.text
    return [json.loads(line) for line in response.text.splitlines()]


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize("line_end", [b"\n", b"\r\n", b"\r"])
def test_value_json_stores_each_line(http, path, line_end, is_chunked):
    body = line_end.join([b"\xef\xbb\xbf" + EVENTS[0], b"", *EVENTS[1:], b"{broken"])
    content = (body[at : at + 1] for at in range(len(body))) if is_chunked else body
    found = results(http.post(f"{path}?value=json", content=content, headers=NDJSON))
    assert [one.get("code") for one in found] == [None, None, None, "bad_json"]
    assert [(one["payload"].encode(), one["content_type"]) for one in stored(http, path)] == [
        (event, "application/json") for event in EVENTS
    ]


def test_plain_events_are_rejected_with_advice(http, path):
    body = b"\n".join([*EVENTS, b'{"payload":"a","partition":1}', b"{broken"])
    found = results(http.post(path, content=body, headers=NDJSON))
    assert ["?value=json" in one["detail"] for one in found] == [True] * 4 + [False]
    assert http.get(path).status_code == 404


@pytest.mark.parametrize(("query", "headers"), [("value=json", {}), ("value=text", NDJSON)])
def test_a_misused_value_parameter_is_rejected(http, path, query, headers):
    response = http.post(f"{path}?{query}", content=EVENTS[0], headers=headers)
    assert (response.status_code, response.json()["code"]) == (400, "invalid_parameter")


def test_messages_that_were_read_can_be_published_again(http, path):
    originals = [
        {"payload": "a,b", "key": "k", "headers": {"h": "1"}, "content_type": "text/csv"},
        {"json": {"a": 1}},
        {"base64": "/w=="},
        {"key": "k", "tombstone": True},
    ]
    results(http.post(path, content="\n".join(map(json.dumps, originals)), headers=NDJSON))
    first = stored(http, path)
    assert first[0]["content_type"] == "text/csv"
    results(http.post(path, content="\r".join(map(json.dumps, first)), headers=NDJSON))
    assigned = dict.fromkeys(("id", "offset", "timestamp"))
    assert [one | assigned for one in stored(http, path)] == [one | assigned for one in first] * 2


def test_a_pulled_message_that_is_published_again_is_not_a_duplicate(http, path):
    topic = path.split("/")[-2]
    results(http.post(path, json={"payload": "a", "idempotency_key": "job"}, headers=NDJSON))
    http.put(f"/v1/subscriptions/{topic}", json={"topics": [topic], "from": "earliest"})
    (pulled,) = http.post(f"/v1/subscriptions/{topic}:pull", json={"wait_s": 30}).json()["messages"]
    assert pulled["original_idempotency_key"] == "job"
    assert "redelivered" not in pulled
    release = {"ack_ids": [pulled["ack_id"]], "untried": True, "delay_s": 0}
    http.post(f"/v1/subscriptions/{topic}:nack", json=release)
    (pulled,) = http.post(f"/v1/subscriptions/{topic}:pull", json={"wait_s": 30}).json()["messages"]
    assert (pulled["attempt"], pulled["redelivered"]) == (1, True)
    assert parse_message(json.dumps(pulled).encode(), Outgoing(data=b"")).data == "a"
    for copy in (pulled, *[pulled | {"idempotency_key": "own"}] * 2):
        results(http.post(path, json=copy, headers=NDJSON))
    assert [one["payload"] for one in stored(http, path)] == ["a"] * 3


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"key_base64": "/w=="}, "sprawlctl pub --ndjson"),
        ({"content_type": "a\nb"}, "printable ASCII"),
        ({"ttl_s": 1.5}, "whole number"),
        ({"payload": "", "tombstone": True}, "a tombstone has no payload"),
    ],
)
def test_invalid_fields_are_named(http, path, fields, expected):
    (result,) = results(http.post(path, json={"payload": "a"} | fields, headers=NDJSON))
    assert expected in result["detail"]


def test_whole_floats_are_integers(http, path):
    topic = http.put(path.removesuffix("/messages"), json={"ttl_s": 60.0, "partitions": 2.0}).json()
    assert (repr(topic["config"]["ttl_s"]), len(topic["partitions"])) == ("60", 2)
    (receipt,) = results(http.post(path, json={"payload": "a", "ttl_s": 3600.0}, headers=NDJSON))
    assert http.get(f"/messages/{receipt['id']}").json()["ttl"] == 3600


@pytest.mark.parametrize(
    ("body", "headers", "advice"),
    [
        ('{"messages":[{"payload":"a"}]}', {"Content-Type": "application/json"}, "messages+json"),
        ('\ufeff{\r\n "messages": [\r\n  { "key": "k", "json": 1 } ] }', {}, "messages+json"),
        ('[{"json":1},{"json":2}]', {}, "messages+json"),
        ('{"a":1}\n{"a":2}', {"Content-Type": "application/jsonl"}, "x-ndjson"),
        (f'{{"a":"{"x" * 2000}"}}\r{{"a":2}}\r', {}, "x-ndjson"),
        ('{"a":1}{"a":2}', {"Content-Type": "application/x-www-form-urlencoded"}, "x-ndjson"),
        ('{"a":"}{"}', {"Content-Type": "application/x-www-form-urlencoded"}, None),
        ('{"messages":[{"role":"user"}]}', {}, None),
        ('{"a":1}\n', {}, None),
        ('[{"key":1}\n,{"key":2}]', {}, None),
        ('{"a":1}\n{"a":2}', {"Content-Type": "application/octet-stream"}, None),
        ('{"a":1}\n{"a":2}', {"Sprawl-Key": "k"}, None),
    ],
    ids=lambda value: str(value)[:24],
)
def test_a_batch_stored_as_one_message_gets_a_warning(http, path, body, headers, advice):
    response = http.post(path, content=body, headers=headers)
    assert [one["payload"] for one in stored(http, path)] == [body]
    if advice is None:
        assert "Sprawl-Warning" not in response.headers
    else:
        assert advice in response.headers["Sprawl-Warning"]
