"""Run broker operations as HTTP requests while a member runs 0.2.0, which has no operation RPC.

The request goes over a loopback connection, and the native edge forwards it to the leader.
"""

from typing import Any, Final
from urllib.parse import quote, urlencode

import orjson

from sprawl.broker.engine import Engine
from sprawl.broker.messages.read import reader_query
from sprawl.broker.operations.requests.base import Caller, Operation
from sprawl.broker.operations.requests.groups import GroupEntry, GroupList, ListGroups
from sprawl.broker.operations.requests.messages import BatchPage, PublishRecord, ReadPartition
from sprawl.broker.operations.requests.subscriptions import DeliveryStatus, ExplainDelivery
from sprawl.broker.operations.requests.topics import (
    DeleteTopic,
    DescribeTopic,
    ListTopics,
    PartitionDescription,
    PurgeTopic,
    PutTopic,
    TopicDescription,
    TopicEntry,
    TopicList,
)
from sprawl.client.http import Request, Response
from sprawl.client.timestamps import milliseconds
from sprawl.edge.transport.loopback import NO_CLIENT, Connect, request_once
from sprawl.errors import Conflict, Expired, NotFound, error_for
from sprawl.limits import TOPICS_PAGE_MAX

_JSON_HEADERS: Final = (("Content-Type", "application/json"),)
_BATCH_TYPE: Final = "application/x-sprawl-batch"
_MS_NS: Final = 1_000_000
# With authentication off, a purge or deletion is accepted only from the node's own host.
_LOCAL_CLIENT: Final = Caller(None, "127.0.0.1")


class HttpOperations:
    """Translates each operation to its HTTP route, and the response to the operation's result."""

    def __init__(self, engine: Engine, connect: Connect, *, is_authentication_on: bool) -> None:
        self._engine: Final = engine
        self._connect: Final = connect
        self._is_authentication_on: Final = is_authentication_on

    async def run(self, operation: Operation[Any], caller: Caller | None) -> object:
        """Run an operation for a client or, with None, for the node itself."""
        is_host_only = isinstance(operation, DeleteTopic | PurgeTopic)
        if caller is None and is_host_only and not self._is_authentication_on:
            caller = _LOCAL_CLIENT
        result: object = None
        match operation:
            case DescribeTopic(topic, partition):
                result = _parse_topic_description(
                    await self._get(caller, _path(topic), leader_of=partition)
                )
            case ListTopics(token):
                page = await self._get(
                    caller, "/v1/topics", limit=TOPICS_PAGE_MAX, page_token=token
                )
                result = _topic_list(page)
            case PutTopic(topic, config, mode):
                request = Request(
                    "PUT", f"{_path(topic)}?mode={mode}", _JSON_HEADERS, orjson.dumps(config)
                )
                result = _parse_topic_description(
                    orjson.loads((await self._send(caller, request)).body)
                )
            case DeleteTopic():
                result = await self._delete(caller, operation)
            case PurgeTopic(topic, topic_id, below):
                body = orjson.dumps({"topic_id": topic_id, "below": below})
                await self._send(
                    caller, Request("POST", f"{_path(topic)}:purge", _JSON_HEADERS, body)
                )
            case PublishRecord():
                await self._publish(caller, operation)
            case ReadPartition():
                result = await self._read(caller, operation)
            case ExplainDelivery(subscription, message_id):
                path = f"/v1/subscriptions/{subscription}/messages/{message_id}"
                result = _delivery_status(await self._get(caller, path))
            case ListGroups(slot, prefix, token, limit):
                query = {"leader_of": slot, "prefix": prefix, "page_token": token, "limit": limit}
                result = _group_list(await self._get(caller, "/v1/consumer-groups", **query))
            case _:
                detail = f"{type(operation).__name__} is available once all nodes are upgraded"
                raise Conflict(detail, code="older_version")
        return result

    async def _delete(self, caller: Caller | None, operation: DeleteTopic) -> str:
        """Check the id, then delete by name. The HTTP route cannot do both atomically."""
        path = _path(operation.topic)
        topic_id: str = (await self._get(caller, path, leader_of=0))["topic_id"]
        if operation.topic_id not in (None, topic_id):
            detail = f"the id of topic {operation.topic} is not {operation.topic_id!r}"
            raise NotFound(detail, code="topic_not_found")
        await self._send(caller, Request("DELETE", path))
        return topic_id

    async def _publish(self, caller: Caller | None, operation: PublishRecord) -> None:
        target = f"{_path(operation.topic)}/messages"
        if (partition := operation.partition(self._engine)) is not None:
            # The HTTP route does not partition a binary batch by key.
            target += f"?partition={partition}"
        request = Request("POST", target, (("Content-Type", _BATCH_TYPE),), operation.batch)
        body = orjson.loads((await self._send(caller, request)).body)
        if "code" in (result := body.get("results", [body])[0]):
            raise error_for(result["code"], result["detail"])

    async def _read(self, caller: Caller | None, operation: ReadPartition) -> BatchPage:
        target = f"{_path(operation.topic)}/messages?{reader_query(operation)}"
        try:
            response = await self._send(caller, Request("GET", target, (("Accept", _BATCH_TYPE),)))
        except Expired as error:
            return BatchPage(b"", str(error.members["cursor"]))
        return BatchPage(response.body, response.headers["sprawl-cursor"])

    async def _get(self, caller: Caller | None, path: str, **query: object) -> Any:
        target = f"{path}?{urlencode(query)}" if query else path
        return orjson.loads((await self._send(caller, Request("GET", target))).body)

    async def _send(self, caller: Caller | None, request: Request) -> Response:
        if caller is None:
            return await request_once(self._connect(NO_CLIENT), request)
        return await request_once(self._connect((caller.address, 0), caller.principal), request)


def _path(topic: str) -> str:
    return f"/v1/topics/{quote(topic, safe='')}"


def _timestamp_to_ns(timestamp: str) -> int:
    return milliseconds(timestamp) * _MS_NS


def _parse_topic_description(body: Any) -> TopicDescription:
    partitions = [
        PartitionDescription(
            one["partition"],
            one["leader"],
            tuple(one["replicas"]),
            one["low_offset"],
            one["high_offset"],
            is_empty=one["oldest"] is None,
        )
        for one in body["partitions"]
    ]
    created_ns = _timestamp_to_ns(body["created"])
    return TopicDescription(body["topic_id"], created_ns, body["config"], partitions)


def _topic_list(body: Any) -> TopicList:
    topics = [
        TopicEntry(
            one["name"], one["topic_id"], _timestamp_to_ns(one["created"]), one["partitions"]
        )
        for one in body["topics"]
    ]
    return TopicList(topics, body["next_page_token"])


def _delivery_status(body: Any) -> DeliveryStatus:
    return DeliveryStatus(
        body["state"],
        body["reason"],
        body["attempts"],
        body["until"] and _timestamp_to_ns(body["until"]),
        body["blocked_by"],
        body["dead_letter"],
        body["redriven"],
    )


def _group_list(body: Any) -> GroupList:
    fields = ("name", "state", "coordinator", "topics", "members_count", "lag")
    groups = [GroupEntry(*(one[name] for name in fields)) for one in body["groups"]]
    return GroupList(groups, body["next_page_token"] is not None, body["node_id"])
