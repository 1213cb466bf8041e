"""Find the topics in which a subscription without ``from`` is the first consumer of stored messages.

Recent messages are probably jobs that were published before their queue was created, so the
subscription receives them. Older ones may be a history that must not run, so the caller must choose.
"""

from collections.abc import Iterable
from typing import Final

from sprawl._native import Engine
from sprawl.broker.interests.model import PartitionInterests
from sprawl.broker.interests.service import Interests
from sprawl.broker.pacing import paced
from sprawl.broker.topics.stats import current_topic, partition_keys
from sprawl.cluster.reads.partitions import Partitions
from sprawl.common.engine_types import TopicInfo
from sprawl.errors import Conflict
from sprawl.system.clock import SECOND_NS

_RECENT_NS: Final = 3_600 * SECOND_NS


async def find_unconsumed_topics(
    names: Iterable[str],
    *,
    engine: Engine,
    partitions: Partitions | None,
    interests: Interests,
    now_ns: int,
) -> frozenset[str]:
    """Return the named topics that have messages, but no subscription or consumer group.

    The request must be authorized. Raises Conflict if such a topic has a message that is older than
    an hour, and Unavailable if one of its partitions has no leader.
    """
    found = set()
    async for name in paced(names):
        if interests.has_subscriptions(name) or engine.settled.has_acknowledged_topic(name):
            continue
        if (topic := await current_topic(engine, partitions, name)) is None:
            continue
        times = [ns for one in topic["partitions"] if (ns := one["oldest_ns"]) is not None]
        if not times or await _has_groups(interests, topic):
            continue
        if min(times) < now_ns - _RECENT_NS:
            raise Conflict(
                f"topic {name} has no consumer yet, and has messages that are older than an hour; "
                "set from to earliest to receive them, or to latest to skip them",
                code="topic_conflict",
                location="/from",
            )
        found.add(name)
    return frozenset(found)


async def _has_groups(interests: Interests, topic: TopicInfo) -> bool:
    """Return True if a group consumes the topic. An unreachable coordinator counts as having none."""
    keys = partition_keys(topic["topic_id"], len(topic["partitions"]))
    found = await interests.with_groups([PartitionInterests(key, 0, 0, []) for key in keys])
    return any(one.interests for one in found)
