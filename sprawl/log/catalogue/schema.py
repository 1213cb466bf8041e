"""The tables of the catalogue, and the encoding of their rows. See docs/design/formats.md."""

import struct
import zlib
from functools import cached_property
from typing import Final, NamedTuple, Self

from msgspec import Struct, msgpack

from sprawl._native import SegmentManifest
from sprawl.log.catalogue.manifest_records import original_key

TOTALS_STATE: Final = b"cat:totals"
DROPPED_SLOTS_STATE: Final = b"cat:dropped"

PARTS: Final = b"cat:P"
RANGES: Final = b"cat:R"
PARTITIONS: Final = b"cat:T"
SEGMENTS: Final = b"cat:S"
PARTS_BY_SEGMENT: Final = b"cat:B"
# The rows of these tables end with a segment id.
SEGMENTS_BY_KEY: Final = b"cat:K"
SEGMENTS_BY_OLDEST: Final = b"cat:O"
SEGMENTS_BY_NEWEST: Final = b"cat:N"
SEGMENTS_BY_DUE_TIME: Final = b"cat:D"
SEGMENTS_BY_LIVE_SHARE: Final = b"cat:L"
UNREADABLE_SEGMENTS: Final = b"cat:U"

PARTITION_KEY: Final = struct.Struct(">HQH")
SEGMENT_ID_BYTES: Final = 5
SLOT_BYTES: Final = 2
SEGMENTS_PER_GROUP: Final = 16
"""``PARTS_BY_SEGMENT`` is sorted by slot within such a group, so a snapshot changes few blocks."""

DUE_NOW: Final = 1

_PART_ROW: Final = struct.Struct(f">12s{SEGMENT_ID_BYTES}sQ")
_RANGE_KEY: Final = struct.Struct(">Q12s")
# Raw deflate with small tables, which are quick to initialize.
_WINDOW_BITS: Final = -11
_MEMORY_LEVEL: Final = 3

Partition = tuple[int, int, int]
"""Slot, topic id and partition number."""


class Totals(Struct, array_like=True):
    """Statistics of the whole catalogue. Only the newest revision of a segment counts."""

    next_segment_id: int = 0
    segments_count: int = 0
    stored_bytes: int = 0
    reclaimable_bytes: int = 0
    oldest_ns: int = 0
    newest_ns: int = 0
    local_bytes: int = 0
    """The estimated size of the tables on disk."""


class Usage(Struct, array_like=True, frozen=True):
    """The removed data in a segment, according to the slots on this node."""

    reclaimable_bytes: int
    has_removed_rows: bool
    is_unreadable: bool


class Segment(Struct, array_like=True, dict=True):
    """One revision of a segment."""

    id: int
    template: bytes
    """A manifest part. It describes the object, and is the dictionary that compresses the others."""
    parts_count: int = 0
    due_ns: int = 0
    """When ``usage`` must be computed again, or 0."""
    usage: Usage | None = None
    """None while all of the segment's ranges are intact."""

    @cached_property
    def manifest(self) -> SegmentManifest:
        """The object's key, size and times."""
        return SegmentManifest(self.template)

    @property
    def reclaimable_bytes(self) -> int:
        """An estimate of the space that a rewrite would free."""
        return self.usage.reclaimable_bytes if self.usage else 0

    @property
    def key_row(self) -> bytes:
        """The segment's row in ``SEGMENTS_BY_KEY``."""
        return original_key(self.manifest.key).encode() + b"\0" + segment_id_key(self.id)

    def compress(self, part: bytes) -> bytes:
        """Return the stored form of one of the segment's manifest parts."""
        stream = zlib.compressobj(wbits=_WINDOW_BITS, memLevel=_MEMORY_LEVEL, zdict=self.template)
        return stream.compress(part) + stream.flush()

    def decompress(self, stored: bytes) -> bytes:
        """Reverse ``compress``."""
        return zlib.decompressobj(_WINDOW_BITS, self.template).decompress(stored)


class PartRow(NamedTuple):
    """A stored manifest part."""

    key: bytes
    """Its key in ``$sys.manifest``."""
    segment_id: int
    end_lsn: int
    """The end of the local window that it was built from, or 0 if that is deleted or unknown."""
    compressed: bytes

    @classmethod
    def decode(cls, slot_key: bytes, row: bytes) -> Self:
        """Parse a row of a slot's table."""
        key, segment_id, end_lsn = _PART_ROW.unpack_from(row)
        return cls(slot_key + key, int.from_bytes(segment_id), end_lsn, row[_PART_ROW.size :])

    @property
    def sequence(self) -> int:
        """The slot's last sequence in the segment."""
        return int.from_bytes(self.key[SLOT_BYTES : SLOT_BYTES + 8])


class RangeRow(NamedTuple):
    """The offsets of one partition in one manifest part."""

    last: int
    part: bytes
    """The part's key, without the slot."""
    first: int
    records: int
    log_bytes: int
    newest_ns_max: int
    """An upper bound of the append times in this range and all earlier ones."""
    has_ttl: bool
    segment_id: int
    end_lsn: int
    """An upper bound of the log positions that the records had."""

    @classmethod
    def decode(cls, row: bytes) -> Self:
        """Parse a row of a partition's table."""
        return cls(*_RANGE_KEY.unpack_from(row), *msgpack.decode(row[_RANGE_KEY.size :]))

    @property
    def sequence(self) -> int:
        """The slot's last sequence in the segment."""
        return int.from_bytes(self.part[:8])

    def encode(self) -> tuple[bytes, bytes]:
        """Return the row's key and value."""
        return _RANGE_KEY.pack(self.last, self.part), msgpack.encode(self[2:])


class PartitionSummary(Struct, array_like=True):
    """The totals of a partition's ranges that end at or after ``start_offset``."""

    start_offset: int = 0
    """Follows the log start offset with a delay."""
    records: int = 0
    log_bytes: int = 0
    ttl_ranges_count: int = 0
    has_overlap: bool = False
    """Whether two ranges have ever shared offsets, which the totals would count twice."""
    ttl_ns_min: int = 0
    """The shortest time ever from a range's first append to its first expiry, or 0 without TTLs."""

    def add(self, row: RangeRow, sign: int = 1) -> None:
        """Add a range to the totals, or subtract it if ``sign`` is -1."""
        self.records += sign * row.records
        self.log_bytes += sign * row.log_bytes
        self.ttl_ranges_count += sign * row.has_ttl


def earlier_ns(one_ns: int, other_ns: int) -> int:
    """Return the earlier of two times, where 0 means never."""
    return min(one_ns, other_ns) if one_ns and other_ns else one_ns or other_ns


def encode_part_value(segment_id: int, end_lsn: int, compressed: bytes) -> bytes:
    """Return a ``PartRow`` without its key."""
    return segment_id_key(segment_id) + end_lsn.to_bytes(8) + compressed


def ranges_table(partition: Partition) -> bytes:
    """Return the name of the table with a partition's ranges."""
    return RANGES + PARTITION_KEY.pack(*partition)


def segment_id_key(segment_id: int) -> bytes:
    """Encode a segment id so that it sorts numerically."""
    return segment_id.to_bytes(SEGMENT_ID_BYTES)


def reference_row(segment_id: int, part_key: bytes) -> bytes:
    """Return a part's row in ``PARTS_BY_SEGMENT``."""
    group, member = divmod(segment_id, SEGMENTS_PER_GROUP)
    return segment_id_key(group) + part_key + member.to_bytes(1)
