"""Query the catalogue's tables in one read transaction."""

from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Final

from msgspec import msgpack

from sprawl._native import SegmentManifest
from sprawl.errors import LogDamaged
from sprawl.log.catalogue import schema
from sprawl.log.catalogue.manifest_records import SLOT_KEY, WATERMARK_STATE, original_key
from sprawl.log.catalogue.schema import (
    PARTITION_KEY,
    SEGMENT_ID_BYTES,
    SLOT_BYTES,
    Partition,
    PartitionSummary,
    PartRow,
    RangeRow,
    Segment,
    Totals,
    ranges_table,
    segment_id_key,
)
from sprawl.log.store.packed_table import PackedTables
from sprawl.log.store.state_store import StateView, decode_counter

_decode_totals: Final = msgpack.Decoder(Totals).decode
_decode_segment: Final = msgpack.Decoder(Segment).decode
_decode_summary: Final = msgpack.Decoder(PartitionSummary).decode


class CatalogueReader:
    """A consistent view of the catalogue. It caches what it reads, so keep it short-lived."""

    def __init__(self, view: StateView) -> None:
        self._view: Final = view
        self._tables: Final = PackedTables(view)
        self._segments: Final[dict[int, Segment]] = {}

    def state(self, name: bytes) -> bytes | None:
        """Return a state record as it was at the start of the transaction."""
        value = self._view.get(name)
        return None if value is None else bytes(value)

    def totals(self) -> Totals:
        """Return the stored statistics."""
        value = self.state(schema.TOTALS_STATE)
        return Totals() if value is None else _decode_totals(value)

    def watermark(self, slot: int) -> int:
        """Return the sequence up to which a slot has been uploaded, or -1."""
        value = self.state(WATERMARK_STATE + SLOT_KEY.pack(slot))
        return -1 if value is None else decode_counter(WATERMARK_STATE, value)

    # --- Segments ---

    def segment(self, segment_id: int) -> Segment:
        """Return a segment that another table refers to."""
        if (segment := self._segments.get(segment_id)) is None:
            if (value := self._tables.get(schema.SEGMENTS, segment_id_key(segment_id))) is None:
                raise LogDamaged(f"segment {segment_id} is missing from the cloud catalogue")
            segment = self._segments[segment_id] = _decode_segment(value)
        return segment

    def segments(self, table: bytes, start: bytes = b"") -> Iterator[Segment]:
        """Yield the segments in the order of one of their indexes, from the key ``start`` on."""
        return map(self._segment_in_row, self._tables.rows(table, start))

    def next_segment_key(self, start: bytes) -> str | None:
        """Return the first original segment key from ``start`` on, or None."""
        row = next(self._tables.rows(schema.SEGMENTS_BY_KEY, start), None)
        return None if row is None else row.partition(b"\0")[0].decode()

    def revisions(self, key: str) -> list[Segment]:
        """Return the revisions of the segment ``key`` that some slot refers to."""
        prefix = original_key(key).encode() + b"\0"
        rows = self._tables.rows_with_prefix(schema.SEGMENTS_BY_KEY, prefix)
        return [segment for segment in map(self._segment_in_row, rows) if segment.parts_count]

    def due_segments(self, now_ns: int) -> Iterator[Segment]:
        """Yield the segments whose usage is out of date."""
        segments = self.segments(schema.SEGMENTS_BY_DUE_TIME)
        return takewhile(lambda segment: segment.due_ns <= now_ns, segments)

    def part_keys(self, segment: Segment, slot: int | None = None) -> list[bytes]:
        """Return the sorted keys of a segment's parts in one slot, or in all."""
        group, member = divmod(segment.id, schema.SEGMENTS_PER_GROUP)
        prefix = segment_id_key(group) + (b"" if slot is None else SLOT_KEY.pack(slot))
        rows = self._tables.rows_with_prefix(schema.PARTS_BY_SEGMENT, prefix)
        return [row[SEGMENT_ID_BYTES:-1] for row in rows if row[-1] == member]

    def part_keys_in_group(self, group: int) -> Iterator[tuple[int, bytes]]:
        """Yield the segment id and key of each part in a group of ``SEGMENTS_PER_GROUP`` ids."""
        first_id = group * schema.SEGMENTS_PER_GROUP
        for row in self._tables.rows_with_prefix(schema.PARTS_BY_SEGMENT, segment_id_key(group)):
            yield first_id + row[-1], row[SEGMENT_ID_BYTES:-1]

    def _segment_in_row(self, row: bytes) -> Segment:
        return self.segment(int.from_bytes(row[-SEGMENT_ID_BYTES:]))

    # --- Manifest parts ---

    def used_slots(self) -> Iterator[int]:
        """Yield the slots that have manifest parts, in ascending order."""
        slot = -1
        while name := self._view.key_ge(schema.PARTS + SLOT_KEY.pack(slot + 1), schema.PARTS):
            (slot,) = SLOT_KEY.unpack_from(name, len(schema.PARTS))
            yield slot

    def part(self, key: bytes) -> PartRow | None:
        """Return the part with a key of ``$sys.manifest``, or None."""
        slot_key, rest = key[:SLOT_BYTES], key[SLOT_BYTES:]
        value = self._tables.get(schema.PARTS + slot_key, rest)
        return None if value is None else PartRow.decode(slot_key, rest + value)

    def require_part(self, key: bytes) -> PartRow:
        """Return a part that another table refers to."""
        if (row := self.part(key)) is None:
            raise LogDamaged(f"manifest part {key.hex()} is missing from the cloud catalogue")
        return row

    def parts_from(self, start: bytes) -> Iterator[PartRow]:
        """Yield one slot's parts from ``start`` on, which is a prefix of a part key."""
        slot_key = start[:SLOT_BYTES]
        rows = self._tables.rows(schema.PARTS + slot_key, start[SLOT_BYTES:])
        return (PartRow.decode(slot_key, row) for row in rows)

    def parts_with_prefix(self, prefix: bytes) -> list[PartRow]:
        """Return the parts whose keys start with ``prefix``, which includes the slot."""
        return list(takewhile(lambda row: row.key.startswith(prefix), self.parts_from(prefix)))

    def newest_parts(self, slot: int) -> Iterator[PartRow]:
        """Yield a slot's parts in descending order."""
        slot_key = SLOT_KEY.pack(slot)
        rows = self._tables.rows_before(schema.PARTS + slot_key)
        return (PartRow.decode(slot_key, row) for row in rows)

    def encoded(self, row: PartRow) -> bytes:
        """Return a part as it appears in ``$sys.manifest``."""
        return self.segment(row.segment_id).decompress(row.compressed)

    def manifest(self, row: PartRow) -> SegmentManifest:
        """Parse a part."""
        return SegmentManifest(self.encoded(row))

    def has_left_disk(self, row: PartRow, local_lsn: int, last_deleted: int) -> bool:
        """Return whether the local log, which starts at ``local_lsn``, lacks the start of a part.

        ``last_deleted`` is the slot's last deleted sequence. A segment can span several windows.
        """
        return row.end_lsn <= local_lsn or self.manifest(row).covers[0][2] <= last_deleted

    # --- Partitions ---

    def summaries(self, slot: int | None = None) -> Iterator[tuple[Partition, PartitionSummary]]:
        """Yield the partitions that have ranges, in one slot or in all."""
        prefix = b"" if slot is None else SLOT_KEY.pack(slot)
        for row in self._tables.rows_with_prefix(schema.PARTITIONS, prefix):
            yield PARTITION_KEY.unpack_from(row), _decode_summary(row[PARTITION_KEY.size :])

    def summary(self, partition: Partition) -> PartitionSummary:
        """Return a partition's stored totals."""
        value = self._tables.get(schema.PARTITIONS, PARTITION_KEY.pack(*partition))
        return PartitionSummary() if value is None else _decode_summary(value)

    def ranges(self, partition: Partition, offset: int = 0) -> Iterator[RangeRow]:
        """Yield the ranges that end at or after ``offset``."""
        return map(RangeRow.decode, self._tables.rows(ranges_table(partition), offset.to_bytes(8)))

    def ranges_before(self, partition: Partition, offset: int = 2**64 - 1) -> Iterator[RangeRow]:
        """Yield the ranges that end below ``offset``, in descending order."""
        rows = self._tables.rows_before(ranges_table(partition), offset.to_bytes(8))
        return map(RangeRow.decode, rows)

    def part_of(self, partition: Partition, row: RangeRow) -> PartRow:
        """Return the part that describes a range."""
        return self.require_part(SLOT_KEY.pack(partition[0]) + row.part)

    def bisect(self, partition: Partition, matches: Callable[[RangeRow], bool]) -> int:
        """Return the offset from which ranges match. All ranges after a matching one must match."""
        low = probe = 0
        high = next((row.last + 1 for row in self.ranges_before(partition)), 0)
        while low < high:
            row = next(self.ranges(partition, probe))
            if matches(row):
                high = probe
            else:
                low = row.last + 1
            probe = (low + high) // 2
        return low

    def rebase(self, partition: Partition, summary: PartitionSummary, offset: int) -> set[int]:
        """Move the start of ``summary`` to ``offset``. Return the ids of the segments passed."""
        low, high = sorted((summary.start_offset, offset))
        passed = set()
        for row in self.ranges(partition, low) if low < high else ():
            if row.first < high:
                passed.add(row.segment_id)
            elif not summary.has_overlap:
                break
            if row.last < high:
                summary.add(row, -1 if offset == high else 1)
        summary.start_offset = offset
        return passed
