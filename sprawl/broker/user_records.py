"""Describe the user data that would be lost if this node discarded its log."""

from collections.abc import Sized

from sprawl.broker.engine import Engine
from sprawl.broker.find_topic import all_topics
from sprawl.delivery.groups.offsets import Groups

_SYSTEM_PREFIX = "$sys."


def user_records(engine: Engine, subscriptions: Sized, groups: Groups) -> str:
    """Return a phrase such as ``3 messages in 1 topic and 2 subscriptions``, empty if no data."""
    topics = [topic for topic in all_topics(engine) if not topic["name"].startswith(_SYSTEM_PREFIX)]
    messages = sum(topic["records"] for topic in topics)
    parts = [f"{_count(messages, 'message')} in {_count(len(topics), 'topic')}"] if topics else []
    for noun, count in (("subscription", len(subscriptions)), ("group", len(groups.names()))):
        if count:
            parts.append(_count(count, noun))
    return " and ".join(parts)


def _count(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
