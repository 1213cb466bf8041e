"""The priority steps of a queue behave as one queue."""

import asyncio
import threading
import time
from unittest import mock

import pytest
from kombu import Connection

from sprawl.celery._forwarding import Forwarder
from sprawl.client.ack_batcher import AckBatcher
from sprawl.client.sync import Client
from sprawl.security.auth_file import create_token
from sprawl.security.principal import Principal
from tests.celery_transport.queues import consume, declare, publish, receive
from tests.support.polling import until


@pytest.fixture
def queue(connection):
    return declare(connection)


def test_priority_steps_are_one_queue_with_its_settings(connection, client, namespace):
    declare(connection)
    with connection.clone(transport_options={"priority_steps": [0, 1, 2]}) as producer:
        client.subscriptions().edit(f"{namespace}.queue.jobs", max_attempts=3)
        for priority in (7, 2, "1", None):
            publish(producer, [priority], priority=priority)
    queue = declare(connection)
    assert queue.queue_declare(passive=True).message_count == 4
    assert [queue.get().payload for _ in range(3)] == [[None], ["1"], [7]]
    assert queue.purge() == 1
    assert client.subscriptions().get(f"{namespace}.priority.2.queue.jobs").config.max_attempts == 3


def test_a_producer_uses_a_step_before_any_consumer(connection, client, namespace):
    declare(connection)
    publish(connection, 1, priority=5)
    assert client.topics().get(f"{namespace}.priority.3.queue.jobs").messages == 1
    assert client.topics().get(f"{namespace}.priority.steps").config["cleanup_policy"] == "compact"


@pytest.mark.long
def test_pausing_a_queue_pauses_its_steps_and_no_others(queue, connection, client, namespace):
    subscriptions, name = client.subscriptions(), f"{namespace}.queue.jobs"
    subscriptions.pause(name)
    publish(connection, "paused", priority=5)
    assert queue.get() is None
    received = consume(connection, queue, declare(connection, "other"))
    publish(connection, "other", "other", priority=9)
    assert receive(connection, received).payload == "other"
    subscriptions.resume(name)
    assert receive(connection, received).payload == "paused"

    subscriptions.pause(name)
    time.sleep(3)  # Consumers poll the queue's state.
    publish(connection, "paused again", priority=5)
    with pytest.raises(TimeoutError):
        connection.drain_events(timeout=1)
    subscriptions.resume(name)
    assert receive(connection, received).payload == "paused again"


@pytest.mark.medium
def test_priorities_apply_to_tasks_from_before_the_first_consumer(connection):
    queue = declare(connection)
    for priority in (9, 3, 9, 0, 3, 0):
        publish(connection, [priority], priority=priority)
    received = consume(connection, queue, prefetch_count=1)
    for _ in range(6):
        receive(connection, received).ack()
    assert [one.payload for one in received] == [[0], [0], [3], [3], [9], [9]]


@pytest.mark.medium
def test_a_released_task_keeps_its_priority(queue, connection, monkeypatch):
    releasing, post = threading.Event(), AckBatcher._post

    async def delay_releases(self, verb, ack_ids, members):
        if members.get("untried"):
            releasing.set()
            await asyncio.sleep(0.1)
        return await post(self, verb, ack_ids, members)

    monkeypatch.setattr(AckBatcher, "_post", delay_releases)
    for _ in range(2):
        publish(connection, "low", priority=9)
    received = consume(connection, queue, prefetch_count=1)
    running = receive(connection, received)
    publish(connection, "high")
    releasing.wait(1)  # A long poll gets it without capacity, unless that poll has ended.
    running.ack()
    assert receive(connection, received).payload == "high"


@pytest.mark.long
def test_priorities_share_one_rate(queue, connection, client, namespace):
    for priority in (9, 6, 9, 0):
        publish(connection, [priority], priority=priority)
    client.subscriptions().edit(f"{namespace}.queue.jobs", max_rate=4)
    with connection.clone() as producer:
        for priority in (9, 3, 0, 6, 3):
            publish(producer, [priority], priority=priority)
    began_s = time.monotonic()
    received = consume(connection, queue, prefetch_count=1)
    for number in range(9):
        receive(connection, received).ack()
        assert time.monotonic() - began_s >= number / 4
    assert [one.payload[0] for one in received] == [0, 0, 3, 3, 6, 6, 9, 9, 9]


@pytest.mark.long
def test_a_limited_queue_does_not_hold_up_lower_priorities_of_another(
    queue, connection, client, namespace
):
    client.subscriptions().edit(f"{namespace}.queue.jobs", max_rate=0.001)
    for _ in range(4):
        publish(connection, "limited", priority=3)
    other = declare(connection, "other")
    received = consume(connection, queue, other, prefetch_count=1)
    receive(connection, received).ack()
    publish(connection, "other", "other", priority=9)
    assert receive(connection, received).payload == "other"


@pytest.mark.medium
@pytest.mark.parametrize("limit", ["max_rate", "max_rate_per_key"])
def test_a_busy_queue_does_not_waste_the_rate_of_another(connection, client, namespace, limit):
    queues = declare(connection), declare(connection, "other")
    client.subscriptions().edit(f"{namespace}.queue.jobs", fair=True, **{limit: 0.001})
    for _ in range(3):
        publish(connection, "other", "other")
    received = consume(connection, *queues, prefetch_count=1)
    running = receive(connection, received)
    publish(connection, "limited", MessageGroupId="tenant")
    time.sleep(1.2)  # A long poll gets it without capacity, unless that poll has ended.
    running.ack()
    for _ in range(3):
        receive(connection, received).ack()
    assert sorted(one.payload for one in received) == ["limited", "other", "other", "other"]


