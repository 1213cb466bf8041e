"""Purging a topic on a real node."""

from uuid import uuid4

import pytest

from tests.support.api.queues import Queue
from tests.support.api.tiers import ask, offsets, post, publish, put, to_disk
from tests.support.polling import until


@pytest.fixture
def topic():
    return f"t{uuid4().hex}"


@pytest.mark.medium
def test_purge_is_durable_and_keeps_settings_offsets_and_subscriptions(start):
    node = start()
    put(node, "jobs", ttl_s=3600, retention={"count": 50})
    queue = Queue(node, "jobs", hold_retention=True)
    queue.publish("on disk", "aab")
    to_disk(node, "jobs")
    queue.publish("in memory", "ac")
    assert len(queue.pull(max=1)) == 1
    before = ask(node, "/v1/topics/jobs")

    response = post(node, "/v1/topics/jobs:purge", {})
    after = response.json()
    assert (response.status_code, after["messages"], after["bytes"]) == (200, 0, 0)
    assert (after["config"], after["topic_id"]) == (before["config"], before["topic_id"])
    assert (queue.stat("backlog"), offsets(node, "jobs")) == (0, [])
    queue.publish("new")
    put(node, "jobs", ttl_s=7200)
    node.kill()
    node.start()
    assert offsets(node, "jobs") == [5]
    assert [message["payload"] for message in queue.pull()] == ["new"]
    assert queue.stat("lost") == 0


def test_purge_removes_pending_delays_and_retries(node, topic):
    queue = Queue(node, topic)
    queue.publish("delayed", "a", delay_s=600)
    queue.publish("retried", "b")
    queue.respond("nack", queue.pull(), delay_s=600)
    post(node, f"/v1/topics/{topic}:purge", {}).raise_for_status()
    queue.publish("new", "b")
    assert [message["payload"] for message in queue.pull()] == ["new"]
    assert [queue.stat(name) for name in ("backlog", "delayed", "waiting", "lost")] == [1, 0, 0, 0]


def test_partial_purge_never_moves_back_and_retention_continues(node, topic):
    publish(node, topic, 5)
    for below in (2, 1):
        post(node, f"/v1/topics/{topic}:purge", {"below": [below]}).raise_for_status()
        assert offsets(node, topic) == [2, 3, 4]
    put(node, topic, retention={"count": 1})
    until(lambda: offsets(node, topic) == [4], "retention applies")


@pytest.mark.parametrize(
    ("body", "code"),
    [
        ({"below": [2]}, "offset_out_of_range"),
        ({"below": [1, 1]}, "invalid_member"),
        ({"topic_id": "another"}, "topic_conflict"),
        ({"keep": 1}, "invalid_member"),
    ],
)
def test_rejected_purge_removes_nothing(node, topic, body, code):
    publish(node, topic, 1)
    assert post(node, f"/v1/topics/{topic}:purge", body).json()["code"] == code
    assert offsets(node, topic) == [0]
