"""Find the subscriptions that read a topic."""

import asyncio
from collections import defaultdict
from typing import Final

from sprawl._native import pattern_matches
from sprawl.broker.topics.names import reads_topic, subscribed_names
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.state.redrive_topics import is_redrive_topic, subscription_id_of
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.limits import SUBSCRIPTIONS_PAGE_MAX


class SubscriberIndex:
    """Finds the ids of the subscriptions that read a topic, in the whole cluster."""

    def __init__(self, delivery: Subscriptions) -> None:
        self._by_pattern: Final = defaultdict[str, list[tuple[int, SubscriptionConfig]]](list)
        # An uncommitted edit of an owned subscription may fail, so both configurations count.
        committed = ((number, one.config) for number, one in delivery.registry.items())
        invalid = ((number, one.config) for number, one in delivery.table.invalid.by_id.items())
        for number, config in (
            *committed,
            *invalid,
            *((live.number, live.config) for live in delivery),
        ):
            for pattern in config.topics:
                self._by_pattern[pattern].append((number, config))
        self._wildcards: Final = [one for one in self._by_pattern if "*" in one or ">" in one]

    def find(self, topic: str) -> set[int]:
        """Return the ids of a topic's subscriptions."""
        names = subscribed_names(topic)
        patterns = {one for one in self._wildcards for name in names if pattern_matches(one, name)}
        return {
            number
            for pattern in names | patterns
            for number, config in self._by_pattern.get(pattern, ())
            if pattern in names or reads_topic(config, names)
        }


async def subscribers_of(delivery: Subscriptions, topic: str) -> list[SubscriptionInfo]:
    """Return all subscriptions that read a topic, in name order."""
    if is_redrive_topic(topic):
        number = subscription_id_of(topic)
        owner = delivery.table.find(number) or delivery.registry.get(number)
        return [] if owner is None else [SubscriptionInfo(owner.name, owner.config, owner.slot)]
    aliases = subscribed_names(topic)
    found: list[SubscriptionInfo] = []
    token: str | None = ""
    while token is not None:
        page, token = delivery.page("", SUBSCRIPTIONS_PAGE_MAX, token)
        found += [one for one in page if reads_topic(one.config, aliases)]
        await asyncio.sleep(0)
    return found
