"""Legacy message routes on a real node, as documented in ``docs/reference``.

These tests do not produce 429, 500 or 504. ``test_start`` covers 503 ``draining``.
"""

import re
import uuid
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from sprawl.limits import PAYLOAD_BYTES_MAX
from tests.contract.outside.running_node import RunningNode
from tests.support.api.raw_http import Wire, chunked, exchange, json_of, next_response, request
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

ID = r"[a-z2-7]{13}-0-\d+"
TIME = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z"
DURABILITY = r'\{"asked":"disk","reached":"disk","replicas":1,"fsynced":1\}'
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
UNKNOWN_ID = "aaaaaaaaaaaaa-0-0"


@pytest.fixture
def topic() -> str:
    return f"m-{uuid.uuid4().hex}"


def receipt_pattern(topic: str, id_pattern: str = ID, status: str = "published") -> str:
    return (
        rf'\{{"id":"{id_pattern}","status":"{status}","topic":"{topic}","partition":0,"offset":0,'
        rf'"timestamp":"{TIME}","durability":{DURABILITY},"message_id":"{ID}"\}}\n'
    )


def assert_rejected(response: httpx.Response, status: int, error: str, code: str) -> None:
    """Check that the response has exactly the legacy error format."""
    assert response.text == (
        f'{{"error":"{error}","code":"{code}","status":{status},'
        '"retryable":false,"outcome":"none"}\n'
    )
    assert response.status_code == status
    assert response.headers["content-type"] == "application/json"


# POST /publish, 200


def test_publish_response_format(http: httpx.Client, topic: str) -> None:
    body = f'{{"topic":"{topic}","payload":"hello"}}'
    response = http.post("/publish", content=body, headers=FORM)
    assert re.fullmatch(receipt_pattern(topic), response.text)
    assert response.status_code == 200
    assert response.headers["content-type"] == "application/json"
    assert response.json()["id"] == response.json()["message_id"]


@pytest.mark.parametrize("content_type", ["text/plain", "application/json", "image/png", ""])
def test_publish_ignores_content_type(http: httpx.Client, topic: str, content_type: str) -> None:
    body = f'{{"topic":"{topic}","payload":"x"}}'
    response = http.post("/publish", content=body, headers={"Content-Type": content_type})
    assert re.fullmatch(receipt_pattern(topic), response.text)
    assert "content_type" not in http.get(f"/v1/topics/{topic}/messages").json()["messages"][0]


@pytest.mark.parametrize(
    ("members", "payload"),
    [
        ({"message": "m"}, "m"),
        ({"message": "m", "payload": "p"}, "p"),
        ({"payload": "p", "message": "m"}, "p"),
        ({"payload": "x", "ttl": 0, "unknown": [1], "headers": None, "id": None}, "x"),
        ({"payload": "zwölf \u0000 \U0001f600"}, "zwölf \u0000 \U0001f600"),
    ],
)
def test_payload_overrides_message_and_unknown_fields_are_ignored(
    http: httpx.Client, topic: str, members: dict[str, object], payload: str
) -> None:
    published = http.post("/publish", json={"topic": topic} | members)
    assert published.status_code == 200
    assert http.get(f"/messages/{published.json()['id']}").json()["payload"] == payload


def test_maximum_size_payload_is_accepted(http: httpx.Client, topic: str) -> None:
    payload = "x" * PAYLOAD_BYTES_MAX
    assert http.post("/publish", json={"topic": topic, "payload": payload}).status_code == 200


def test_response_includes_client_and_server_ids(http: httpx.Client, topic: str) -> None:
    given = f'id "{topic}"'
    response = http.post("/publish", json={"topic": topic, "payload": "x", "id": given})
    assert re.fullmatch(receipt_pattern(topic, rf'id \\"{topic}\\"'), response.text)


def test_repeated_id_and_body_return_first_receipt(http: httpx.Client, topic: str) -> None:
    body = {"topic": topic, "payload": "x", "id": topic}
    first = http.post("/publish", json=body)
    again = http.post("/publish", json=body)
    assert "sprawl-duplicate" not in first.headers
    assert (again.status_code, again.headers["sprawl-duplicate"]) == (200, "true")
    assert again.json() == first.json() | {"duplicate": True}
    assert http.get(f"/topics/{topic}").json()["message_count"] == 1


