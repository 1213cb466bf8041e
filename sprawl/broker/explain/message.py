"""Find when a message expires and which subscriptions read it."""

import asyncio
from typing import Literal

from sprawl._native import pattern_matches, topic_id_parse
from sprawl.broker.engine import Engine, StoredMessage, TopicInfo
from sprawl.broker.topics.names import subscribed_names
from sprawl.clock import SECOND_NS
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.state.redrive_topics import is_redrive_topic, subscription_id_of
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.limits import SUBSCRIPTIONS_PAGE_MAX
from sprawl.security.principal import Principal
from sprawl.security.rights import may_describe_subscription

ExpiryCause = Literal["ttl", "retention"]


def expiry_of(
    engine: Engine, topic: TopicInfo, stored: StoredMessage
) -> tuple[int, ExpiryCause] | None:
    """Return when a TTL or the topic's age limit removes a message, or None if neither applies."""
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
    return min(ends, default=None)


async def subscribers_of(
    delivery: Subscriptions, topic: str, principal: Principal | None
) -> list[str]:
    """Return the names of the topic's subscriptions that the caller may see, in order."""
    if is_redrive_topic(topic):
        number = subscription_id_of(topic)
        owner = delivery.table.find(number) or delivery.registry.get(number)
        is_visible = owner and may_describe_subscription(principal, owner.name, owner.config.topics)
        return [owner.name] if owner and is_visible else []
    aliases = subscribed_names(topic)
    names: list[str] = []
    token: str | None = ""
    while token is not None:
        page, token = delivery.page("", SUBSCRIPTIONS_PAGE_MAX, token)
        names += [
            one.name
            for one in page
            if _reads_topic(one.config, aliases)
            and may_describe_subscription(principal, one.name, one.config.topics)
        ]
        await asyncio.sleep(0)
    return names


def _reads_topic(config: SubscriptionConfig, aliases: set[str]) -> bool:
    if config.dead_letter in aliases:
        # Wildcards do not match a subscription's own dead-letter topic.
        return not aliases.isdisjoint(config.topics)
    return any(pattern_matches(pattern, name) for pattern in config.topics for name in aliases)
