"""Read and write the subscriptions and assignments that classic Kafka consumers exchange.

All versions start with the same fields. Clients may use formats of their own, so input that does
not parse yields an empty result.
"""

import struct
from collections.abc import Iterable, Mapping
from typing import Final

from sprawl.limits import SUBSCRIPTION_TOPICS_MAX

CONSUMER: Final = "consumer"
"""The protocol type of ordinary consumer groups."""

_INT16: Final = struct.Struct(">H")
_INT32: Final = struct.Struct(">I")
_NULL_LENGTH: Final = 0xFFFF_FFFF
_OWNED_PARTITIONS_VERSION: Final = 1
_VERSION_MAX: Final = 3


def subscribed_topics(metadata: bytes) -> list[str]:
    """Return the topics in a member's JoinGroup metadata, up to one more than the limit."""
    reader = _Reader(metadata)
    try:
        return [reader.string() for _ in range(min(reader.number(), SUBSCRIPTION_TOPICS_MAX + 1))]
    except struct.error, ValueError:
        return []


def assigned_partitions(assignment: bytes, counts: Mapping[str, int]) -> list[tuple[str, int]]:
    """Return the existing (topic, partition) pairs in a member's SyncGroup assignment, sorted.

    ``counts`` has each topic's number of partitions. An assignment is unchecked client input, so no
    more entries are read than a valid one can have.
    """
    try:
        return _Reader(assignment).partitions(counts)
    except struct.error, ValueError:
        return []


def owned_partitions(metadata: bytes, counts: Mapping[str, int]) -> list[tuple[str, int]]:
    """Like ``assigned_partitions``, for those that a member reports in its JoinGroup metadata."""
    if _version_of(metadata) < _OWNED_PARTITIONS_VERSION:
        return []
    reader = _Reader(metadata)
    try:
        for _ in range(min(reader.number(), SUBSCRIPTION_TOPICS_MAX + 1)):
            reader.string()
        reader.skip_user_data()
        return reader.partitions(counts)
    except struct.error, ValueError:
        return []


def has_user_data(assignment: bytes) -> bool:
    """Return True if an assignment has data of its assignor, or a format of its own."""
    reader = _Reader(assignment)
    try:
        reader.partitions({})
        return reader.skip_user_data() > 0
    except struct.error, ValueError:
        return bool(assignment)


def encode_assignment(partitions: Iterable[tuple[str, int]], metadata: bytes) -> bytes:
    """Encode (topic, partition) pairs in the version of the member's JoinGroup ``metadata``."""
    by_topic: dict[bytes, list[int]] = {}
    for topic, number in sorted(partitions):
        by_topic.setdefault(topic.encode(), []).append(number)
    parts = [_INT16.pack(min(_version_of(metadata), _VERSION_MAX)), _INT32.pack(len(by_topic))]
    for name, numbers in by_topic.items():
        parts += _INT16.pack(len(name)), name, _INT32.pack(len(numbers)), *map(_INT32.pack, numbers)
    return b"".join((*parts, _INT32.pack(_NULL_LENGTH)))


def _version_of(data: bytes) -> int:
    return int.from_bytes(data[: _INT16.size])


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

    def partitions(self, counts: Mapping[str, int]) -> list[tuple[str, int]]:
        """Read an array of topics with their partitions, and return those within ``counts``."""
        unread = dict(counts)
        found: set[tuple[str, int]] = set()
        for _ in range(min(self.number(), SUBSCRIPTION_TOPICS_MAX)):
            topic = self.string()
            count = unread.pop(topic, 0)
            found.update((topic, number) for number in self.numbers(count) if number < count)
        return sorted(found)

    def skip_user_data(self) -> int:
        """Skip nullable bytes, and return their length."""
        length = self.number()
        length = 0 if length == _NULL_LENGTH else length
        self._position += length
        return length

    def string(self) -> str:
        size = self.number(_INT16)
        self._position += size
        if not size or self._position > len(self._data):
            raise ValueError("empty or truncated topic name")
        return self._data[self._position - size : self._position].decode()
