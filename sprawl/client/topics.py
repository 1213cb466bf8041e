"""Topic administration. Every request is idempotent and retried on failure."""

import builtins
from collections.abc import AsyncIterator
from functools import partial
from typing import Any, Literal

import msgspec

from sprawl.client._record import JsonRecord
from sprawl.client._values import encode_query
from sprawl.client.admin_requests import decode_result, delete_resource, list_pages, with_dry_run
from sprawl.client.caller import Caller
from sprawl.client.durations import WholeSeconds, to_whole_seconds
from sprawl.client.effects import Effect, Result
from sprawl.client.http import Request, Response
from sprawl.client.partitions import Partitions
from sprawl.client.urls import path_segment
from sprawl.client.validation import encode_json


class PartitionDetails(JsonRecord, frozen=True):
    """A partition's leader, replicas and offset range, ``[low_offset, high_offset)``.

    ``leader`` is None during an election or a leadership transfer.
    """

    partition: int
    leader: str | None
    low_offset: int
    high_offset: int
    replicas: list[str] = msgspec.field(default_factory=list)
    isr: list[str] = msgspec.field(default_factory=list)
    epoch: int = 0


class TopicDetails(Result, frozen=True):
    """A topic with its configuration and partitions.

    Attributes:
        warnings: After ``put``, how the new settings can delete unacknowledged messages.
    """

    name: str
    partitions: list[PartitionDetails]
    topic_id: str = ""
    config: dict[str, Any] = {}  # noqa: RUF012 - msgspec copies it
    created: str | None = None
    messages: int = 0
    bytes: int = 0
    warnings: list[str] = []  # noqa: RUF012 - msgspec copies it


class TopicSummary(JsonRecord, frozen=True):
    """An entry in the topic list. ``deleted`` is the deletion time of a deleted topic."""

    name: str
    partitions: int
    topic_id: str = ""
    messages: int = 0
    bytes: int = 0
    oldest: str | None = None
    newest: str | None = None
    created: str | None = None
    deleted: str | None = None


class _Page(msgspec.Struct, frozen=True):
    topics: list[TopicSummary]
    next_page_token: str | None = None


