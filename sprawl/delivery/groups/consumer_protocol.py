"""Read the subscriptions and assignments that Kafka consumers exchange through their coordinator.

All versions start with the same fields. Clients may use formats of their own, so input that does
not parse yields an empty result.
"""

import struct
from collections.abc import Mapping
from typing import Final

from sprawl.limits import SUBSCRIPTION_TOPICS_MAX

CONSUMER: Final = "consumer"
"""The protocol type of ordinary consumer groups."""

_INT16: Final = struct.Struct(">H")
_INT32: Final = struct.Struct(">I")


def subscribed_topics(metadata: bytes) -> list[str]:
    """Return the topics in a member's JoinGroup metadata, up to one more than the limit."""
    reader = _Reader(metadata)
    try:
        return [reader.string() for _ in range(min(reader.number(), SUBSCRIPTION_TOPICS_MAX + 1))]
    except (struct.error, ValueError):
        return []


def assigned_partitions(assignment: bytes, counts: Mapping[str, int]) -> list[tuple[str, int]]:
    """Return the existing (topic, partition) pairs in a member's SyncGroup assignment, sorted.

    ``counts`` has each topic's number of partitions. An assignment is unchecked client input, so no
    more entries are read than a valid one can have.
    """
    reader, unread = _Reader(assignment), dict(counts)
    found: set[tuple[str, int]] = set()
    try:
        for _ in range(min(reader.number(), SUBSCRIPTION_TOPICS_MAX)):
            topic = reader.string()
            count = unread.pop(topic, 0)
            found.update((topic, number) for number in reader.numbers(count) if number < count)
    except (struct.error, ValueError):
        return []
    return sorted(found)


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        # Skip the version.
        self._position = _INT16.size

    def number(self, layout: struct.Struct = _INT32) -> int:
        value: int = layout.unpack_from(self._data, self._position)[0]
        self._position += layout.size
        return value

    def numbers(self, count_max: int) -> tuple[int, ...]:
        """Return the first ``count_max`` items of an array, and skip the rest."""
        count = self.number()
        start, self._position = self._position, self._position + count * _INT32.size
        return struct.unpack_from(f">{min(count, count_max)}I", self._data, start)

    def string(self) -> str:
        size = self.number(_INT16)
        self._position += size
        if not size or self._position > len(self._data):
            raise ValueError("empty or truncated topic name")
        return self._data[self._position - size : self._position].decode()
