"""Find the last messages of a topic or pattern, for ``sprawlctl sub --last``.

Reads only go forwards, and subtracting from the end offset is not enough: compaction, expiry,
transactions and restores leave offsets without a message. Each partition is therefore searched
backwards in growing ranges, and a range with too many messages is bisected. The search keeps only
positions, and the selected messages are then read again in batches of limited size.
"""

import asyncio
import heapq
import re
from collections.abc import Callable, Iterator
from contextlib import aclosing
from itertools import islice
from typing import Final, NamedTuple

from sprawl.client import Client, Message
from sprawl.client.gap import places_of
from sprawl.errors import Expired, LogDamaged, NotFound

_CONCURRENT_READS_MAX: Final = 8
_RANGE_GROWTH_FACTOR: Final = 8
# A range is bisected if it has this many more messages than the search needs.
_SURPLUS_MESSAGES_MAX: Final = 100
# Concurrent searches together look for at most this many messages.
_SEARCH_POSITIONS_MAX: Final = 1_000_000
_BATCH_BYTES_MAX: Final = 32 * 1024 * 1024
# The approximate memory of a message or a header, excluding its contents.
_OBJECT_OVERHEAD_BYTES: Final = 256


class Position(NamedTuple):
    """The location and size of a message. The field order is the merge order."""

    timestamp_ms: int
    offset: int
    topic: str
    partition: int
    size_bytes: int


async def find_last(
    client: Client, topic: str, end_cursor: str, count: int, key: bytes | None
) -> tuple[list[Position], list[str]]:
    """Locate the last ``count`` messages before a cursor, and list partitions with lost offsets.

    The messages are in offset order within a partition, and partitions are merged by timestamp.
    """
    ends = places_of(end_cursor)
    names = await _topic_names(client, topic, {topic_id for topic_id, _ in ends})
    remaining = iter(ends.items())
    newest_first: list[Position] = []
    with_gaps: list[str] = []

    async def search_partitions() -> None:
        for (topic_id, partition), end in remaining:
            search = _PartitionSearch(client, names[topic_id], partition, key)
            found = await search.find_last(end, count)
            merged = heapq.merge(newest_first, reversed(found), reverse=True)
            newest_first[:] = list(islice(merged, count))
            if search.gap_end > (found[0].offset if len(found) == count else 0):
                with_gaps.append(f"{names[topic_id]}/{partition}")

    async with asyncio.TaskGroup() as group:
        for _ in range(min(_CONCURRENT_READS_MAX, max(1, _SEARCH_POSITIONS_MAX // count))):
            group.create_task(search_partitions())
    return newest_first[::-1], sorted(with_gaps)


def split_batches(positions: list[Position]) -> Iterator[list[Position]]:
    """Split positions into consecutive batches whose messages fit the memory limit."""
    batch: list[Position] = []
    size_bytes = 0
    for position in positions:
        if batch and size_bytes + position.size_bytes > _BATCH_BYTES_MAX:
            yield batch
            batch, size_bytes = [], 0
        batch.append(position)
        size_bytes += position.size_bytes
    if batch:
        yield batch


async def read_batch(client: Client, batch: list[Position], key: bytes | None) -> list[Message]:
    """Return the messages of a batch in order, except those removed since the search."""
    by_partition: dict[tuple[str, int], list[int]] = {}
    for position in batch:
        by_partition.setdefault((position.topic, position.partition), []).append(position.offset)
    remaining = iter(by_partition.items())
    messages: dict[Position, Message] = {}

    async def read_partitions() -> None:
        for (topic, partition), offsets in remaining:
            search = _PartitionSearch(client, topic, partition, key)
            found = await search.read(
                offsets[0], offsets[-1] + 1, len(offsets), lambda one: one, with_times=True
            )
            messages.update((_position_of(one), one) for one in found)

    async with asyncio.TaskGroup() as group:
        for _ in range(_CONCURRENT_READS_MAX):
            group.create_task(read_partitions())
    return [messages[position] for position in batch if position in messages]


def _position_of(message: Message) -> Position:
    size = _OBJECT_OVERHEAD_BYTES + len(message.data) + len(message.key or b"")
    for name, value in message.raw_headers:
        size += _OBJECT_OVERHEAD_BYTES + len(name) + len(value)
    return Position(message.timestamp_ms, message.offset, message.topic, message.partition, size)


async def _topic_names(client: Client, topic: str, topic_ids: set[str]) -> dict[str, str]:
    prefix = re.split(r"[*>]", topic)[0]
    if prefix == topic:
        return dict.fromkeys(topic_ids, topic)
    names = {one.topic_id: one.name async for one in client.topics().list(prefix)}
    if not topic_ids <= names.keys():
        raise NotFound(
            f"a topic that matches {topic} was deleted or cannot be listed; retry, or name one topic",
            code="topic_not_found",
        )
    return names


class _PartitionSearch:
    def __init__(self, client: Client, topic: str, partition: int, key: bytes | None) -> None:
        self._client = client
        self._topic = topic
        self._partition = partition
        self._key = key
        # Raised when a read is rejected as expired.
        self._log_start = 0
        # The offset after the newest range of lost offsets that a read has crossed.
        self.gap_end = 0

    async def find_last(self, end: int, count: int) -> list[Position]:
        """Locate up to ``count`` messages that directly precede the offset ``end``."""
        found: list[Position] = []
        length = count
        while len(found) < count and end > self._log_start:
            start = max(end - length, self._log_start)
            found = await self._find_in_range(start, end, count - len(found)) + found
            end, length = start, length * _RANGE_GROWTH_FACTOR
        return found

    async def _find_in_range(self, start: int, end: int, count: int) -> list[Position]:
        if count == 0:
            return []
        limit = count + _SURPLUS_MESSAGES_MAX
        found = await self.read(start, end, limit, _position_of)
        if len(found) == limit:
            del found[:-count]
            start = found[-1].offset + 1
            middle = (start + end) // 2
            upper = await self._find_in_range(middle, end, count)
            found += await self._find_in_range(start, middle, count - len(upper)) + upper
        return found[-count:]

    async def read[T](
        self,
        start: int,
        end: int,
        limit: int,
        convert: Callable[[Message], T],
        *,
        with_times: bool = False,
    ) -> list[T]:
        """Convert and return the first ``limit`` messages of the offsets ``[start, end)``."""
        found: list[T] = []
        while start < end and len(found) < limit:
            reader = self._client.read(
                self._topic,
                from_=f"offset:{start}",
                partition=self._partition,
                follow=False,
                limit=min(limit - len(found), end - start),
                key=self._key,
            )
            if with_times:
                reader.include_times()
            try:
                async with aclosing(reader):
                    async for message in reader:
                        if message.offset >= end:
                            break
                        found.append(convert(message))
                break
            except (Expired, LogDamaged) as error:
                resume = max(places_of(str(error.members.get("cursor", ""))).values(), default=0)
                if resume <= start:
                    raise
                start = resume
                if isinstance(error, Expired):
                    self._log_start = start
                else:
                    self.gap_end = max(self.gap_end, start)
        return found
