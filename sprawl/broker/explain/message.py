"""Find when a message expires and which subscriptions read it."""

import asyncio
from typing import Literal

from sprawl._native import topic_id_parse
from sprawl.broker.engine import Engine, StoredMessage, TopicInfo
from sprawl.broker.topics.names import reads_topic, subscribed_names
from sprawl.clock import SECOND_NS
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.state.redrive_topics import is_redrive_topic, subscription_id_of
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.limits import SUBSCRIPTIONS_PAGE_MAX

ExpiryCause = Literal["ttl", "retention", "acknowledgement"]


def expiry_of(
    engine: Engine, topic: TopicInfo, stored: StoredMessage
) -> tuple[int | None, ExpiryCause | None]:
    """Return when a TTL or the topic's age limit removes a message, and the cause.

    If neither applies, there is no time, but acknowledged retention may be the cause.
    """
    append_ns = stored["append_ns"]
    ((_, _, history),) = engine.topics_for_segment([topic_id_parse(topic["topic_id"]) or 0])
    topic_ttl_s = next((ttl_s for since_ns, ttl_s in reversed(history) if since_ns <= append_ns), 0)
    ends: list[tuple[int, ExpiryCause]] = []
    if ttl_s := stored["ttl_s"] or topic_ttl_s:
        ends.append((append_ns + ttl_s * SECOND_NS, "ttl"))
    retention = topic["config"]["retention"]
    assert isinstance(retention, dict)
    if age_s := retention["age_s"]:
        ends.append((engine.kept_until(append_ns, append_ns + age_s * SECOND_NS), "retention"))
    if ends:
        return min(ends)
    return None, "acknowledgement" if retention.get("acknowledged") else None


def find_subscription(delivery: Subscriptions, name: str) -> SubscriptionInfo | None:
    """Return the subscription with this name, whichever node owns it."""
    return next((one for one in delivery.page(name, 1, "")[0] if one.name == name), None)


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
