"""Call the HTTP API from inside a node, to reach topics and subscriptions on any leader."""

import asyncio
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

import msgspec
import orjson

from sprawl._native import cursor_decode, decode_batches, topic_id_text
from sprawl.broker.publish_remote import request_leader
from sprawl.client.http import Connection, Request, Response
from sprawl.client.message import Message
from sprawl.client.problem import error_of
from sprawl.errors import Expired, Unavailable

_JSON: Final = (("Content-Type", "application/json"),)
_BATCHES: Final = (("Accept", "application/x-sprawl-batch"),)
_PAGE_MESSAGES: Final = 256


class PartitionOffsets(msgspec.Struct, frozen=True):
    """A partition's offsets, ``[low_offset, high_offset)``. ``oldest`` is None if it is empty."""

    partition: int
    leader: str | None
    low_offset: int
    high_offset: int
    oldest: str | None
    replicas: tuple[str, ...] = ()


class TopicOffsets(msgspec.Struct, frozen=True):
    """A topic's id and the offsets of its partitions."""

    topic_id: str
    partitions: list[PartitionOffsets]


class PartitionPage(NamedTuple):
    """Consecutive messages of a partition, and the offset at which to continue."""

    topic_id: str
    messages: list[Message]
    next_offset: int


class ClusterApi:
    """Sends requests over loopback connections. Error responses are raised as SprawlError."""

    def __init__(self, connect: Callable[[], Connection]) -> None:
        """``connect`` opens a loopback connection with the rights of the node or of a client."""
        self._connect: Final = connect

    async def get(self, path: str, query: dict[str, str | int] | None = None) -> Any:
        """Send a GET request and return its JSON response."""
        target = f"{path}?{urlencode(query)}" if query else path
        return orjson.loads((await self._send(Request("GET", target))).body)

    async def post(self, path: str, body: object) -> None:
        """Send a POST request with a JSON body."""
        await self._send(Request("POST", path, _JSON, orjson.dumps(body)))

    async def put(self, target: str, body: object) -> Any:
        """Send a PUT request with a JSON body and return its JSON response."""
        return orjson.loads(
            (await self._send(Request("PUT", target, _JSON, orjson.dumps(body)))).body
        )

    async def delete(self, path: str) -> None:
        """Send a DELETE request."""
        await self._send(Request("DELETE", path))

    async def offsets(self, topic: str) -> TopicOffsets:
        """Ask each partition's leader for its offsets, because other replicas may lag."""
        first = await self._offsets_at(topic, 0)
        by_leader = {first.partitions[0].leader: first}
        others = {it.leader: it.partition for it in first.partitions if it.leader not in by_leader}
        found = await asyncio.gather(*(self._offsets_at(topic, at) for at in others.values()))
        by_leader.update(zip(others, found, strict=True))
        if any(_layout(other) != _layout(first) for other in by_leader.values()):
            detail = f"topic {topic} or its leaders are changing; retry the request"
            raise Unavailable(detail, retry_after_s=1)
        partitions = [by_leader[one.leader].partitions[one.partition] for one in first.partitions]
        return TopicOffsets(first.topic_id, partitions)

    async def read(self, topic: str, partition: int, offset: int) -> PartitionPage:
        """Read one page from ``offset``. If that offset was removed, return an empty page."""
        query = f"partition={partition}&from=offset:{offset}&limit={_PAGE_MESSAGES}"
        request = Request("GET", f"/v1/topics/{topic}/messages?{query}", _BATCHES)
        nulls: dict[int, tuple[int, ...]] = {}
        try:
            response = await self._send(request)
            cursor = response.headers["sprawl-cursor"]
            records = decode_batches(response.body, nulls)
        except Expired as error:
            cursor, records = str(error.members["cursor"]), []
        number, _, _, next_offset = cursor_decode(cursor)[0]
        topic_id = topic_id_text(number)
        messages = [
            Message(
                topic,
                topic_id,
                partition,
                at,
                ms,
                key,
                value or b"",
                headers,
                ttl,
                None,
                kind,
                value is None,
                nulls.get(at, ()),
            )
            for at, ms, key, value, headers, ttl, _, kind in records
            if offset <= at < next_offset
        ]
        return PartitionPage(topic_id, messages, next_offset)

    async def _offsets_at(self, topic: str, partition: int) -> TopicOffsets:
        found = await self.get(f"/v1/topics/{topic}", {"leader_of": partition})
        return msgspec.convert(found, TopicOffsets)

    async def _send(self, request: Request) -> Response:
        response = await request_leader(self._connect(), request, "a slot leader")
        if response.status >= HTTPStatus.BAD_REQUEST:
            raise error_of(response)
        return response


def _layout(topic: TopicOffsets) -> tuple[str, list[str | None]]:
    return topic.topic_id, [one.leader for one in topic.partitions]
