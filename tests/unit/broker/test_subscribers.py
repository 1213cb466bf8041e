"""Finding a topic's subscriptions does not examine those of other topics."""

from unittest.mock import Mock

from sprawl.broker.topics import subscribers
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.state.config import SubscriptionConfig
from tests.support.fakes.delivery import DeliveryHarness

REMOTE_SLOT = 1


async def test_only_matching_subscriptions_are_examined(monkeypatch):
    delivery = (node := DeliveryHarness()).all
    for user in range(50):
        node.put(f"own-{user}", topics=(f"users.{user}.>",))
        config = SubscriptionConfig(topics=(f"users.{user}.feed",))
        delivery.registry.put(user, SubscriptionInfo(f"remote-{user}", config, REMOTE_SLOT))
    node.put("wide", topics=(">",), dead_letter="users.7.feed")
    delivery.table.remove_slots([REMOTE_SLOT])
    monkeypatch.setattr(subscribers, "reads_topic", check := Mock(wraps=subscribers.reads_topic))

    found = await subscribers.subscribers_of(delivery, "users.7.feed")
    assert ([one.name for one in found], check.call_count) == (["own-7", "remote-7"], 3)

    delivery.delete("own-7")
    delivery.registry.put(7, None)
    node.put("own-8", replaces=True, topics=("*.7.feed",))
    number = delivery.table.get("own-8").number
    assert subscribers.subscriber_ids(delivery, "users.7.feed") == {number}
    assert (len(delivery.table.ids_by_topic), len(delivery.registry.ids_by_topic)) == (50, 49)