class Topics:
    """Topic administration, returned by ``Client.topics``."""

    def __init__(self, caller: Caller, partitions: Partitions | None = None) -> None:
        self._partitions = partitions or Partitions(caller)
        self._caller = caller

    async def put(
        self,
        name: str,
        *,
        partitions: int | None = None,
        replicas: int | None = None,
        retention_age_s: WholeSeconds | None = None,
        retention_bytes: int | None = None,
        retention_count: int | None = None,
        retention_acknowledged: bool | None = None,
        ttl_s: WholeSeconds | None = None,
        durability: str | None = None,
        discard: Literal["old", "new"] | None = None,
        dedup_window_s: WholeSeconds | None = None,
        max_message_bytes: int | None = None,
        cleanup_policy: Literal["delete", "compact", "compact,delete"] | None = None,
        tombstone_retention_s: WholeSeconds | None = None,
        min_compaction_lag_s: WholeSeconds | None = None,
        partitioner: Literal["xxh3", "murmur2"] | None = None,
        time_basis: Literal["append", "record"] | None = None,
        force: bool = False,
        dry_run: bool = False,
    ) -> TopicDetails:
        """Create a topic, or update the given settings of an existing one.

        Args:
            name: Topic name.
            partitions: Number of partitions. It can only increase.
            replicas: Has no effect. The size of the cluster decides.
            retention_age_s: Retention limit by age.
            retention_bytes: Retention limit by size.
            retention_count: Retention limit by message count.
            retention_acknowledged: Remove messages once all subscriptions have settled them.
            ttl_s: Default message TTL.
            durability: Default durability level.
            discard: When storage is full, remove ``old`` messages or reject ``new`` ones.
            dedup_window_s: Time for which idempotency keys are remembered.
            max_message_bytes: Largest accepted payload.
            cleanup_policy: Remove messages by the retention limits, by key compaction, or both.
            tombstone_retention_s: Time for which a tombstone outlives its key's older messages.
            min_compaction_lag_s: Minimum age at which a message is compacted.
            partitioner: Key hash. ``murmur2`` matches Kafka's Java client.
            time_basis: Whether age limits and start times use the time of the ``append``, or the
                timestamp of the ``record``.
            force: Change the partition count or the partitioner of a compacted topic that has
                messages, although older values then survive their tombstones.
            dry_run: Only return the unchanged topic with this update's ``warnings`` and ``effects``.

        Returns:
            The topic's name, configuration and partitions.

        Raises:
            Conflict: A setting cannot be changed to the given value.
        """
        retention = {
            "age_s": to_whole_seconds(retention_age_s),
            "bytes": retention_bytes,
            "count": retention_count,
            "acknowledged": retention_acknowledged,
        }
        config = {
            "partitions": partitions,
            "replicas": replicas,
            "retention": {k: v for k, v in retention.items() if v is not None} or None,
            "ttl_s": to_whole_seconds(ttl_s),
            "durability": durability,
            "discard": discard,
            "dedup_window_s": to_whole_seconds(dedup_window_s),
            "max_message_bytes": max_message_bytes,
            "cleanup_policy": cleanup_policy,
            "tombstone_retention_s": to_whole_seconds(tombstone_retention_s),
            "min_compaction_lag_s": to_whole_seconds(min_compaction_lag_s),
            "partitioner": partitioner,
            "time_basis": time_basis,
        }
        body = encode_json({k: v for k, v in config.items() if v is not None})
        headers = (("Content-Type", "application/json"),)
        path = f"{_path(name)}?force=true" if force else _path(name)
        request = Request("PUT", with_dry_run(path, dry_run), headers, body)
        call = self._call if dry_run else partial(self._call_and_invalidate_cache, name)
        return _decode_details(await call(request))

    async def get(self, name: str) -> TopicDetails:
        """Describe a topic.

        Args:
            name: Topic name.

        Returns:
            The topic's name, configuration and partitions.

        Raises:
            NotFound: The topic does not exist.
        """
        return _decode_details(await self._call(Request("GET", _path(name))))

    async def list(self, prefix: str = "", *, deleted: bool = False) -> AsyncIterator[TopicSummary]:
        """List topics, fetching pages as needed.

        Args:
            prefix: Include only names that start with this.
            deleted: List recoverable deleted topics instead of live ones.

        Yields:
            Topics in a stable order.
        """
        query = {"prefix": prefix or None, "deleted": "true" if deleted else None}
        async for page in list_pages(self._call, "/v1/topics", query, _Page, "topic"):
            for topic in page.topics:
                yield topic

    async def delete(self, name: str, *, dry_run: bool = False) -> builtins.list[Effect] | None:
        """Delete a topic. ``undelete`` can restore it for a limited time.

        Args:
            name: Topic name.
            dry_run: Change nothing, and only report the effects.

        Returns:
            The effects, or None if the first response was lost.

        Raises:
            NotFound: The topic does not exist.
        """
        call = self._call if dry_run else partial(self._call_and_invalidate_cache, name)
        return await delete_resource(call, _path(name), dry_run)

    async def purge(
        self,
        name: str,
        *,
        deleted: bool = False,
        topic_id: str | None = None,
        dry_run: bool = False,
    ) -> TopicDetails:
        """Remove all messages of a topic, keeping its settings, offsets and subscriptions.

        If the topic was deleted, this frees its space, and it can no longer be undeleted.

        Args:
            name: Topic name.
            deleted: Purge the deleted topics of this name, even if a topic has the name again.
            topic_id: Purge only the topic with this id.
            dry_run: Change nothing, and only report the effects.

        Returns:
            The topic after the purge. A large topic may take longer to become empty.

        Raises:
            NotFound: The topic does not exist.
        """
        options = {k: v for k, v in (("deleted", deleted), ("topic_id", topic_id)) if v}
        body, headers = encode_json(options), (("Content-Type", "application/json"),)
        request = Request("POST", with_dry_run(f"{_path(name)}:purge", dry_run), headers, body)
        return _decode_details(await self._call(request))

    async def undelete(
        self, name: str, *, topic_id: str | None = None, rename: bool = False
    ) -> TopicDetails:
        """Restore a deleted topic.

        Args:
            name: Topic name.
            topic_id: Selects one of several deleted topics with this name.
            rename: Restore under a new name if the original one is in use.

        Returns:
            The topic's name, configuration and partitions.

        Raises:
            NotFound: No such topic is recoverable.
            Conflict: The name is in use and ``rename`` is false.
        """
        query = {} if topic_id is None else {"topic_id": topic_id}
        if rename:
            query["rename"] = "true"
        target = f"{_path(name)}:undelete?{encode_query(query)}".removesuffix("?")
        return _decode_details(await self._call_and_invalidate_cache(name, Request("POST", target)))

    async def _call_and_invalidate_cache(self, name: str, request: Request) -> Response:
        try:
            return await self._call(request)
        finally:
            self._partitions.invalidate(name)

    async def _call(self, request: Request) -> Response:
        return await self._caller.call_alone(request)


def _path(name: str) -> str:
    return f"/v1/topics/{path_segment(name, 'topic name')}"


def _decode_details(response: Response) -> TopicDetails:
    return decode_result(response, TopicDetails, "topic")