def test_key_headers_and_durability_are_preserved(http: httpx.Client, topic: str) -> None:
    members = {"key": "k", "headers": {"a": "b", "Ü": "ß"}, "durability": "memory"}
    assert http.post("/publish", json={"topic": topic, "payload": "x"} | members).is_success
    # The message becomes visible once it reaches the topic's durability level.
    (message,) = http.get(f"/v1/topics/{topic}/messages?wait=5").json()["messages"]
    assert (message["key"], message["headers"]) == ("k", {"a": "b", "Ü": "ß"})


@pytest.mark.parametrize("value", ["node-2", "", "a, b"])
def test_legacy_hop_header_is_ignored(http: httpx.Client, topic: str, value: str) -> None:
    body = {"topic": topic, "payload": "x"}
    response = http.post("/publish", json=body, headers={"X-Forwarded-By": value})
    assert re.fullmatch(receipt_pattern(topic), response.text)


# POST /publish, framing


@pytest.mark.parametrize("path", ["/publish", "/publish/", "/publish?x=1"])
def test_publish_accepts_trailing_slash_and_query(
    http: httpx.Client, topic: str, path: str
) -> None:
    assert http.post(path, json={"topic": topic, "payload": "x"}).status_code == 200


def test_publish_accepts_chunked_body(node: NodeProcess, topic: str) -> None:
    body = chunked(b'{"topic":"%s",' % topic.encode(), b'"payl', b'oad":"x"}')
    with Wire(node.port) as wire:
        response = exchange(wire, request("POST", "/publish", body, Transfer_Encoding="chunked"))
        assert re.fullmatch(receipt_pattern(topic), response.body.decode())
        again = exchange(wire, request("POST", "/publish", b'{"topic":"%s"}' % topic.encode()))
    assert (response.status, again.status) == (200, 400)


