"""The HTTP requests that a mirror sends to the target cluster."""

import asyncio
import random
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from itertools import batched, groupby
from typing import Any, Final, Literal
from urllib.parse import urlencode

import msgspec

from sprawl.client.caller import Caller
from sprawl.client.credentials import resolve_credentials
from sprawl.client.http import Request
from sprawl.client.retry import Retry
from sprawl.client.topics import TopicDetails
from sprawl.client.urls import path_segment
from sprawl.errors import Expired, InvalidRequest, NotFound, Unavailable
from sprawl.limits import COLD_BODY_BYTES_MAX, TOPICS_PAGE_MAX
from sprawl.mirror.last_record import LastRecord
from sprawl.mirror.selection import Partition

Fields = dict[str, Any]

_IMPORT_HEADERS: Final = (("Content-Type", "application/vnd.sprawl.import+msgpack"),)
_JSON_HEADERS: Final = (("Content-Type", "application/json"),)
_ACLS_PATH: Final = "/v1/mirrors:acls"
# Long enough for a failover.
_RETRY: Final = Retry(tries_max=100, timeout_s=30, backoff_ms_max=1000)
# A report that arrives late would pass for a recent comparison, so a new one replaces it.
_REPORT_TIMEOUT_S: Final = 5
# The search for a partition's last record passes at most this many offsets without one.
_TRAILING_GAP_MAX: Final = 1 << 16


