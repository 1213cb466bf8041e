"""Handlers for ``GET /topics``, ``GET /topics/{topic}`` and ``GET /messages/{id}``."""

from collections.abc import Sequence
from functools import partial

from starlette.responses import Response

from sprawl._native import slot_of
from sprawl.broker.topics.lookup import find_topic, topics_page
from sprawl.broker.topics.stats import refresh_summaries, refresh_topic, totals
from sprawl.client.timestamps import format_timestamp
from sprawl.common.engine_types import TopicSummary, UsageByTier
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339_or_none, text_or_base64
from sprawl.edge.request.query import integer
from sprawl.limits import TOPICS_LEGACY_PAGE_MAX, TOPICS_PAGE_MAX
from sprawl.security import rights


async def page(call: Call) -> Response:
    """List topics. Above the limit (10,000), the response includes ``next_page_token``."""
    maximum = TOPICS_LEGACY_PAGE_MAX
    limit = integer(call.query, "limit", maximum, 1, maximum)
    topics: list[TopicSummary] = []
    token: str | None = call.query.get("page_token", "")
    while token is not None and len(topics) < limit:
        wanted = min(TOPICS_PAGE_MAX, limit - len(topics))
        part, token = topics_page(call.engine, "", wanted, token)
        topics += part
    topics = [topic for topic in topics if rights.may_describe(call.principal, topic["name"])]
    topics = await refresh_summaries(call.engine, call.broker.partitions, topics, call.warnings)
    fields: dict[str, object] = {
        "count": len(topics),
        "topics": _describe(call, topics),
    }
    if token is not None:
        fields["next_page_token"] = token
    return json_response(fields)


async def get(call: Call) -> Response:
    """Return one topic's statistics, summed over its partitions."""
    found = find_topic(call.engine, call.path["topic"])
    found = await refresh_topic(call.engine, call.broker.partitions, found, call.warnings)
    entries = found["partitions"]
    total = totals(entries)
    summary: TopicSummary = {
        "name": found["name"],
        "topic_id": found["topic_id"],
        "partitions": len(entries),
        "created_ns": found["created_ns"],
        "records": total["records"],
        "bytes": total["bytes"],
        "oldest_ns": total["oldest_ns"],
        "newest_ns": total["newest_ns"],
        "tiers": total["tiers"],
    }
    return json_response(_describe(call, [summary])[0])


def _describe(call: Call, topics: Sequence[TopicSummary]) -> list[dict[str, object]]:
    slots = [{slot_of(topic["name"], at) for at in range(topic["partitions"])} for topic in topics]
    # Read the slot table once for all topics.
    wanted = set[int]().union(*slots)
    entries = dict(zip(wanted, call.view.cluster.slots(wanted), strict=True))
    nodes = [sorted({name for slot in own for name in entries[slot].replicas}) for own in slots]
    return list(map(partial(_describe_topic, call), topics, nodes, strict=False))


def _describe_topic(call: Call, topic: TopicSummary, nodes: list[str]) -> dict[str, object]:
    subscribers = call.broker.delivery.count(topic["name"])
    return {
        "name": topic["name"],
        "message_count": topic["records"],
        "has_subscribers": subscribers > 0,
        "subscriber_count": subscribers,
        "subscribers": subscribers,
        "nodes": nodes,
        "storage_tier": _coldest(topic["tiers"]),
        "partitions": topic["partitions"],
        "oldest_message": rfc3339_or_none(topic["oldest_ns"]),
        "newest_message": rfc3339_or_none(topic["newest_ns"]),
    }


def _coldest(tiers: UsageByTier) -> str:
    """Return the slowest tier that contains a message, or ``memory`` if there are none."""
    if "cloud" in tiers and tiers["cloud"]["records"] > 0:
        return "cloud"
    return "disk" if "disk" in tiers and tiers["disk"]["records"] > 0 else "memory"


async def get_message(call: Call) -> Response:
    """Return one message by its broker-assigned or publisher-assigned id."""
    asked = call.path["id"]
    found = await call.find_message(asked)
    stored = found.stored
    return json_response(
        {
            "id": asked,
            "topic": stored["topic"],
            **text_or_base64(stored["payload"]),
            "timestamp": format_timestamp(stored["timestamp_ms"]),
            "ttl": stored["ttl_s"] or 0,
            "partition": found.partition,
            "offset": found.offset,
            "storage_tier": found.tier,
            "message_id": found.message_id,
        }
    )