def test_expect_header_gets_100_continue(node: NodeProcess, topic: str) -> None:
    body = b'{"topic":"%s","payload":"x"}' % topic.encode()
    whole = request("POST", "/publish", body, Expect="100-continue")
    with Wire(node.port) as wire:
        wire.send(whole[: -len(body)])
        assert wire.until(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        wire.send(body)
        assert next_response(wire).status == 200
        # No interim response is needed if the body has already arrived.
        assert exchange(wire, whole).status == 200


def test_pipelined_publish_responses_keep_order(node: NodeProcess, topic: str) -> None:
    body = b'{"topic":"%s","payload":"%d"}'
    sent = [request("POST", "/publish", body % (topic.encode(), n)) for n in range(20)]
    with Wire(node.port) as wire:
        wire.send(b"".join(sent))
        assert [json_of(next_response(wire))["offset"] for _ in sent] == list(range(20))


# POST /publish, other statuses


def test_async_publish_returns_202(http: httpx.Client, topic: str) -> None:
    body = {"topic": topic, "payload": "x"}
    response = http.post("/publish", json=body, headers={"Prefer": "respond-async"})
    assert response.status_code == 202
    # When the response is sent, the disk write is still pending.
    promise = r'\{"asked":"disk","reached":"memory","replicas":1,"fsynced":0\}'
    pattern = receipt_pattern(topic, status="accepted").replace(DURABILITY, promise)
    assert re.fullmatch(pattern, response.text)


MISSING = ("Missing required field: topic", "missing_field")
INVALID = ("Invalid request body", "bad_json")
MEMBER = ("Invalid request body", "invalid_member")
EMPTY = ("message payload cannot be empty", "invalid_member")


@pytest.mark.parametrize(
    ("body", "refusal"),
    [
        (b"{}", MISSING),
        (b'{"payload":"x"}', MISSING),
        (b'{"topic":"","payload":"x"}', MISSING),
        (b'{"topic":null,"payload":"x"}', MISSING),
        (b"", INVALID),
        (b"topic=t&payload=x", INVALID),
        (b'{"topic":"T","payload":"x"', INVALID),
        (b'{"topic":"T","payload":"x"} {}', INVALID),
        (b'{"topic":"T","payload":"\xff"}', INVALID),
        (b'{"topic":"T","payload":"\\ud800"}', INVALID),
        (b"[]", INVALID),
        (b'"x"', INVALID),
        (b'{"topic":"T","payload":1}', MEMBER),
        (b'{"topic":"T","payload":{"a":1}}', MEMBER),
        (b'{"topic":"T","message":["x"]}', MEMBER),
        (b'{"topic":["T"],"payload":"x"}', MEMBER),
        (b'{"topic":"T"}', EMPTY),
        (b'{"topic":"T","payload":""}', EMPTY),
        (b'{"topic":"T","payload":null}', EMPTY),
        (b'{"topic":"T","payload":"","message":""}', EMPTY),
    ],
)
def test_invalid_body_returns_legacy_error_text(
    http: httpx.Client, topic: str, body: bytes, refusal: tuple[str, str]
) -> None:
    response = http.post("/publish", content=body.replace(b'"T"', b'"%s"' % topic.encode()))
    assert_rejected(response, 400, *refusal)
    assert http.get(f"/topics/{topic}").status_code == 404


@pytest.mark.parametrize(
    "name", ["a b", "a..b", ".a", "a.", "ä", "a/b", "*", "a.>", "$sys.x", "x" * 250, "a\n"]
)
def test_invalid_topic_name_is_rejected(http: httpx.Client, name: str) -> None:
    response = http.post("/publish", json={"topic": name, "payload": "x"})
    assert (response.status_code, response.json()["code"]) == (400, "invalid_topic")
    assert list(response.json()) == ["error", "code", "status", "retryable", "outcome"]


@pytest.mark.parametrize("ttl", [-1, -9_000_000_000, 1.5, "3", 1e30, [], True])
def test_invalid_ttl_is_rejected(http: httpx.Client, topic: str, ttl: object) -> None:
    response = http.post("/publish", json={"topic": topic, "payload": "x", "ttl": ttl})
    assert (response.status_code, response.json()["code"]) == (400, "invalid_member")
    assert response.json()["error"].startswith("ttl ")
    assert http.get(f"/topics/{topic}").status_code == 404


@pytest.mark.medium
def test_a_ttl_is_honoured_with_and_without_an_id(http: httpx.Client, topic: str) -> None:
    urls = []
    for members in ({"id": topic}, {}):
        body = {"topic": topic, "payload": "x", "ttl": 5} | members
        urls.append(f"/messages/{http.post('/publish', json=body).json()['id']}")
        assert http.get(urls[-1]).json()["ttl"] == 5
    for url in urls:
        until(partial(lambda url: http.get(url).status_code == 410, url), "it never expires")
        assert_rejected_as(http.get(url), 410, "message_expired")
    assert http.get(f"/v1/topics/{topic}/messages").json()["messages"] == []


@pytest.mark.parametrize("members", [{"ttl": 0}, {}, {"ttl": None}, {"ttl": 3600}])
def test_ttl_defaults_to_topic_setting(
    http: httpx.Client, topic: str, members: dict[str, Any]
) -> None:
    published = http.post("/publish", json={"topic": topic, "payload": "x"} | members).json()
    reported = http.get(f"/messages/{published['id']}").json()["ttl"]
    assert reported == (members.get("ttl") or 0)


def assert_rejected_as(response: httpx.Response, status: int, code: str) -> None:
    assert (response.status_code, response.json()["code"]) == (status, code)
    assert list(response.json()) == ["error", "code", "status", "retryable", "outcome"]
    assert response.text.endswith("}\n")
    assert response.headers["content-type"] == "application/json"


@pytest.mark.parametrize("method", ["GET", "HEAD", "PUT", "DELETE", "PATCH", "OPTIONS"])
def test_non_post_method_returns_405_with_allow(node: NodeProcess, method: str) -> None:
    with Wire(node.port) as wire:
        response = exchange(wire, request(method, "/publish"))
        assert (response.status, response.headers["allow"]) == (405, "POST")
        if method != "HEAD":
            assert json_of(response)["code"] == "method_not_allowed"
            assert next(iter(json_of(response))) == "error"
        assert exchange(wire, request("GET", "/status")).status == 200


@pytest.mark.parametrize("changed", ["payload", "topic"])
def test_the_same_id_with_another_body_is_409(http: httpx.Client, topic: str, changed: str) -> None:
    body = {"topic": topic, "payload": "x", "id": topic}
    assert http.post("/publish", json=body).status_code == 200
    response = http.post("/publish", json=body | {changed: f"{topic}-other"})
    if changed == "topic":
        # Ids are scoped to a topic.
        assert response.status_code == 200
        return
    assert_rejected_as(response, 409, "idempotency_conflict")
    assert http.get(f"/topics/{topic}").json()["message_count"] == 1


def test_oversized_payload_returns_413(http: httpx.Client, topic: str) -> None:
    response = http.post(
        "/publish", json={"topic": topic, "payload": "x" * (PAYLOAD_BYTES_MAX + 1)}
    )
    assert_rejected_as(response, 413, "too_large")
    assert str(PAYLOAD_BYTES_MAX) in response.json()["error"]
    assert http.get(f"/topics/{topic}").status_code == 404


@pytest.mark.parametrize("path", ["/publish", "/publish/", "/subscribe"])
@pytest.mark.parametrize("framing", ["length", "chunks"])
def test_oversized_body_returns_413_before_upload(
    node: NodeProcess, path: str, framing: str
) -> None:
    size = 17 * 1024 * 1024
    with Wire(node.port) as wire:
        if framing == "length":
            wire.send(request("POST", path, Content_Length=str(size)))
        else:
            wire.send(request("POST", path, b"%x\r\n" % size, Transfer_Encoding="chunked"))
        response = next_response(wire)
        assert (response.status, response.headers["connection"]) == (413, "close")
        assert response.headers["content-type"] == "application/json"
        assert list(json_of(response)) == ["error", "code", "status", "retryable", "outcome"]
        assert wire.rest() == b""


@pytest.mark.parametrize("level", ["cloud", "quorum", "quorum-disk"])
def test_unavailable_durability_level_returns_422(
    http: httpx.Client, topic: str, level: str
) -> None:
    body = {"topic": topic, "payload": "x", "durability": level}
    assert_rejected_as(http.post("/publish", json=body), 422, "durability_unavailable")
    assert http.get(f"/topics/{topic}").status_code == 404


@pytest.mark.medium
def test_full_topic_that_rejects_new_messages_returns_507(tmp_path: Path, topic: str) -> None:
    """The node is memory-only. With a disk tier, the oldest messages would move there."""
    node = RunningNode(tmp_path, "-storageType=memory")
    body = {"topic": topic, "payload": "x" * PAYLOAD_BYTES_MAX}
    try:
        node.start()
        with httpx.Client(base_url=f"http://127.0.0.1:{node.port}", timeout=60) as http:
            assert http.put(f"/v1/topics/{topic}", json={"discard": "new"}).status_code == 201
            # Such topics may hold half of the memory tier of 100 MiB.
            taken = [http.post("/publish", json=body).status_code for _ in range(4)]
            rejected = http.post("/publish", json=body)
            assert http.get(f"/topics/{topic}").json()["message_count"] == 4
    finally:
        node.close()
    assert taken == [200] * 4
    assert (rejected.status_code, rejected.json()["code"]) == (507, "storage_full")
    assert (rejected.json()["outcome"], rejected.json()["retryable"]) == ("none", True)


# --- the subscribe routes ---


def test_subscribe_response_format(http: httpx.Client, node: NodeProcess, topic: str) -> None:
    node_id = http.get("/status").json()["node_id"]
    body = f'{{"topics":["{topic}"],"group_id":"g","unknown":1}}'
    response = http.post("/subscribe", content=body, headers=FORM)
    assert re.fullmatch(
        rf'\{{"id":"[^"]+","node_id":"{node_id}","status":"subscribed","topics":\["{topic}"\],'
        r'"pull":"/v1/subscriptions/[^"]+:pull"\}\n',
        response.text,
    )
    assert response.status_code == 200
    held = http.get(f"/topics/{topic}")
    assert held.status_code == 404 or held.json()["subscriber_count"] == 1


def test_subscribe_with_same_id_is_idempotent(http: httpx.Client, topic: str) -> None:
    http.post("/publish", json={"topic": topic, "payload": "x"})
    body = {"topic": topic, "id": topic}
    first = http.post("/subscribe/", json=body)
    assert http.post("/subscribe", json=body).text == first.text
    reported = http.get(f"/topics/{topic}").json()
    assert (reported["subscriber_count"], reported["subscribers"], reported["has_subscribers"]) == (
        1,
        1,
        True,
    )


@pytest.mark.parametrize("path", ["/subscribe", "/unsubscribe"])
@pytest.mark.parametrize("body", [b"", b"nonsense", b"[]", b"\xff", b'{"id":1}', b'{"topics":"t"}'])
def test_subscribe_rejects_invalid_body(http: httpx.Client, path: str, body: bytes) -> None:
    response = http.post(path, content=body)
    if path == "/unsubscribe" and body == b'{"topics":"t"}':
        assert_rejected(response, 400, "Missing required field: id", "missing_field")
    else:
        assert_rejected(response, 400, "Invalid request body", "bad_json")


@pytest.mark.parametrize("body", ["{}", '{"topics":[]}', '{"topic":""}', '{"topics":[""]}'])
def test_subscribe_without_topics_is_rejected(http: httpx.Client, body: str) -> None:
    response = http.post("/subscribe", content=body)
    assert_rejected(response, 400, "At least one topic is required", "missing_field")


def test_slow_path_accepts_chunked_body(node: NodeProcess, topic: str) -> None:
    body = chunked(b'{"topi', b'c":"%s"}' % topic.encode())
    with Wire(node.port) as wire:
        response = exchange(wire, request("POST", "/subscribe", body, Transfer_Encoding="chunked"))
        assert (response.status, json_of(response)["topics"]) == (200, [topic])
        whole = request("POST", "/subscribe", b'{"topic":"t"}', Expect="100-continue")
        wire.send(whole[:-13])
        assert wire.until(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        wire.send(whole[-13:])
        assert next_response(wire).status == 200


@pytest.mark.parametrize("way", ["body", "path"])
def test_unsubscribe_succeeds_only_once(http: httpx.Client, topic: str, way: str) -> None:
    http.post("/subscribe", json={"topic": topic, "id": topic})

    def end() -> httpx.Response:
        if way == "path":
            return http.delete(f"/subscribe/{topic}")
        return http.post("/unsubscribe", json={"id": topic})

    assert end().text == f'{{"id":"{topic}","status":"unsubscribed"}}\n'
    assert_rejected_as(end(), 404, "subscription_not_found")


@pytest.mark.parametrize(
    ("path", "allow"),
    [("/subscribe", "POST"), ("/unsubscribe", "POST"), ("/subscribe/x", "DELETE")],
)
def test_get_of_a_subscription_route_is_405(http: httpx.Client, path: str, allow: str) -> None:
    response = http.get(path)
    assert_rejected_as(response, 405, "method_not_allowed")
    assert response.headers["allow"] == allow


def test_delivery_logs_one_line_without_payload(start, topic: str) -> None:
    node = start()  # Other tests use up the shared node's log rate limit.
    with httpx.Client(base_url=node.url, timeout=60) as http:
        http.post("/subscribe", json={"topic": topic})
        secret = uuid.uuid4().hex
        sent = http.post("/publish", json={"topic": topic, "payload": secret}).json()["id"]
    line = f"Received message on topic {topic}: id={sent} bytes={len(secret)}\n"
    until(lambda: line in _text(node.log), "the delivery was not logged")
    assert secret not in _text(node.log)


def _text(file: Path) -> str:
    return file.read_text(errors="replace")


# --- one message ---


def test_message_response_format_by_either_id(http: httpx.Client, topic: str) -> None:
    sent = {"topic": topic, "payload": "Test message", "id": f"given-{topic}"}
    ours = http.post("/publish", json=sent).json()["message_id"]
    for asked in (ours, f"given-{topic}"):
        assert re.fullmatch(
            rf'\{{"id":"{asked}","topic":"{topic}","payload":"Test message","timestamp":"{TIME}",'
            rf'"ttl":0,"partition":0,"offset":0,"storage_tier":"memory","message_id":"{ours}"\}}\n',
            http.get(f"/messages/{asked}").text,
        )
    assert http.get(f"/messages/{ours}/").status_code == 200


def test_binary_payload_is_returned_as_base64(http: httpx.Client, topic: str) -> None:
    ours = http.post(f"/v1/topics/{topic}/messages", content=b"\xff\x00").json()["id"]
    reported = http.get(f"/messages/{ours}").json()
    assert list(reported)[:3] == ["id", "topic", "base64"]
    assert reported["base64"] == "/wA="


@pytest.mark.parametrize("unknown", [UNKNOWN_ID, "nobody", "a%20b", "%FF", "x" * 300])
def test_unknown_message_returns_404(http: httpx.Client, unknown: str) -> None:
    assert_rejected_as(http.get(f"/messages/{unknown}"), 404, "message_not_found")


def test_an_offset_that_is_not_written_yet_is_404(http: httpx.Client, topic: str) -> None:
    ours = http.post("/publish", json={"topic": topic, "payload": "x"}).json()["id"]
    later = ours.removesuffix("-0") + "-7"
    assert_rejected_as(http.get(f"/messages/{later}"), 404, "message_not_found")


def test_a_message_that_retention_dropped_is_410(http: httpx.Client, topic: str) -> None:
    config = {"retention": {"count": 1}, "discard": "old"}
    assert http.put(f"/v1/topics/{topic}", json=config).status_code == 201
    body = {"topic": topic, "payload": "x"}
    first = http.post("/publish", json=body).json()["id"]
    http.post("/publish", json=body)
    until(lambda: http.get(f"/messages/{first}").status_code == 410, "it is never dropped")


# --- topics ---


def test_topic_response_format(http: httpx.Client, topic: str) -> None:
    node_id = http.get("/status").json()["node_id"]
    http.post("/publish", json={"topic": topic, "payload": "x"})
    response = http.get(f"/topics/{topic}")
    pattern = (
        rf'\{{"name":"{topic}","message_count":1,"has_subscribers":false,"subscriber_count":0,'
        rf'"subscribers":0,"nodes":\["{node_id}"\],"storage_tier":"memory","partitions":1,'
        rf'"oldest_message":"{TIME}","newest_message":"{TIME}"\}}\n'
    )
    assert re.fullmatch(pattern, response.text)
    assert http.get(f"/topics/{topic}/").text == response.text
    assert_rejected_as(http.get(f"/topics/{topic}-nobody"), 404, "topic_not_found")


def test_all_topics_are_listed_and_paged(http: httpx.Client, topic: str) -> None:
    for number in range(3):
        http.put(f"/v1/topics/{topic}.{number}", json={})
    whole = http.get("/topics").json()
    assert list(whole) == ["count", "topics"]
    names = [reported["name"] for reported in whole["topics"]]
    assert whole["count"] == len(names) == len(set(names))
    assert {f"{topic}.{number}" for number in range(3)} <= set(names)
    empty = next(reported for reported in whole["topics"] if reported["name"] == f"{topic}.0")
    assert (empty["message_count"], empty["oldest_message"], empty["newest_message"]) == (
        0,
        None,
        None,
    )

    paged: list[str] = []
    query: dict[str, str] = {"limit": "2"}
    while True:
        page = http.get("/topics", params=query).json()
        assert page["count"] == len(page["topics"]) <= 2
        paged += [reported["name"] for reported in page["topics"]]
        if "next_page_token" not in page:
            break
        query["page_token"] = page["next_page_token"]
    assert paged == names


@pytest.mark.parametrize("query", ["limit=0", "limit=10001", "limit=x", "limit=-1"])
def test_invalid_page_size_is_rejected(http: httpx.Client, query: str) -> None:
    assert_rejected_as(http.get(f"/topics?{query}"), 400, "invalid_parameter")
