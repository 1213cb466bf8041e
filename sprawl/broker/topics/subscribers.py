"""Find the subscriptions that read a topic."""

from collections.abc import Iterator
from operator import attrgetter

from sprawl.broker.pacing import paced
from sprawl.broker.topics.names import reads_topic, subscribed_names
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.state.records import slot_of_subscription
from sprawl.delivery.state.redrive_topics import is_redrive_topic, subscription_id_of
from sprawl.delivery.subscriptions.manager import Subscriptions


def subscriber_ids(delivery: Subscriptions, topic: str) -> set[int]:
    """Return the ids of the subscriptions that may read a topic, in the whole cluster."""
    return set(subscribers_by_id(delivery, topic))


def subscribers_by_id(delivery: Subscriptions, topic: str) -> dict[int, SubscriptionInfo]:
    """Return the subscriptions that may read a topic, in the whole cluster."""
    names = subscribed_names(topic)
    invalid = {
        number: SubscriptionInfo(one.name, one.config, slot_of_subscription(one.name))
        for number, one in delivery.table.invalid.by_id.items()
        if reads_topic(one.config, names)
    }
    # An uncommitted edit of an owned subscription may fail, so both configurations count.
    return dict(_owned(delivery, names)) | dict(_committed(delivery, names)) | invalid


async def subscribers_of(delivery: Subscriptions, topic: str) -> list[SubscriptionInfo]:
    """Return all subscriptions that read a topic, in name order."""
    if is_redrive_topic(topic):
        number = subscription_id_of(topic)
        owner = delivery.table.find(number) or delivery.registry.get(number)
        return [] if owner is None else [SubscriptionInfo(owner.name, owner.config, owner.slot)]
    names, served = subscribed_names(topic), frozenset(delivery.table.slots)
    found = {one.name: one async for _, one in paced(_owned(delivery, names))}
    served &= delivery.table.slots
    async for _, one in paced(_committed(delivery, names)):
        if one.slot not in served:
            found[one.name] = one
    return sorted(found.values(), key=attrgetter("name"))


def _owned(delivery: Subscriptions, names: set[str]) -> Iterator[tuple[int, SubscriptionInfo]]:
    for numbers in delivery.table.ids_by_topic.matches(list(names)):
        for live in map(delivery.table.find, numbers):
            if live is not None and reads_topic(live.config, names):
                info = SubscriptionInfo(live.name, live.config, live.slot, creator=live.creator)
                yield live.number, info


def _committed(delivery: Subscriptions, names: set[str]) -> Iterator[tuple[int, SubscriptionInfo]]:
    for numbers in delivery.registry.ids_by_topic.matches(list(names)):
        for number in numbers:
            one = delivery.registry.get(number)
            if one is not None and reads_topic(one.config, names):
                yield number, one