class Target:
    """A connection with the command's credentials. Every method raises SprawlError."""

    def __init__(self, urls: tuple[str, ...]) -> None:
        self.replicas_count = 1
        self._promoted: dict[str, set[tuple[str, str]]] = defaultdict(set)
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
        await self._load_promoted()

    async def aclose(self) -> None:
        """Close the connections."""
        await self._caller.aclose()

    async def read_date(self) -> str | None:
        """Return the ``Date`` header of a node's response."""
        return (await self._caller.call_alone(Request("GET", "/v1/whoami"))).headers.get("date")

    async def find_topic(self, name: str) -> TopicDetails | None:
        """Return a topic, or None if it does not exist."""
        try:
            topic = await self._caller.call_json("GET", _topic_path(name), None, TopicDetails)
        except NotFound:
            return None
        if is_promoted(topic):
            self._add_promoted(name, topic.config["mirror"])
        return topic

    async def list_promoted(self, cluster_id: str) -> set[tuple[str, str]]:
        """Return the name and the source's id of each topic that was promoted from a cluster.

        Deleted topics are included.
        """
        await self._load_promoted()
        return self._promoted[cluster_id]

    async def forget_promotion(self, name: str) -> bool:
        """Let a promoted and purged topic be copied again. Return False if there was none."""
        return bool((await self._call("POST", "/v1/mirrors:forget", {"topic": name}))["forgotten"])

    async def list_copied_acls(self) -> set[tuple[str, str]]:
        """Return the source's cluster id and the digest of each ACL that a copier has recorded."""
        return {(one["cluster_id"], one["digest"]) for one in await self._list(_ACLS_PATH, "acls")}

    async def update_copied_acls(
        self, cluster_id: str, change: Literal["add", "remove"], digests: Collection[str]
    ) -> None:
        """Record that a source has gained or lost ACLs."""
        ordered = sorted(digests)
        for page in batched(ordered, TOPICS_PAGE_MAX, strict=False):
            body = {"cluster_id": cluster_id, change: page}
            encoded = msgspec.json.encode(body)
            await self._caller.call(
                Request("POST", _ACLS_PATH, _JSON_HEADERS, encoded, is_idempotent=True)
            )

    async def has_mirror_of(self, cluster_id: str) -> bool:
        """Return whether a topic is still being copied from a cluster."""
        return any(one["source"]["cluster_id"] == cluster_id for one in await self.list_mirrors())

    async def find_last_record(self, partition: Partition, offsets: range) -> LastRecord | None:
        """Return a record at or near the end of ``offsets``, if there is one."""
        distance = 1
        while distance < min(2 * len(offsets), _TRAILING_GAP_MAX):
            start = max(offsets.start, offsets.stop - distance)
            query = {
                "partition": partition.number,
                "from": f"offset:{start}",
                "limit": 1,
                "wait": 0,
            }
            try:
                page = await self._call(
                    "GET", f"{_topic_path(partition.topic)}/messages?{urlencode(query)}"
                )
            except Expired:
                break
            if page["messages"] and page["messages"][0]["offset"] in offsets:
                return LastRecord.from_json(page["messages"][0])
            distance *= 2
        return None

    async def list_groups(self, topics: Collection[str]) -> set[str]:
        """Return the groups that have offsets in one of ``topics``."""
        groups = await self._list("/v1/consumer-groups", "groups")
        return {one["name"] for one in groups if any(name in topics for name in one["topics"])}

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
    ) -> dict[Partition, Fields]:
        """Store offsets with their metadata, and return each partition's result and offset."""
        path = f"/v1/consumer-groups/{path_segment(group, 'group name')}/mirror-offsets"
        items = [
            {"topic": topic, "partition": number, "offset": offset, "metadata": metadata}
            for (topic, number), (offset, metadata) in offsets.items()
        ]
        return {
            Partition(one["topic"], one["partition"]): one
            for part in _split_by_size(items)
            for one in (await self._call("PUT", path, {"offsets": part}))["offsets"]
        }

    async def report(self, partitions: list[tuple[str, Fields]]) -> set[str]:
        """Report the status of partitions, and return the topics that are no longer mirrors."""
        ignored: set[str] = set()
        for part in _split_by_size(partitions):
            try:
                ignored.update(await self._report(part))
            except InvalidRequest:
                ignored.update(await self._report([(at, _for_version_0_5(it)) for at, it in part]))
        return ignored

    async def list_mirrors(self) -> list[Fields]:
        """Return the status of every mirror topic that has not been promoted."""
        return await self._list("/v1/mirrors", "mirrors")

    async def _report(self, partitions: list[tuple[str, Fields]]) -> list[str]:
        topics = [
            {"topic": topic, "partitions": [status for _, status in items]}
            for topic, items in groupby(partitions, lambda item: item[0])
        ]
        try:
            async with asyncio.timeout(_REPORT_TIMEOUT_S):
                response = await self._call("POST", "/v1/mirrors:report", {"topics": topics})
        except TimeoutError:
            raise Unavailable(
                f"the target has not accepted a report in {_REPORT_TIMEOUT_S} s"
            ) from None
        return list(response["ignored"])

    async def _load_promoted(self) -> None:
        for one in await self._list("/v1/mirrors:promoted", "topics"):
            self._add_promoted(one["topic"], one["source"])

    def _add_promoted(self, name: str, source: Fields) -> None:
        self._promoted[source["cluster_id"]].add((name, source["topic_id"]))

    async def _list(self, path: str, field: str) -> list[Fields]:
        items, query = [], ""
        while True:
            page = await self._call("GET", path + query)
            items += page[field]
            if not (token := page["next_page_token"]):
                return items
            query = f"?{urlencode({'page_token': token})}"

    async def _call(self, method: str, path: str, body: object = None) -> Fields:
        return await self._caller.call_json(method, path, body, Fields)


def is_promoted(topic: TopicDetails) -> bool:
    """Return whether a topic was a mirror and is now writable."""
    return bool((topic.config.get("mirror") or {}).get("promoted"))


def _for_version_0_5(status: Fields) -> Fields:
    """Remove the newer fields of a report. Without the source's end, its state is ``pending``."""
    known = {name: it for name, it in status.items() if name not in {"current_for_s", "note"}}
    if not status["current_for_s"] and status["source_end_offset"] == status["end_offset"]:
        known["source_end_offset"] = None
    return known


def _topic_path(name: str) -> str:
    return f"/v1/topics/{path_segment(name, 'topic name')}"


def _split_by_size[Item](items: list[Item]) -> Iterator[list[Item]]:
    if len(items) > 1 and len(msgspec.json.encode(items)) > COLD_BODY_BYTES_MAX // 2:
        yield from _split_by_size(items[: len(items) // 2])
        yield from _split_by_size(items[len(items) // 2 :])
    elif items:
        yield items
