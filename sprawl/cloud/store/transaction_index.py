"""A build's transaction index: which of its rows belong to which committed transaction.

It is stored in the build's topics object, and only a restore reads it. See docs/design/formats.md.
"""

import struct
import zlib
from collections.abc import Container, Mapping
from typing import Final

from msgspec import MsgspecError, Struct, msgpack

from sprawl.errors import ObjectDamaged
from sprawl.limits import TOPIC_STATE_BYTES_MAX

INDEX_KEY_PREFIX: Final = b"transactions"
"""Starts the keys of the index's records. It is longer than a topic's key."""

ENTRY: Final = struct.Struct("<QQqq8xI4xhHHBx")
"""An entry of a window index's section 8: topic id, base offset, producer id, append time, record
count, producer epoch, partition, slot and kind."""

BATCH_KIND: Final = 0
_COMMIT_KIND: Final = 2


class PartitionCommit(Struct, array_like=True, gc=False):
    """The offset ranges of a committed transaction in one partition and build."""

    topic_id: int
    partition: int
    slot: int
    producer_id: int
    producer_epoch: int
    started_ns: int
    """The first batch's append time, or 0 if the producer's epoch identifies the transaction."""
    marker_ns: int
    ranges: list[tuple[int, int]]


class BuildTransactions(Struct, array_like=True):
    """The transaction index of a build."""

    commits: list[PartitionCommit] = []


def find_commits(entries: bytes, slots: Container[int]) -> list[PartitionCommit]:
    """Group the batches of ``slots`` by their commit markers. ``entries`` are in log order."""
    ongoing: dict[tuple[int, int, int], PartitionCommit] = {}
    commits = []
    for entry in ENTRY.iter_unpack(entries):
        topic_id, base, producer_id, append_ns, count, epoch, partition, slot, kind = entry
        key = topic_id, partition, producer_id
        if kind == BATCH_KIND:
            new = PartitionCommit(topic_id, partition, slot, producer_id, epoch, append_ns, 0, [])
            ranges = ongoing.setdefault(key, new).ranges
            start = ranges.pop()[0] if ranges and ranges[-1][1] == base else base
            ranges.append((start, base + count))
        elif (ended := ongoing.pop(key, None)) and kind == _COMMIT_KIND and slot in slots:
            ended.marker_ns = append_ns
            if epoch > ended.producer_epoch:
                ended.started_ns = 0
            commits.append(ended)
    return commits


def encode_index(index: BuildTransactions | None) -> list[tuple[bytes, bytes | None]]:
    """Return the records of an index. None stands for a window without transactions."""
    if index is None:
        return [(INDEX_KEY_PREFIX, None)]
    data = zlib.compress(msgpack.encode(index), level=1)
    return [
        (INDEX_KEY_PREFIX + at.to_bytes(4), data[at : at + TOPIC_STATE_BYTES_MAX])
        for at in range(0, len(data), TOPIC_STATE_BYTES_MAX)
    ]


def decode_index(records: Mapping[bytes, bytes | None]) -> BuildTransactions | None:
    """Return the index in a topics object, or None if it has none. Raises ObjectDamaged."""
    if not (keys := sorted(key for key in records if key.startswith(INDEX_KEY_PREFIX))):
        return None
    if not (data := b"".join(records[key] or b"" for key in keys)):
        return BuildTransactions()
    try:
        return msgpack.decode(zlib.decompress(data), type=BuildTransactions)
    except (zlib.error, MsgspecError) as error:
        raise ObjectDamaged(f"corrupt transaction index: {error}") from error
