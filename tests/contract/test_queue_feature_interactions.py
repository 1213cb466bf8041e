"""Redrive, purge, delays and retries in combination with the rest of the API."""

import httpx
import pytest

from sprawl.limits import SUBSCRIPTION_OPEN_MAX
from tests.support.api.delays import HOUR_S, broker
from tests.support.api.queues import Queue, failed_queue, keys_of, payloads
from tests.support.api.tiers import WAIT_S, ask, post, publish_lines, read

__all__ = ["broker"]  # fixtures


@pytest.fixture
def node(broker):
    return broker


def redriven_queue(node, name):
    queue = failed_queue(node, name)
    post(node, f"{queue.path}:redrive", {}).raise_for_status()
    return queue


def test_reports_omit_private_topics(node):
    redriven_queue(node, "listed")
    for path in ("/topics", "/v1/topics", "/metrics", "/store", "/dht"):
        report = str(ask(node, path))
        assert ("listed.dead" in report, "~redrive" in report) == (True, False), path
    assert ask(node, "/dht")["topic_count"] == ask(node, "/topics")["count"]


def test_private_topics_cannot_be_deleted_or_purged(node):
    queue = redriven_queue(node, "kept")
    for topic in ask(node, "/v1/topics?prefix=~redrive")["topics"]:
        path = f"/v1/topics/{topic['name']}"
        assert post(node, f"{path}:purge", {}).json()["code"] == "invalid_topic"
        assert httpx.delete(node.url + path, timeout=WAIT_S).json()["code"] == "invalid_topic"
    assert keys_of(queue.pull(wait_s=5)) == list("abc")


@pytest.mark.long
def test_retries_beyond_one_progress_record_stop_nothing(node):
    queue = Queue(node, "retries")
    for _ in range(SUBSCRIPTION_OPEN_MAX // 1000):
        publish_lines(node, "retries", [{"payload": "x"}] * 1000)
    while messages := queue.pull(max=1000):
        queue.respond("nack", messages, delay_s=HOUR_S)
    last = post(node, "/v1/topics/retries/messages", {}).json()["id"]
    (found,) = ask(node, f"/v1/messages/{last}:explain")["subscriptions"]
    assert "limit" not in found["reason"]
    assert [message["id"] for message in queue.pull()] == [last]


@pytest.mark.medium
@pytest.mark.parametrize("restarts", [False, True])
def test_purge_discards_delayed_and_leased_messages(node, restarts):
    queue = Queue(node, f"purged-{restarts}", max_in_flight=2, hold_retention=True)
    queue.publish("delayed", "ab", delay_s=HOUR_S)
    queue.publish("old", "aabb")
    assert payloads(queue.pull()) == ["old"] * 2
    post(node, f"/v1/topics/{queue.name}:purge", {}).raise_for_status()
    if restarts:
        assert node.stop() == 0
        node.start()
    queue.publish("new", "ab")
    assert payloads(queue.pull(wait_s=5)) == ["new"] * 2
    assert payloads(read(node, queue.name).json()["messages"]) == ["new"] * 2
    assert [queue.stat(name) for name in ("lost", "delayed", "backlog")] == [0, 0, 2]
