"""Metadata and DescribeCluster: brokers, topics and partition leaders."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple
from uuid import UUID

from sprawl._native import kafka_topics_with_lowered_epochs, slot_of
from sprawl.broker.operations.requests import DescribeTopic, ListTopics
from sprawl.broker.pacing import paced
from sprawl.broker.topics.lookup import list_topics
from sprawl.broker.topics.names import check_topic_name
from sprawl.cluster.view import SlotView
from sprawl.errors import NotFound, SprawlError
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.authorized_operations import cluster_operations, topic_operations
from sprawl.kafka.codec import PADDING
from sprawl.kafka.errors import ErrorCode, error_code
from sprawl.kafka.leader_epochs import leader_epoch
from sprawl.kafka.topic_client import TopicClient
from sprawl.kafka.topic_ids import topic_name_of, topic_uuid
from sprawl.security import rights

_BROKER_ENDPOINTS: Final = 1
_CONTROLLER_ENDPOINTS: Final = 2
_LOOKUP_BY_ID_VERSION: Final = 12


class _Topic(NamedTuple):
    uuid: UUID
    created_ns: int
    partition_count: int


async def describe_cluster(call: Call) -> Fields:
    """List the brokers. Each of them accepts the requests that clients send to the controller."""
    endpoint_type = getattr(call.request, "endpoint_type", _BROKER_ENDPOINTS)
    if endpoint_type == _BROKER_ENDPOINTS:
        return await _cluster_fields(call)
    code = ErrorCode.unsupported_endpoint_type
    if endpoint_type == _CONTROLLER_ENDPOINTS:
        code = ErrorCode.mismatched_endpoint_type
    message = f"endpoint type {endpoint_type} is not available; connect to the brokers instead"
    return {"error_code": code, "error_message": message}


async def metadata(call: Call) -> Fields:
    """Describe the requested topics, or all that the caller may see."""
    requested = call.request.topics
    if requested is None or (call.version == 0 and not requested):
        topics = await describe_topics(call, None)
    elif any(one.name is None or getattr(one, "topic_id", None) for one in requested):
        topics = await _describe_by_id(call, requested)
    else:
        may_create = getattr(call.request, "allow_auto_topic_creation", True)
        topics = await describe_topics(call, (one.name for one in requested), may_create=may_create)
    if getattr(call.request, "include_topic_authorized_operations", False):
        async for topic in paced(one for one in topics if "partitions" in one):
            topic["topic_authorized_operations"] = topic_operations(call.principal, topic["name"])
    cluster = await _cluster_fields(call)
    return cluster | {"topics": topics, PADDING: _padding_bytes(cluster["brokers"])}


async def describe_topics(
    call: Call, names: Iterable[str] | None, *, may_create: bool = False
) -> list[Fields]:
    """Return Metadata's fields for the named topics, or for all that the caller may see."""
    found = await _list_topics(call) if names is None else {}
    topics: dict[str, Fields] = {}
    for name in dict.fromkeys(names or ()):
        await asyncio.sleep(0)
        topics[name] = {"name": name}
        try:
            found[name] = await _find_topic(call, name, may_create=may_create)
        except SprawlError as error:
            topics[name]["error_code"] = error_code(error)
    return list((topics | await _place_partitions(call, found)).values())


async def _cluster_fields(call: Call) -> Fields:
    await call.brokers.refresh()
    brokers = [
        {
            "node_id": one.id,
            "broker_id": one.id,
            "host": one.host,
            "port": one.port,
            "rack": one.rack,
        }
        for one in call.brokers.live()
    ]
    fields: Fields = {
        "brokers": brokers,
        "cluster_id": call.node.view.cluster.cluster_id or None,
        "controller_id": (call.brokers.leader_of_slot(0) or call.brokers.local).id,
    }
    if getattr(call.request, "include_cluster_authorized_operations", False):
        fields["cluster_authorized_operations"] = cluster_operations(call.principal)
    return fields


