"""The priority steps of a queue behave as one queue."""

import time

import pytest

from tests.celery_transport.deployment import enable_priorities
from tests.celery_transport.queues import consume, declare, publish, receive
from tests.support.polling import until


@pytest.fixture
def queue(url, connection):
    enable_priorities(url, "jobs")
    return declare(connection)


def test_priority_steps_are_one_queue_with_its_settings(url, connection, client, namespace):
    enable_priorities(url, "jobs")
    with connection.clone(transport_options={"priority_steps": [0, 1, 2]}) as producer:
        client.subscriptions().edit(f"{namespace}.queue.jobs", max_attempts=3)
        for priority in (7, 2, "1", None):
            publish(producer, [priority], priority=priority)
    queue = declare(connection)
    assert queue.queue_declare(passive=True).message_count == 4
    assert [queue.get().payload for _ in range(3)] == [[None], ["1"], [7]]
    assert queue.purge() == 1
    assert client.subscriptions().get(f"{namespace}.priority.2.queue.jobs").config.max_attempts == 3


def test_a_producer_does_not_enable_priorities(connection, client, namespace):
    declare(connection)
    publish(connection, 1, priority=5)
    assert client.topics().get(f"{namespace}.queue.jobs").messages == 1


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


@pytest.mark.long
def test_a_rate_limit_applies_to_new_and_queued_tasks(queue, connection, client, namespace):
    subscriptions, name = client.subscriptions(), f"{namespace}.queue.jobs"
    steps = [f"{namespace}.priority.{step}.queue.jobs" for step in (3, 6)]

    def uses_topic(topic):
        before = client.topics().get(topic).messages
        publish(connection, 1, priority=3)
        return client.topics().get(topic).messages > before

    for priority in (3, 6):
        publish(connection, 1, priority=priority)
    consume(connection, queue, prefetch_count=1)
    subscriptions.edit(name, max_rate=1)
    until(lambda: uses_topic(name), interval_s=0.5)
    until(lambda: [subscriptions.get(step).config.max_rate for step in steps] == [0.5, 0.5])
    subscriptions.edit(name, max_rate=0)
    until(lambda: uses_topic(steps[0]), interval_s=0.5)
    until(lambda: not any(subscriptions.get(step).config.max_rate for step in steps))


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
