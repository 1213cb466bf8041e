"""Metadata and DescribeCluster: brokers, topics and partition leaders."""

import asyncio

from sprawl._native import slot_of
from sprawl.broker.find_topic import topics_page
from sprawl.broker.topic_name import check_topic_name
from sprawl.cluster.view import SlotView
from sprawl.errors import NotFound, SprawlError
from sprawl.kafka.admin.topic_client import TopicClient
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.brokers import broker_id
from sprawl.kafka.errors import ErrorCode, error_code
from sprawl.limits import TOPICS_PAGE_MAX
from sprawl.security import rights


async def describe_cluster(call: Call) -> Fields:
    """List the brokers. Each of them accepts the requests that clients send to the controller."""
    await call.brokers.refresh()
    brokers = [
        {"node_id": one.id, "broker_id": one.id, "host": one.host, "port": one.port}
        for one in call.brokers.live()
    ]
    return {
        "brokers": brokers,
        "cluster_id": call.node.view.cluster.cluster_id or None,
        "controller_id": (call.brokers.leader_of_slot(0) or call.brokers.local).id,
    }


async def metadata(call: Call) -> Fields:
    """Describe the requested topics, or all that the caller may see."""
    requested = call.request.topics
    counts: dict[str, int] = {}
    topics: list[Fields] = []
    if requested is None or (call.version == 0 and not requested):
        counts = await _list_topics(call)
    for name in dict.fromkeys(topic.name for topic in requested or ()):
        await asyncio.sleep(0)
        try:
            counts[name] = await _find_or_create(call, name)
        except SprawlError as error:
            topics.append({"name": name, "error_code": error_code(error)})
    cluster = await describe_cluster(call)
    slots = {name: [slot_of(name, at) for at in range(count)] for name, count in counts.items()}
    used = list({slot for numbers in slots.values() for slot in numbers})
    live = {broker.node_id for broker in call.brokers.live()}
    views = zip(used, call.node.view.cluster.slots(used), strict=True)
    placements = {slot: _placement(view, live) for slot, view in views}
    for name, numbers in slots.items():
        partitions = [placements[slot] | {"partition_index": at} for at, slot in enumerate(numbers)]
        topics.append({"name": name, "partitions": partitions})
    return cluster | {"topics": topics}


def _placement(slot: SlotView, live: set[str]) -> Fields:
    leader = slot.leader if slot.leader in live else None
    return {
        "error_code": ErrorCode.none if leader else ErrorCode.leader_not_available,
        "leader_id": broker_id(leader) if leader else -1,
        "replica_nodes": [broker_id(name) for name in slot.replicas],
        "isr_nodes": [broker_id(name) for name in slot.in_sync],
        "offline_replicas": [broker_id(name) for name in slot.replicas if name not in live],
    }


def _knows_topics(call: Call) -> bool:
    partitions = call.node.partitions
    return partitions is None or partitions.native.knows_topics()


async def _list_topics(call: Call) -> dict[str, int]:
    """Return the partition count of each topic that the caller may see."""
    node, counts = call.node, {}
    token: str | None = ""
    while token is not None:
        if _knows_topics(call):
            page, token = topics_page(node.engine, "", TOPICS_PAGE_MAX, token)
            await asyncio.sleep(0)
        else:
            body = await node.api.get("/v1/topics", {"limit": TOPICS_PAGE_MAX, "page_token": token})
            page, token = body["topics"], body.get("next_page_token")
        for topic in page:
            if rights.may_describe(call.principal, topic["name"]):
                counts[topic["name"]] = topic["partitions"]
    return counts


async def _find_or_create(call: Call, name: str) -> int:
    """Return a topic's partition count. A missing topic is created if a publish would create it."""
    node = call.node
    if not rights.may_describe(call.principal, name):
        error = rights.forbidden(call.principal, f"describe {name[:256]!r}")
        call.deny(error.detail)
        raise error
    path = f"/v1/topics/{check_topic_name(name)}"
    if _knows_topics(call) and (topic := node.engine.topic_get(name)) is not None:
        return len(topic["partitions"])
    try:
        return len((await node.api.get(path))["partitions"])
    except NotFound:
        is_wanted = getattr(call.request, "allow_auto_topic_creation", True)
        if not (
            is_wanted and node.view.auto_create_topics and rights.may_publish(call.principal, name)
        ):
            raise
    await TopicClient(call, name, is_authorized=True).auto_create()
    return len((await node.api.get(path))["partitions"])