def test_get_applies_the_rate_to_every_priority(queue, connection, client, namespace):
    for body in (1, 2):
        publish(connection, body, priority=3, expiration=600)
    client.subscriptions().edit(f"{namespace}.queue.jobs", max_rate=0.001)
    assert (queue.get().payload, queue.get()) == (1, None)
    moved = client.read(f"{namespace}.queue.jobs", from_="earliest", follow=False)
    assert [one.ttl_s for one in moved] == [600, 600]


def test_a_task_that_step_0_rejects_becomes_a_dead_letter(queue, connection, client, namespace):
    for body in ("x" * 10_000, "small"):
        publish(connection, body, priority=3)
    client.topics().put(f"{namespace}.queue.jobs", max_message_bytes=5_000)
    client.subscriptions().edit(f"{namespace}.queue.jobs", max_rate=100)
    assert receive(connection, consume(connection, queue)).payload == "small"
    (letter,) = until(lambda: list(client.read(f"{namespace}.dead.jobs", follow=False)))
    assert "its topic rejects this task" in letter.headers["dead-letter-reason"]


@pytest.mark.medium
def test_only_a_consumer_reports_that_it_may_not_read_the_steps(tmp_path, nodes, caplog):
    auth, topics = tmp_path / "auth.conf", ("celery.>",)
    token = create_token(auth, Principal(name="admin", admin=True))
    readable = ("celery.bindings", "celery.queue.>", "celery.delayed.>")
    rights = {"describe": topics, "publish": topics, "subscriptions": ("celery.*",)}
    restricted = create_token(auth, Principal(name="restricted", read=readable, **rights))
    node = nodes.start("n0", SPRAWL_AUTH_FILE=str(auth))
    url, restricted_url = (
        node.url.replace("http://", f"sprawl://:{one}@") for one in (token, restricted)
    )
    with Connection(url) as connection, Connection(restricted_url) as other:
        declare(connection)
        queue = declare(other)
        publish(other, "task")
        assert "Cannot consume" not in caplog.text
        assert receive(other, consume(other, queue)).payload == "task"
        assert caplog.text.count("Let this worker read celery.priority.>") == 1


@pytest.mark.long
def test_a_worker_that_may_not_publish_to_step_0_leaves_the_other_steps(tmp_path, nodes, caplog):
    auth, topics = tmp_path / "auth.conf", ("celery.>",)
    rights = {"read": topics, "manage": topics, "subscriptions": ("celery.*",)}
    allowed = ("celery.bindings", "celery.priority.>", "celery.dead.>")
    restricted = create_token(auth, Principal(name="restricted", publish=allowed, **rights))
    token = create_token(auth, Principal(name="worker", publish=topics, **rights))
    node = nodes.start("n0", SPRAWL_AUTH_FILE=str(auth))
    url, restricted_url = (
        node.url.replace("http://", f"sprawl://:{one}@") for one in (token, restricted)
    )
    with Connection(url) as connection, Connection(restricted_url) as other:
        declare(connection)
        publish(connection, "low", priority=3)
        with Client(node.url, token=token) as client:
            client.subscriptions().edit("celery.queue.jobs", max_rate=100)
        received = consume(other, declare(other))
        until(lambda: "Let it publish to celery.queue.jobs" in caplog.text)
        with mock.patch.object(Forwarder, "_publish") as move:
            publish(connection, "high")
            assert receive(other, received).payload == "high"
            received[0].ack()
            with pytest.raises(TimeoutError):
                other.drain_events(timeout=3)
        assert not move.called
        other.close()
        assert receive(connection, consume(connection, declare(connection))).payload == "low"


def test_a_step_inherits_the_topic_settings(queue, connection, client, namespace):
    topics = client.topics()
    topics.put(f"{namespace}.queue.jobs", partitions=3, durability="memory", dedup_window_s=60)
    topics.put(f"{namespace}.delayed.jobs", partitions=2)
    publish(connection, 1, priority=3)
    for kind, count in (("queue", 3), ("delayed", 2)):
        step = topics.get(f"{namespace}.priority.3.{kind}.jobs")
        assert len(step.partitions) == count
        assert step.config == topics.get(f"{namespace}.{kind}.jobs").config
    assert until(queue.get).payload == 1


def test_a_tombstone_does_not_hide_a_step(queue, connection, client, namespace):
    assert queue.get() is None
    with connection.clone() as producer:
        for body in (1, 2):
            publish(producer, body, priority=3)
    topic = f"{namespace}.priority.steps"
    (record,) = client.read(topic, from_="earliest", follow=False)
    client.publish(topic, key=record.key, tombstone=True)
    assert queue.get().payload == 1
    client.topics().purge(topic)  # Compaction eventually removes both records.
    until(lambda: not client.topics().get(topic).messages)
    with connection.clone() as restarted:
        assert receive(restarted, consume(restarted, queue)).payload == 2
