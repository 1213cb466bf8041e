"""Appends at level ``memory`` share a later commit, unless something waits for them."""

import pytest

from tests.support.storage.local import Storage


@pytest.fixture
async def storage(tmp_path):
    storage = Storage(tmp_path, 1)
    storage.open()
    storage.engine.topics.put("fast", {"durability": "memory"})
    await storage.publish("safe", 1)
    yield storage
    assert await storage.tier.stop()


def publish(storage, topic, size=1):
    """Publish in a tick that may be deferred, and return whether a commit is ready."""
    storage.engine.publish_json(topic, b'{"payload":"%s"}' % (b"x" * size), storage.now_ns)
    return storage.engine.end_tick(storage.now_ns, may_defer=True)[2]


async def test_a_deferred_message_is_visible_and_in_the_next_commit(storage):
    assert not publish(storage, "fast")
    assert storage.held("fast")["high_offset"] == 1
    assert storage.engine.is_dirty()
    storage.engine.end_tick(storage.now_ns)
    assert not storage.engine.is_dirty()


async def test_a_durable_publish_is_not_deferred(storage):
    publish(storage, "fast")
    publish(storage, "safe")
    assert not storage.engine.is_dirty()


async def test_a_waiting_response_ends_the_deferral(storage):
    publish(storage, "fast")
    storage.engine.mark()
    storage.engine.end_tick(storage.now_ns, may_defer=True)
    assert not storage.engine.is_dirty()


async def test_at_most_one_mebibyte_is_deferred(storage):
    publish(storage, "fast", 600_000)
    assert storage.engine.is_dirty()
    publish(storage, "fast", 600_000)
    assert not storage.engine.is_dirty()


async def test_a_stop_commits_deferred_messages(tmp_path):
    storage = Storage(tmp_path, 1)
    storage.open()
    storage.engine.topics.put("fast", {"durability": "memory"})
    await storage.publish("safe", 1)
    assert not publish(storage, "fast")
    assert await storage.tier.stop()
    again = Storage(tmp_path, 2)
    again.open()
    assert again.held("fast")["records"] == 1
    assert await again.tier.stop()
