"""The HTTP requests that a mirror sends to the target cluster."""

import random
from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

import msgspec

from sprawl.client.caller import Caller
from sprawl.client.credentials import resolve_credentials
from sprawl.client.http import Request
from sprawl.client.retry import Retry
from sprawl.client.topics import TopicDetails
from sprawl.client.urls import path_segment
from sprawl.errors import NotFound
from sprawl.limits import COLD_BODY_BYTES_MAX
from sprawl.mirror.selection import Partition

Fields = dict[str, Any]
_Item = TypeVar("_Item")

_IMPORT_HEADERS: Final = (("Content-Type", "application/vnd.sprawl.import+msgpack"),)
# Long enough for a failover.
_RETRY: Final = Retry(tries_max=100, timeout_s=30, backoff_ms_max=1000)


class Target:
    """A connection with the command's credentials. Every method raises SprawlError."""

    def __init__(self, urls: tuple[str, ...]) -> None:
        self.replicas_count = 1
        self._caller = Caller(
            urls,
            credentials=resolve_credentials(),
            retry=Retry(),
            answer_timeout_s=_RETRY.timeout_s,
            rng=random.SystemRandom(),
        )

    async def connect(self) -> None:
        """Check the address and the credentials, with few retries."""
        members = (await self._call("GET", "/v1/cluster"))["members"]
        self.replicas_count = min(3, len(members))
        self._caller.retry = _RETRY

    async def aclose(self) -> None:
        """Close the connections."""
        await self._caller.aclose()

    async def read_date(self) -> str | None:
        """Return the ``Date`` header of a node's response."""
        return (await self._caller.call_alone(Request("GET", "/v1/whoami"))).headers.get("date")

    async def find_topic(self, name: str) -> TopicDetails | None:
        """Return a topic, or None if it does not exist."""
        try:
            return await self._caller.call_json("GET", _topic_path(name), None, TopicDetails)
        except NotFound:
            return None

    async def put_topic(self, name: str, settings: Fields) -> TopicDetails:
        """Create or update a topic."""
        return await self._caller.call_json("PUT", _topic_path(name), settings, TopicDetails)

    async def promote(self, name: str) -> TopicDetails:
        """Make a mirror topic writable."""
        path = f"{_topic_path(name)}:promote"
        return await self._caller.call_json("POST", path, None, TopicDetails)

    async def import_records(self, partition: Partition, body: bytes) -> None:
        """Send an import request, to the partition's leader if that is known."""
        path = f"{_topic_path(partition.topic)}/messages?partition={partition.number}"
        request = Request("POST", path, _IMPORT_HEADERS, body, is_idempotent=True)
        await self._caller.call(request, to=self._caller.pool_for(*partition))

    async def put_group_offsets(
        self, group: str, offsets: Mapping[Partition, tuple[int, str]]
    ) -> dict[Partition, str]:
        """Store offsets with their metadata, and return the result for each partition."""
        path = f"/v1/consumer-groups/{path_segment(group, 'group name')}/mirror-offsets"
        items = [
            {"topic": topic, "partition": number, "offset": offset, "metadata": metadata}
            for (topic, number), (offset, metadata) in offsets.items()
        ]
        return {
            Partition(one["topic"], one["partition"]): one["result"]
            for part in _split_by_size(items)
            for one in (await self._call("PUT", path, {"offsets": part}))["offsets"]
        }

    async def report(self, partitions: list[tuple[str, Fields]]) -> set[str]:
        """Report the status of partitions, and return the topics that are no longer mirrors."""
        ignored: set[str] = set()
        for part in _split_by_size(partitions):
            topics = [
                {"topic": topic, "partitions": [status for _, status in items]}
                for topic, items in groupby(part, lambda item: item[0])
            ]
            response = await self._call("POST", "/v1/mirrors:report", {"topics": topics})
            ignored.update(response["ignored"])
        return ignored

    async def list_mirrors(self) -> list[Fields]:
        """Return the status of every mirror topic that has not been promoted."""
        mirrors, token = [], ""
        while True:
            page = await self._call("GET", f"/v1/mirrors?{urlencode({'page_token': token})}")
            mirrors += page["mirrors"]
            if not (token := page["next_page_token"]):
                return mirrors

    async def _call(self, method: str, path: str, body: object = None) -> Fields:
        return await self._caller.call_json(method, path, body, Fields)


def is_promoted(topic: TopicDetails) -> bool:
    """Return whether a topic was a mirror and is now writable."""
    return bool((topic.config.get("mirror") or {}).get("promoted"))


def _topic_path(name: str) -> str:
    return f"/v1/topics/{path_segment(name, 'topic name')}"


def _split_by_size(items: list[_Item]) -> Iterator[list[_Item]]:
    if len(items) > 1 and len(msgspec.json.encode(items)) > COLD_BODY_BYTES_MAX // 2:
        yield from _split_by_size(items[: len(items) // 2])
        yield from _split_by_size(items[len(items) // 2 :])
    elif items:
        yield items
