"""Appends at level ``memory`` share a later commit, unless something waits for them."""

import pytest

from tests.unit.log.test_cleaning import House


@pytest.fixture
async def house(tmp_path):
    house = House(tmp_path, 1)
    house.open()
    house.engine.topic_put("fast", {"durability": "memory"})
    await house.publish("safe", 1)
    yield house
    assert await house.tier.stop()


def publish(house, topic, size=1):
    """Publish in a tick that may be deferred, and return whether a commit is ready."""
    house.engine.publish_json(topic, b'{"payload":"%s"}' % (b"x" * size), house.now_ns)
    return house.engine.end_tick(house.now_ns, may_defer=True)[2]


async def test_a_deferred_message_is_visible_and_in_the_next_commit(house):
    assert not publish(house, "fast")
    assert house.held("fast")["high_offset"] == 1
    assert house.engine.is_dirty()
    house.engine.end_tick(house.now_ns)
    assert not house.engine.is_dirty()


async def test_a_durable_publish_is_not_deferred(house):
    publish(house, "fast")
    publish(house, "safe")
    assert not house.engine.is_dirty()


async def test_a_waiting_response_ends_the_deferral(house):
    publish(house, "fast")
    house.engine.mark()
    house.engine.end_tick(house.now_ns, may_defer=True)
    assert not house.engine.is_dirty()


async def test_at_most_one_mebibyte_is_deferred(house):
    publish(house, "fast", 600_000)
    assert house.engine.is_dirty()
    publish(house, "fast", 600_000)
    assert not house.engine.is_dirty()


async def test_a_stop_commits_deferred_messages(tmp_path):
    house = House(tmp_path, 1)
    house.open()
    house.engine.topic_put("fast", {"durability": "memory"})
    await house.publish("safe", 1)
    assert not publish(house, "fast")
    assert await house.tier.stop()
    again = House(tmp_path, 2)
    again.open()
    assert again.held("fast")["records"] == 1
    assert await again.tier.stop()
