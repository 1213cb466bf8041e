"""Reject the settings with which a subscription would read its own dead letters or history.

The engine never forwards a message to a topic that it has passed through, so a job that fails in such
a loop gets no dead letter. Stored subscriptions are not checked, because they must keep loading.
"""

from collections.abc import Iterable

from sprawl._native import pattern_matches
from sprawl.broker.services import BrokerServices
from sprawl.broker.topics.names import reads_topic
from sprawl.broker.topics.stats import has_messages
from sprawl.broker.topics.subscribers import subscribers_of
from sprawl.delivery.state.config import HISTORY_SUFFIX, SubscriptionConfig, history_topic
from sprawl.errors import InvalidRequest


def reads_own_history(name: str, topics: Iterable[str]) -> bool:
    """Return whether a subscription to ``topics`` would receive the records of its own history."""
    own = history_topic(name)
    return any(one.endswith(HISTORY_SUFFIX) and pattern_matches(one, own) for one in topics)


async def reject_routing_loops(
    broker: BrokerServices, name: str, config: SubscriptionConfig, stored: SubscriptionConfig | None
) -> None:
    """Raise InvalidRequest if a change from ``stored`` to ``config`` creates a loop."""
    target = config.dead_letter
    if stored is not None and _routes(stored) == _routes(config):
        return
    if config.history and reads_own_history(name, config.topics):
        raise InvalidRequest(
            f"subscription {name} would read its own history {history_topic(name)}, and record that "
            "without end; turn history off, or remove that topic",
            code="invalid_member",
            location="/history",
        )
    if target in config.topics:
        problem = "is also one of the subscription's topics, so a failed message would be dropped"
    elif await _closes_cycle(broker, name, config):
        problem = (
            "leads back to one of the subscription's topics through the dead-letter topics of other "
            "subscriptions, so a message that fails in all of them would be dropped"
        )
    elif stored is not None and await _hides_source(broker, config, stored):
        problem = "has messages that the subscription reads through a pattern, and would then skip"
    else:
        return
    raise InvalidRequest(
        f"dead-letter topic {target} {problem}; choose another dead_letter",
        code="invalid_member",
        location="/dead_letter",
    )


def _routes(config: SubscriptionConfig) -> tuple[frozenset[str], str, bool]:
    return frozenset(config.topics), config.dead_letter, config.history


async def _closes_cycle(broker: BrokerServices, name: str, config: SubscriptionConfig) -> bool:
    """Follow the subscriptions that name a dead-letter topic.

    Patterns are not followed: any two subscriptions to ``>`` read each other's dead letters, and a
    message that fails in both ends with a dead letter of each.
    """
    pending, seen = [config.dead_letter], {config.dead_letter}
    while pending:
        topic = pending.pop()
        for one in await subscribers_of(broker.delivery, topic):
            target = one.config.dead_letter
            if one.name != name and topic in one.config.topics and target not in seen:
                seen.add(target)
                pending.append(target)
    return not seen.isdisjoint(config.topics)


async def _hides_source(
    broker: BrokerServices, config: SubscriptionConfig, stored: SubscriptionConfig
) -> bool:
    """Return whether an edit makes a topic in use the dead-letter topic, which patterns skip."""
    target = config.dead_letter
    is_matched = any(pattern_matches(one, target) for one in config.topics)
    if not (is_matched and target != stored.dead_letter and reads_topic(stored, {target})):
        return False
    if (topic := broker.engine.topics.get(target)) is None:
        return False
    return await has_messages(broker.engine, broker.partitions, topic)
