"""Read consumed messages and encode them for import requests.

No Python bytecode runs per record: ``groupby``, ``map``, ``zip`` and msgspec iterate in C.
"""

from collections.abc import Iterator, Sequence
from itertools import compress, count, groupby
from operator import itemgetter
from typing import Final, NamedTuple

import msgspec
from confluent_kafka import Message

from sprawl.errors import InvalidRequest
from sprawl.limits import IMPORT_OFFSETS_MAX, MIB
from sprawl.mirror.selection import Partition

Record = tuple[int, int, bytes | None, bytes | None, list[tuple[str, bytes | None]] | None]
"""The offset, timestamp, key, value and headers."""

REQUEST_BYTES: Final = MIB
REQUEST_RECORDS_MAX: Final = 100_000
OFFSETS_STEP: Final = IMPORT_OFFSETS_MAX // 4
"""The most offsets that a chunk spans. A restore of the source can skip more than an import may."""
_POLL_RECORDS_MAX: Final = 10_000
_POLL_BYTES: Final = 2 * MIB
_ARRAY_16, _ARRAY_32 = 0xDC, 0xDD


class Chunk(NamedTuple):
    """Records as MessagePack array items, and the partition's end offset after them."""

    end_offset: int
    records_count: int = 0
    data: bytes | memoryview = b""


def split_messages(messages: list[Message]) -> Iterator[tuple[Partition, list[Message]]]:
    """Yield runs of records from one partition, in order. An error or event is a run of its own."""
    for topic, of_topic in groupby(messages, Message.topic):
        for number, of_partition in groupby(of_topic, Message.partition):
            partition, run = Partition(topic, number), list(of_partition)
            errors, start = list(map(Message.error, run)), 0
            for index in compress(count(), errors):
                if start < index:
                    yield partition, run[start:index]
                yield partition, [run[index]]
                start = index + 1
            if start < len(run):
                yield partition, run[start:]


def to_records(messages: list[Message]) -> list[Record]:
    """Extract the fields of messages. Raise InvalidRequest if one cannot be read."""
    columns = (
        map(Message.offset, messages),
        map(itemgetter(1), map(Message.timestamp, messages)),
        map(Message.key, messages),
        map(Message.value, messages),
        map(Message.headers, messages),
    )
    try:
        return list(zip(*columns, strict=True))
    except SystemError, UnicodeDecodeError:
        # confluent-kafka does not check for this decoding error, so it surfaces as SystemError.
        offsets = f"{messages[0].offset()} to {messages[-1].offset()}"
        raise InvalidRequest(f"a header name in offsets {offsets} is not UTF-8") from None


def encode_chunks(records: list[Record]) -> list[Chunk]:
    """Encode records as chunks, each of which fits a request or has only one record."""
    data = msgspec.msgpack.encode(records)
    is_narrow = records[-1][0] - records[0][0] < OFFSETS_STEP
    if (len(data) <= REQUEST_BYTES and is_narrow) or len(records) == 1:
        header_bytes = {_ARRAY_16: 3, _ARRAY_32: 5}.get(data[0], 1)
        return [Chunk(records[-1][0] + 1, len(records), memoryview(data)[header_bytes:])]
    del data
    middle = len(records) // 2
    return encode_chunks(records[:middle]) + encode_chunks(records[middle:])


def encode_request(
    expected_end: int, start_offset: int, codec: int, chunks: Sequence[Chunk]
) -> bytes:
    """Return the body of an import request."""
    records_count = sum(chunk.records_count for chunk in chunks)
    array_header = msgspec.Raw(bytes([_ARRAY_32]) + records_count.to_bytes(4))
    fields = (expected_end, start_offset, chunks[-1].end_offset, codec, array_header)
    return b"".join((msgspec.msgpack.encode(fields), *(chunk.data for chunk in chunks)))


def next_poll_size(messages: list[Message]) -> int:
    """Return how many messages to consume after these, so that large ones take little memory."""
    sample = messages[::16]
    fitting = _POLL_BYTES * len(sample) // (sum(map(len, sample)) + 1)
    return max(4, min(fitting, 4 * len(messages), _POLL_RECORDS_MAX))
