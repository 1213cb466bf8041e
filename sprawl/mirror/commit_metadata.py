"""Recover the metadata of a committed offset.

confluent-kafka reads it as a C string although librdkafka does not terminate it, so unrelated heap
bytes can follow. Only metadata whose format defines its length is therefore safe to copy. That of
Kafka Streams does: it is Base64 of a version, the stream time and an optional map.
"""

import base64
import re
from typing import Final

from confluent_kafka import TopicPartition

# Version 1 or 2, and a timestamp whose first byte is 0, or 0xff for "unknown".
_STREAMS_METADATA: Final = re.compile(rb"A(?:QA|gA|f/|v/)[A-Za-z0-9+/]{9,}")
_HEADER_BYTES: Final = 9


def read_metadata(committed: TopicPartition) -> str | None:
    """Return the exact metadata, or None if its end is unknown."""
    try:
        return trim_metadata((committed.metadata or "").encode())
    except UnicodeDecodeError as error:
        return trim_metadata(error.object)


def trim_metadata(raw: bytes) -> str | None:
    """Remove the bytes after Kafka Streams' metadata. Return None for any other format."""
    if not (match := _STREAMS_METADATA.match(raw)):
        return None if raw else ""
    text = match[0]
    data = base64.b64decode((text[:-1] if len(text) % 4 == 1 else text) + b"==")
    return base64.b64encode(data[: _HEADER_BYTES + _map_bytes(data[_HEADER_BYTES:])]).decode()


def _map_bytes(data: bytes) -> int:
    """Return the size of a count and its entries, each a sized key and 8 bytes, or 0 if absent."""
    count, size = int.from_bytes(data[:4]), 4
    for _ in range(count):
        size += 4 + int.from_bytes(data[size : size + 4]) + 8
        if size > len(data):
            return 0
    return size if count else 0
