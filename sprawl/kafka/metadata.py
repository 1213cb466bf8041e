"""Metadata and DescribeCluster: brokers, topics and partition leaders.

Native code encodes each partition from the current slot table, so no response is cached.
"""

import asyncio
import time
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from sprawl._native import KafkaMetadataResponse, KafkaPlacement, SlotTable
from sprawl.broker.pacing import paced
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.authorized_operations import cluster_operations, topic_operations
from sprawl.kafka.brokers import Broker
from sprawl.kafka.errors import ErrorCode, ProtocolError
from sprawl.kafka.topic_ids import topic_uuid
from sprawl.kafka.topic_lookup import FailedLookup, Lookup, find_all, find_by_id, find_by_name

_BROKER_ENDPOINTS: Final = 1
_CONTROLLER_ENDPOINTS: Final = 2
_LOOKUP_BY_ID_VERSION: Final = 12
_JOIN_WAIT_S: Final = 2
_JOIN_POLL_INTERVAL_S: Final = 0.05

_standalone_table: Final = lru_cache(maxsize=1)(SlotTable.single)


class _Cluster(NamedTuple):
    """A consistent snapshot: the controller and every leader are among the brokers."""

    id: str
    brokers: list[Broker]
    controller_id: int
    placement: KafkaPlacement


async def describe_cluster(call: Call) -> Fields:
    """List the brokers. Each of them accepts the requests that clients send to the controller."""
    endpoint_type = getattr(call.request, "endpoint_type", _BROKER_ENDPOINTS)
    if endpoint_type != _BROKER_ENDPOINTS:
        code = ErrorCode.unsupported_endpoint_type
        if endpoint_type == _CONTROLLER_ENDPOINTS:
            code = ErrorCode.mismatched_endpoint_type
        message = f"endpoint type {endpoint_type} is not available; connect to the brokers instead"
        return {"error_code": code, "error_message": message}
    await _wait_until_joined(call)
    cluster = await _snapshot(call)
    fields: Fields = {
        "brokers": [
            {"broker_id": one.id, "host": one.host, "port": one.port, "rack": one.rack}
            for one in cluster.brokers
        ],
        "cluster_id": cluster.id,
        "controller_id": cluster.controller_id,
    }
    if call.request.include_cluster_authorized_operations:
        fields["cluster_authorized_operations"] = cluster_operations(call.principal)
    return fields


async def metadata(call: Call) -> bytes:
    """Describe the requested topics, or all that the caller may see."""
    await _wait_until_joined(call)
    topics = await _find_requested(call)
    cluster = await _snapshot(call)
    response = KafkaMetadataResponse(call.version)
    has_operations = getattr(call.request, "include_topic_authorized_operations", False)
    async for topic in paced(topics):
        if isinstance(topic, FailedLookup):
            uuid = topic.topic_id.int if topic.topic_id else 0
            response.add_error(topic.error_code, topic.name, uuid)
        else:
            operations = topic_operations(call.principal, topic.name) if has_operations else None
            response.add_topic(cluster.placement, topic, operations)
    has_operations = getattr(call.request, "include_cluster_authorized_operations", False)
    operations = cluster_operations(call.principal) if has_operations else None
    brokers = [(one.id, one.host, one.port, one.rack) for one in cluster.brokers]
    return response.encode(brokers, cluster.id, cluster.controller_id, operations)


async def describe_topics(call: Call, names: Iterable[str] | None) -> list[Fields]:
    """Return Metadata's fields for the named topics, or for all that the caller may see."""
    await _wait_until_joined(call)
    topics: Sequence[Lookup]
    topics = await find_all(call) if names is None else await find_by_name(call, names)
    placement = (await _snapshot(call)).placement
    return [_topic_fields(topic, placement) async for topic in paced(topics)]


def _topic_fields(topic: Lookup, placement: KafkaPlacement) -> Fields:
    if isinstance(topic, FailedLookup):
        return topic._asdict()
    partitions = [
        one._asdict() | {"error_code": ErrorCode(one.error_code)}
        for one in placement.partitions(topic)
    ]
    return {"name": topic.name, "topic_id": topic_uuid(topic.topic_id), "partitions": partitions}


async def _find_requested(call: Call) -> Sequence[Lookup]:
    requested = call.request.topics
    if requested is None or (call.version == 0 and not requested):
        return await find_all(call)
    names = [one.name for one in requested]
    uuids = [one.topic_id for one in requested if getattr(one, "topic_id", None)]
    if not uuids and None not in names:
        may_create = getattr(call.request, "allow_auto_topic_creation", True)
        return await find_by_name(call, names, may_create=may_create)
    if uuids and call.version >= _LOOKUP_BY_ID_VERSION:
        # As in Kafka, the names in such a request are ignored.
        return await find_by_id(call, uuids)
    code = ErrorCode.invalid_request
    return [FailedLookup(code, one.name or "", one.topic_id) async for one in paced(requested)]


async def _wait_until_joined(call: Call) -> None:
    """Wait until the node knows its cluster. Raises ProtocolError, so the client tries another.

    A Kafka broker serves no request before then. Clients would take this node for a cluster of one
    broker, without an id or topics.
    """
    deadline_s = time.monotonic() + _JOIN_WAIT_S
    while not call.node.view.cluster.cluster_id:
        if time.monotonic() >= deadline_s:
            raise ProtocolError("this node has no metadata, because it has not joined its cluster")
        await asyncio.sleep(_JOIN_POLL_INTERVAL_S)


async def _snapshot(call: Call) -> _Cluster:
    await call.brokers.refresh()
    view, brokers = call.node.view.cluster, call.brokers.live()
    table = view.table or _standalone_table(call.node.view.node_id, view.first_epoch)
    online = {broker.node_id: (broker.id, True) for broker in brokers}
    members = [online.get(name) or (call.brokers.id_of(name), False) for name in table.members]
    placement = KafkaPlacement(call.node.engine, table, members)
    controller = call.brokers.leader_of_slot(0) or call.brokers.local
    return _Cluster(view.cluster_id, brokers, controller.id, placement)
