"""The rows of partly uploaded transactions, which readers skip after a restore from the bucket.

Their offsets are ``$sys.subscriptions`` records in the partition's slot, so snapshots, backups and
the metadata object include them. See docs/design/formats.md.
"""

import struct
import zlib
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate, batched, chain, pairwise
from operator import itemgetter
from typing import Final

from msgspec import msgpack
from xxhash import xxh3_64_intdigest

from sprawl._native import SegmentManifest
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.log.checkpoint.records import subscription_states
from sprawl.log.read.pages import CloudReadRequest
from sprawl.log.store.state_store import StateStore

Ranges = Sequence[tuple[int, int]]
"""Ascending and disjoint offset ranges, each with an exclusive end."""

# "/", the slot, "H", the topic id and the partition. The end of the record's last range follows.
_KEY_PREFIX: Final = struct.Struct(">cHc8xQH")
_RANGES_PER_RECORD: Final = 2048
# An entry's length, the rest of its checksum's seed, its partition, topic id, record count and base.
_ENTRY: Final = struct.Struct("<I4s12xH10xQ16xI4x8s")
# A placeholder after its checksum: the partition, flags, topic id, record count and base offset.
_PLACEHOLDER_BODY: Final = struct.Struct("<4xHH8xQ16xI4x8s")
_TRANSACTIONAL_AND_CONTROL_FLAGS: Final = 6


def hidden_states(slot: int, topic_id: int, partition: int, ranges: Ranges) -> dict[bytes, bytes]:
    """Return the state records that hide ranges of a partition."""
    prefix, states = _state_prefix(slot, topic_id, partition), {}
    for batch in batched(ranges, _RANGES_PER_RECORD, strict=False):
        bounds = [0, *chain.from_iterable(batch)]
        deltas = [later - earlier for earlier, later in pairwise(bounds)]
        states[prefix + bounds[-1].to_bytes(8)] = zlib.compress(msgpack.encode(deltas))
    return states


def load_hidden_ranges(store: StateStore, read: CloudReadRequest, end: int) -> Ranges:
    """Return the hidden ranges that a read may meet below the offset ``end``. Blocks."""
    ((slot, *_),) = SegmentManifest(read.found.manifest_part).covers
    prefix, offset = _state_prefix(slot, *read.request.partition_id), read.request.offset
    ranges: set[tuple[int, int]] = set()
    with store.view() as view:
        while offset < end and (found := view.seek_ge(prefix + (offset + 1).to_bytes(8), prefix)):
            ranges.update(batch := _decode_ranges(found[1]))
            offset = batch[-1][1]
    return sorted(one for one in ranges if one[0] < end)


def find_hidden_ranges(records: Mapping[bytes, bytes]) -> list[tuple[int, int, int, int]]:
    """Return the topic id, partition, start and end of each range in ``$sys.subscriptions``."""
    kind, found = kind_code("HIDDEN_ROWS"), set[tuple[int, int, int, int]]()
    for key, record in records.items():
        if key[:1] == b"/" and key[3:4] == kind:
            *_, topic_id, partition = _KEY_PREFIX.unpack_from(key)
            found.update((topic_id, partition, *one) for one in _decode_ranges(record))
    return sorted(found)


def contains_offset(ranges: Ranges, offset: int) -> bool:
    """Return whether one of the ranges has ``offset``."""
    after = bisect_right(ranges, offset, key=itemgetter(0))
    return after > 0 and offset < ranges[after - 1][1]


def hide_entries(page: bytes, ranges: Ranges) -> bytes:
    """Replace the decoded entries in ``ranges`` with placeholders, as for aborted records.

    An entry has consecutive rows of one producer, so it is inside one transaction or outside all.
    """
    parts, at = [], 0
    while at < len(page):
        length, header, partition, topic_id, count, base = _ENTRY.unpack_from(page, at)
        if contains_offset(ranges, int.from_bytes(base)):
            seed = _ENTRY.size.to_bytes(4, "little") + header
            flags = _TRANSACTIONAL_AND_CONTROL_FLAGS
            body = _PLACEHOLDER_BODY.pack(partition, flags, topic_id, count, base)
            checksum = xxh3_64_intdigest(body, int.from_bytes(seed, "little"))
            parts.append(seed + checksum.to_bytes(8, "little") + body)
        else:
            parts.append(page[at : at + length])
        at += length
    return b"".join(parts)


def _decode_ranges(record: bytes | memoryview) -> Ranges:
    bounds = list(accumulate(msgpack.decode(zlib.decompress(record), type=list[int])))
    return list(zip(bounds[::2], bounds[1::2], strict=True))


def _state_prefix(slot: int, topic_id: int, partition: int) -> bytes:
    (prefix,) = subscription_states(
        {_KEY_PREFIX.pack(b"/", slot, kind_code("HIDDEN_ROWS"), topic_id, partition): b""}
    )
    return prefix
