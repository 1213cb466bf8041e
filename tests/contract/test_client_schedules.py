"""The Python client's methods for schedules, cancellation, rate limits and acknowledged retention."""

import uuid
from datetime import timedelta

import pytest

from sprawl.client.sync import Client
from sprawl.errors import NotFound


def test_schedules_are_created_listed_and_deleted(node):
    name = f"s-{uuid.uuid4().hex}"
    with Client(node.url) as client:
        schedules = client.schedules()
        client.topics().put(name)
        assert schedules.put(name, topic=name, cron="0 3 * * *", json={"a": 1}).json == {"a": 1}
        assert schedules.put(name, topic=name, every_s=timedelta(seconds=1), data=b"\xff").next_at
        message = next(client.read(name))
        assert (message.data, client.explain(message.id).schedule) == (b"\xff", name)
        assert [(one.name, one.every_s) for one in schedules.list(name)] == [(name, 1)]
        assert schedules.get(name).owner is None
        assert schedules.pause(name).paused and next(schedules.list(name)).next_at is None
        assert client.explain(schedules.run(name).id, topic=name).schedule == name
        assert schedules.resume(name).next_at
        schedules.delete(name)
        with pytest.raises(NotFound):
            schedules.get(name)


def test_cancel_is_false_when_it_is_too_late(node):
    name = f"c-{uuid.uuid4().hex}"
    with Client(node.url) as client:
        client.topics().put(name, retention_acknowledged=True)
        client.subscriptions().put(name, topics=[name], max_rate=100)
        assert client.subscriptions().edit(name, max_attempts=2).config.max_rate == 100
        leased, waiting = client.publish_batch(name, ["leased", "waiting"])
        with client.subscription(name) as jobs:
            (message,) = jobs.fetch(1)
            assert not client.cancel(leased.id)
            assert client.cancel(waiting.id, subscription=name)
            assert message.ack()
        details = client.subscriptions().edit(name, max_rate=0)
        assert (details.config.max_rate, details.backlog, details.dead_letter_depth) == (0, 0, 0)
