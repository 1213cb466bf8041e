"""Wide topics, and topics and subscriptions that change while clients read them."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import httpx
import pytest

from sprawl.limits import PARTITIONS_MAX, READ_TOPICS_MAX
from tests.support.api.tiers import metric, to_disk
from tests.support.api.topic_reads import (
    ACCEPT,
    BATCH,
    STREAMS,
    drain,
    open_stream,
    publish_keyed,
    read_pages,
    resize,
    take,
)
from tests.support.polling import until


@pytest.fixture
def topic():
    return f"c-{uuid.uuid4().hex}"


@pytest.fixture(scope="module")
def wide(http):
    name = f"w-{uuid.uuid4().hex}.wide"
    resize(http, name, PARTITIONS_MAX)
    yield name, publish_keyed(http, name, "m", 2000)
    http.delete(f"/v1/topics/{name}")


@pytest.mark.parametrize("accept", ["application/json", BATCH])
def test_the_widest_topic_is_read_in_pages(http, wide, accept):
    name, sent = wide
    for target in (name, name.replace(".wide", ".*")):
        assert read_pages(http, target, accept=accept)[0] == sent


@pytest.mark.medium
@pytest.mark.parametrize("form", STREAMS)
def test_a_stream_of_the_widest_topic_resumes(http, wide, form):
    name, sent = wide
    with open_stream(http, name, form, "limit=900") as stream:
        first, cursor = take(stream, 900)
    with open_stream(http, name, form, f"last_event_id={cursor}") as stream:
        rest, _ = take(stream, len(sent) - 900)
    assert sorted(first + rest) == sent


def test_a_subscription_starts_at_a_cursor_of_the_widest_topic(http, wide, topic):
    name, sent = wide
    page = http.get(f"/v1/topics/{name}/messages?limit=900").json()
    config = {"topics": [name], "from": f"cursor:{page['cursor']}"}
    http.put(f"/v1/subscriptions/{topic}", json=config).raise_for_status()
    first = [message["payload"] for message in page["messages"]]
    assert sorted(first + drain(http, topic, len(sent) - 900)) == sent


def test_a_legacy_subscription_covers_a_wide_topic(http, topic):
    resize(http, topic, 100)
    http.post("/subscribe", json={"id": topic, "topics": [topic]}).raise_for_status()
    sent = publish_keyed(http, topic, "m", 300)
    pulled = http.post(f"/v1/subscriptions/{topic}:pull", json={"max": 1000}).json()
    assert sorted(message["payload"] for message in pulled["messages"]) == sent


@pytest.mark.long
def test_a_long_cursor_stays_out_of_the_headers_of_a_json_page(own_http):
    for number in range(READ_TOPICS_MAX):
        resize(own_http, f"t.{number}", 1)
    response = own_http.get("/v1/topics/t.*/messages")
    assert "sprawl-cursor" not in response.headers
    sent = publish_keyed(own_http, "t.7", "m", 1)
    assert read_pages(own_http, "t.*", f"cursor:{response.json()['cursor']}")[0] == sent


@pytest.mark.parametrize("form", STREAMS)
def test_open_streams_and_old_cursors_follow_growth(http, topic, form):
    before = publish_keyed(http, topic, "a", 3)
    with open_stream(http, topic, form) as stream:
        found, cursor = take(stream, 3)
        assert found == before
        after = []
        for partitions in (4, 100):
            resize(http, topic, partitions)
            after += publish_keyed(http, topic, f"p{partitions}-", 50)
        assert take(stream, 100)[0] == sorted(after)
    assert read_pages(http, topic, f"cursor:{cursor}")[0] == sorted(after)


def test_a_long_poll_wakes_for_a_new_partition(node, http, topic):
    resize(http, topic, 1)
    path = f"/v1/topics/{topic}/messages"
    before = metric(node, "sprawl_fetch_requests_total")
    with ThreadPoolExecutor(1) as pool:
        poll = pool.submit(httpx.get, f"{node.url}{path}?wait=30", timeout=60)
        until(lambda: metric(node, "sprawl_fetch_requests_total") > before, "the poll waits")
        resize(http, topic, 4)
        http.post(f"{path}?partition=3", content="x")
        assert [message["partition"] for message in poll.result().json()["messages"]] == [3]


def test_a_stream_of_one_partition_ignores_growth(http, topic):
    resize(http, topic, 1)
    with open_stream(http, topic, "ndjson", "partition=0") as stream:
        assert set(next(stream)) == {"cursor"}
        resize(http, topic, 2)
        for partition in "10":
            http.post(f"/v1/topics/{topic}/messages?partition={partition}", content=partition)
        assert take(stream, 1)[0] == ["0"]


def test_a_binary_stream_rejects_cursors(http, topic):
    target = f"/v1/topics/{topic}/messages?follow=true&cursors=true"
    assert http.get(target, headers={"Accept": BATCH}).json()["code"] == "invalid_parameter"


def test_a_recreated_topic_ends_streams_and_rejects_old_cursors(http, topic):
    publish_keyed(http, topic, "old", 2)
    with open_stream(http, topic, "ndjson") as stream:
        _, cursor = take(stream, 2)
        http.delete(f"/v1/topics/{topic}")
        publish_keyed(http, topic, "new", 5)
        assert not [item for item in stream if "payload" in item]
    response = http.get(f"/v1/topics/{topic}/messages?from=cursor:{cursor}")
    assert response.json()["code"] == "invalid_cursor"


@pytest.mark.parametrize("token", ["a", "*"])
def test_a_waiting_stream_receives_an_undeleted_topic(http, topic, token):
    sent = publish_keyed(http, f"{topic}.a", "m", 2)
    http.delete(f"/v1/topics/{topic}.a")
    with open_stream(http, f"{topic}.{token}", "sse") as stream:
        http.post(f"/v1/topics/{topic}.a:undelete").raise_for_status()
        assert take(stream, 2)[0] == sent


def test_a_legacy_subscription_logs_deliveries_of_a_recreated_topic(node, http, topic):
    http.post("/subscribe", json={"id": topic, "topics": [topic]}).raise_for_status()
    http.delete(f"/v1/topics/{topic}")

    def is_logged():
        http.post(f"/v1/topics/{topic}/messages", content="x")
        return node.log.read_text().count(topic) > before

    before = node.log.read_text().count(topic)
    until(is_logged, "a delivery is logged")


def test_a_consumer_stream_follows_its_topic_and_ends_with_its_subscription(http, topic):
    path = f"/v1/subscriptions/{topic}"
    config = {"topics": [topic], "ack": "none"}
    http.put(path, json=config).raise_for_status()
    with http.stream("GET", f"{path}:pull", headers={"Accept": ACCEPT["ndjson"]}) as response:
        messages = (item for item in map(json.loads, response.iter_lines()) if "id" in item)

        def require_delivery(name, prefix):
            sent = publish_keyed(http, name, prefix, 20)
            assert sorted(next(messages)["payload"] for _ in sent) == sent

        require_delivery(topic, "created")
        resize(http, topic, 4)
        require_delivery(topic, "grown")
        http.delete(f"/v1/topics/{topic}")
        require_delivery(topic, "recreated")
        config["topics"].append(f"{topic}-more")
        http.put(f"{path}?replace=true", json=config).raise_for_status()
        assert list(messages) == []
    sent = publish_keyed(http, topic, "a", 5) + publish_keyed(http, f"{topic}-more", "b", 5)
    with http.stream("GET", f"{path}:pull", headers={"Accept": ACCEPT["ndjson"]}) as response:
        messages = (item for item in map(json.loads, response.iter_lines()) if "id" in item)
        assert sorted(next(messages)["payload"] for _ in sent) == sent
        http.delete(path)
        assert list(messages) == []
    assert http.post(f"{path}:pull", json={}).json()["code"] == "subscription_not_found"


@pytest.mark.medium
def test_pages_of_partitions_on_disk(start):
    node = start()
    with httpx.Client(base_url=node.url, timeout=60) as http:
        resize(http, "t", 8)
        early = publish_keyed(http, "t", "early", 200)
        to_disk(node, "t")
        between = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        assert node.stop() == 0
        node.start()
        late = publish_keyed(http, "t", "late", 200)
        to_disk(node, "t")
        assert read_pages(http, "t", f"time:{between}")[0] == late

        # Steady traffic on partition 0 must not starve the backlog of the others.
        found, position = set(), "earliest"
        for _ in range(10):
            http.post("/v1/topics/t/messages?partition=0", content="live")
            page = http.get(f"/v1/topics/t/messages?from={position}").json()
            found |= {message["payload"] for message in page["messages"]}
            position = f"cursor:{page['cursor']}"
        assert found == {*early, *late, "live"}
