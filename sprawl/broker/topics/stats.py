"""Replace a topic's local offsets and counts with those of its partitions' leaders."""

import asyncio
from collections.abc import Sequence
from typing import TypedDict, cast

from msgspec import structs

from sprawl._native import Engine, topic_id_parse
from sprawl.broker.operations.requests.topics import DescribeTopic, TopicDescription
from sprawl.broker.operations.router import OperationRouter
from sprawl.cluster.reads.messages import STALE, TARGETS_MAX, Key
from sprawl.cluster.reads.partitions import Partitions
from sprawl.common.engine_types import (
    PartitionInfo,
    TierUsage,
    TopicInfo,
    TopicSummary,
    UsageByTier,
)
from sprawl.errors import Unavailable


class Totals(TypedDict):
    """The fields of a ``TopicSummary`` that are sums over partitions."""

    records: int
    bytes: int
    oldest_ns: int | None
    newest_ns: int | None
    tiers: UsageByTier


async def leader_offsets(router: OperationRouter, name: str) -> TopicDescription:
    """Describe a topic with the offsets of each partition's leader, because other replicas may lag.

    Raises NotFound, or Unavailable if the leaders disagree about the topic.
    """
    first = await router.run(DescribeTopic(name))
    by_leader = {first.partitions[0].leader: first}
    others = {one.leader: one.partition for one in first.partitions if one.leader not in by_leader}
    found = await asyncio.gather(*(router.run(DescribeTopic(name, at)) for at in others.values()))
    by_leader.update(zip(others, found, strict=True))
    if any(_id_and_leaders(other) != _id_and_leaders(first) for other in by_leader.values()):
        detail = f"topic {name} or its leaders are changing; retry the request"
        raise Unavailable(detail, retry_after_s=1)
    partitions = [by_leader[one.leader].partitions[one.partition] for one in first.partitions]
    return structs.replace(first, partitions=partitions)


def _id_and_leaders(topic: TopicDescription) -> tuple[str, list[str | None]]:
    return topic.topic_id, [one.leader for one in topic.partitions]


async def current_topic(
    engine: Engine, partitions: Partitions | None, name: str
) -> TopicInfo | None:
    """Like ``LogTopics.get``, with current offsets and counts. Raises Unavailable."""
    topic = engine.topics.get(name)
    return None if topic is None else await refresh_topic(engine, partitions, topic)


async def refresh_topic(
    engine: Engine,
    partitions: Partitions | None,
    topic: TopicInfo,
    warnings: list[str] | None = None,
) -> TopicInfo:
    """Return ``topic`` with current offsets and counts.

    If a partition has no current replica, adds to ``warnings``, or raises Unavailable without it.
    """
    if partitions is None or engine.leads_topic(topic["name"]):
        return topic
    keys = partition_keys(topic["topic_id"], len(topic["partitions"]))
    found = await _describe_partitions(partitions, keys)
    missing = [key for key in keys if key not in found]
    if unknown := missing or [key for key in keys if STALE in found[key]]:
        lacks = "reachable replica" if missing else "leader at the moment"
        detail = f"partition {unknown[0][1]} of topic {topic['name']} has no {lacks}"
        if warnings is None:
            raise Unavailable(detail, code="no_leader", retry_after_s=1)
        warnings.append(f"offsets and counts are incomplete: {detail}")
    pairs = zip(keys, topic["partitions"], strict=True)
    return {**topic, "partitions": [found.get(key) or local for key, local in pairs]}


async def refresh_summaries(
    engine: Engine,
    partitions: Partitions | None,
    topics: Sequence[TopicSummary],
    warnings: list[str],
) -> list[TopicSummary]:
    """Return ``topics`` with current totals, and warn if some partitions are unreachable."""
    if partitions is None or engine.leads_all:
        return list(topics)
    current: list[TopicSummary] = []
    missing = stale = 0
    while len(current) < len(topics):
        # Bound the work per step, because a page can have a million partitions.
        step: list[tuple[TopicSummary, list[Key]]] = []
        wanted: list[Key] = []
        for topic in topics[len(current) :]:
            step.append((topic, partition_keys(topic["topic_id"], topic["partitions"])))
            wanted += step[-1][1]
            if len(wanted) >= TARGETS_MAX:
                break
        found = await _describe_partitions(partitions, wanted)
        missing += len(wanted) - len(found)
        stale += sum(STALE in info for info in found.values())
        for topic, keys in step:
            current.append({**topic, **totals([found[key] for key in keys if found.get(key)])})
    if missing:
        warnings.append(f"counts are incomplete: {missing} partitions have no reachable replica")
    elif stale:
        warnings.append(f"counts are incomplete: {stale} partitions have no leader at the moment")
    return current


def totals(partitions: Sequence[PartitionInfo]) -> Totals:
    """Sum the usage of partitions."""
    tiers: UsageByTier = {"memory": _sum_stats([p["tiers"]["memory"] for p in partitions])}
    if on_disk := [p["tiers"]["disk"] for p in partitions if "disk" in p["tiers"]]:
        tiers["disk"] = _sum_stats(on_disk)
    if in_cloud := [p["tiers"]["cloud"] for p in partitions if "cloud" in p["tiers"]]:
        tiers["cloud"] = _sum_stats(in_cloud)
    return {**_sum_stats(partitions), "tiers": tiers}


def _sum_stats(entries: Sequence[TierUsage]) -> TierUsage:
    oldest = [it["oldest_ns"] for it in entries if it["oldest_ns"] is not None]
    newest = [it["newest_ns"] for it in entries if it["newest_ns"] is not None]
    return {
        "records": sum(it["records"] for it in entries),
        "bytes": sum(it["bytes"] for it in entries),
        "oldest_ns": min(oldest, default=None),
        "newest_ns": max(newest, default=None),
    }


def partition_keys(topic_id: str, count: int) -> list[Key]:
    """Return the keys of a topic's partitions."""
    number = topic_id_parse(topic_id)
    assert number is not None, "the engine formats valid ids"
    return [(number, partition) for partition in range(count)]


async def _describe_partitions(
    partitions: Partitions, keys: Sequence[Key]
) -> dict[Key, PartitionInfo]:
    return cast("dict[Key, PartitionInfo]", await partitions.describe(keys))


async def has_messages(engine: Engine, partitions: Partitions | None, topic: TopicInfo) -> bool:
    """Return whether any partition of a topic has a message. Raises as ``refresh_topic`` does."""
    topic = await refresh_topic(engine, partitions, topic)
    return any(one["records"] for one in topic["partitions"])
