"""A build's transaction index: which of its rows belong to which committed transaction.

It is stored in the build's topics object, and only a restore reads it. See docs/design/formats.md.
"""

import struct
import zlib
from collections.abc import Container, Iterable
from typing import Final

from msgspec import MsgspecError, Struct, msgpack

from sprawl.errors import ObjectDamaged
from sprawl.limits import KEY_BYTES_MAX
from sprawl.system.clock import SECOND_NS

INDEX_KEY_PREFIX: Final = b"transactions"
"""Starts the keys of the index's records. It is longer than a topic's key."""

INDEX_LIFETIME_NS: Final = 25 * 3600 * SECOND_NS
"""A build this much older than the transaction recovery point has only complete transactions. It is
above the highest -transactionMaxTimeout."""

_POSITION_BYTES: Final = 4
_KEY_HEADER_BYTES: Final = len(INDEX_KEY_PREFIX) + _POSITION_BYTES
_CHUNK_BYTES: Final = KEY_BYTES_MAX - _KEY_HEADER_BYTES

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


# msgspec can crash if two threads are the first to decode a struct type, so it is prepared here.
_DECODER: Final = msgpack.Decoder(BuildTransactions)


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


def encode_index(index: BuildTransactions | None) -> list[bytes]:
    """Return the keys of an index's tombstones. None stands for a window without transactions.

    The keys carry the data, because the tools of 0.3.0 parse every value as a topic record.
    """
    if index is None:
        return [INDEX_KEY_PREFIX]
    data = zlib.compress(msgpack.encode(index), level=1)
    return [
        INDEX_KEY_PREFIX + at.to_bytes(_POSITION_BYTES) + data[at : at + _CHUNK_BYTES]
        for at in range(0, len(data), _CHUNK_BYTES)
    ]


def decode_index(keys: Iterable[bytes]) -> BuildTransactions | None:
    """Return the index among a topics object's keys, or None. Raises ObjectDamaged."""
    if not (chunks := sorted(key for key in keys if key.startswith(INDEX_KEY_PREFIX))):
        return None
    if chunks == [INDEX_KEY_PREFIX]:
        return BuildTransactions()
    data = b"".join(chunk[_KEY_HEADER_BYTES:] for chunk in chunks)
    try:
        return _DECODER.decode(zlib.decompress(data))
    except (zlib.error, MsgspecError) as error:
        raise ObjectDamaged(f"corrupt transaction index: {error}") from error
