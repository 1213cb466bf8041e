"""Read the subscriptions and assignments that Kafka consumers exchange through their coordinator.

All versions start with the same fields. Clients may use formats of their own, so input that does
not parse yields an empty result.
"""

import struct
from typing import Final

CONSUMER: Final = "consumer"
"""The protocol type of ordinary consumer groups."""

_INT16: Final = struct.Struct(">H")
_INT32: Final = struct.Struct(">I")


def subscribed_topics(metadata: bytes) -> list[str]:
    """Return the topics in a member's JoinGroup metadata."""
    reader = _Reader(metadata)
    try:
        return [reader.string() for _ in range(reader.number())]
    except (struct.error, ValueError):
        return []


def assigned_partitions(assignment: bytes) -> list[tuple[str, int]]:
    """Return the (topic, partition) pairs in a member's SyncGroup assignment."""
    reader = _Reader(assignment)
    found: list[tuple[str, int]] = []
    try:
        for _ in range(reader.number()):
            topic = reader.string()
            found += ((topic, reader.number()) for _ in range(reader.number()))
    except (struct.error, ValueError):
        return []
    return found


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        # Skip the version.
        self._position = _INT16.size

    def number(self, layout: struct.Struct = _INT32) -> int:
        value: int = layout.unpack_from(self._data, self._position)[0]
        self._position += layout.size
        return value

    def string(self) -> str:
        size = self.number(_INT16)
        self._position += size
        if not size or self._position > len(self._data):
            raise ValueError("empty or truncated topic name")
        return self._data[self._position - size : self._position].decode()