def _padding_bytes(brokers: Iterable[Fields]) -> int:
    """Return the bytes to add so that librdkafka can parse a flexible Metadata response.

    librdkafka parses into a buffer of four times the response's size. Topics and partitions fit at
    the version that it chooses, but a broker with a short host name takes more than its share.
    """
    missing = -40  # The fixed fields leave at least this much.
    for broker in brokers:
        length = len(broker["host"].encode())
        missing += 64 + (length + 8) // 8 * 8 - 4 * (11 + length)
        if rack_length := len((broker.get("rack") or "").encode()):
            missing += (rack_length + 8) // 8 * 8 - 4 * rack_length
    return max(0, (missing + 3) // 4)


async def _describe_by_id(call: Call, requested: Iterable[Any]) -> list[Fields]:
    """Describe topics by UUID. As in Kafka, the names in such a request are ignored."""
    uuids = dict.fromkeys(one.topic_id for one in requested if one.topic_id)
    if call.version < _LOOKUP_BY_ID_VERSION or not uuids:
        code = ErrorCode.invalid_request
        return [
            {"name": one.name or "", "topic_id": one.topic_id, "error_code": code}
            for one in requested
        ]
    listed = {} if _knows_topics(call) else await _list_topics(call)
    names = {topic.uuid: name for name, topic in listed.items()}
    found: dict[str, _Topic] = {}
    failed: list[Fields] = []
    async for uuid in paced(uuids):
        code = ErrorCode.unknown_topic_id
        try:
            name = names.get(uuid) or topic_name_of(call.node.engine, uuid)
            if name and (topic := await _find_topic(call, name, may_create=False)).uuid == uuid:
                found[name] = topic
                continue
        except NotFound:
            pass
        except SprawlError as error:
            code = error_code(error)
        failed.append({"name": None, "topic_id": uuid, "error_code": code})
    return [*failed, *(await _place_partitions(call, found)).values()]


async def _place_partitions(call: Call, topics: Mapping[str, _Topic]) -> dict[str, Fields]:
    await call.brokers.refresh()
    slots = {
        name: [slot_of(name, at) for at in range(topic.partition_count)]
        for name, topic in topics.items()
    }
    used = list({slot for numbers in slots.values() for slot in numbers})
    live = {broker.node_id for broker in call.brokers.live()}
    views = dict(zip(used, call.node.view.cluster.slots(used), strict=True))
    placements = {slot: _partition_replica_fields(call, view, live) for slot, view in views.items()}
    lowered = set(kafka_topics_with_lowered_epochs(call.node.engine))
    # Version 0.2.0 reports -1, and librdkafka can skip records if that alternates with an epoch.
    is_upgrading = call.node.view.cluster.is_upgrading
    described: dict[str, Fields] = {}
    async for name, topic in paced(topics.items()):
        partitions = []
        omits_epoch = is_upgrading or name in lowered
        for at, slot in enumerate(slots[name]):
            epoch = -1 if omits_epoch else leader_epoch(topic.created_ns, views[slot].epoch)
            partitions.append(placements[slot] | {"partition_index": at, "leader_epoch": epoch})
        described[name] = {"name": name, "topic_id": topic.uuid, "partitions": partitions}
    return described


def _partition_replica_fields(call: Call, slot: SlotView, live: set[str]) -> Fields:
    broker_id = call.brokers.id_of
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


def _summarize(topic_id: str, created_ns: int, partitions_count: int) -> _Topic:
    return _Topic(topic_uuid(topic_id), created_ns, partitions_count)


async def _ask_leader(call: Call, name: str) -> _Topic:
    topic = await call.node.operations.run(DescribeTopic(name))
    return _summarize(topic.topic_id, topic.created_ns, len(topic.partitions))


async def _list_topics(call: Call) -> dict[str, _Topic]:
    """Return the topics that the caller may see."""
    node, topics = call.node, {}
    token: str | None = ""
    while token is not None:
        if _knows_topics(call):
            page = list_topics(node.engine, token)
            await asyncio.sleep(0)
        else:
            page = await node.operations.run(ListTopics(token))
        for one in page.topics:
            if rights.may_describe(call.principal, one.name):
                topics[one.name] = _summarize(one.topic_id, one.created_ns, one.partitions_count)
        token = page.next_page_token
    return topics


async def _find_topic(call: Call, name: str, *, may_create: bool) -> _Topic:
    """Return a topic. With ``may_create``, a missing one is created if a publish would create it."""
    node = call.node
    if not rights.may_describe(call.principal, name):
        error = rights.forbidden(call.principal, f"describe {name[:256]!r}")
        call.deny(error.detail)
        raise error
    check_topic_name(name)
    if _knows_topics(call) and (topic := node.engine.topic_get(name)) is not None:
        return _summarize(topic["topic_id"], topic["created_ns"], len(topic["partitions"]))
    try:
        return await _ask_leader(call, name)
    except NotFound:
        if not (
            may_create and node.view.auto_create_topics and rights.may_publish(call.principal, name)
        ):
            raise
    await TopicClient(call, name, is_authorized=True).auto_create()
    return await _ask_leader(call, name)
