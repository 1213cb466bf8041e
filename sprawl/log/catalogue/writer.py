"""Change the catalogue's tables, and keep their indexes and totals consistent."""

from collections.abc import Iterable
from copy import copy
from typing import Final

from msgspec import msgpack

from sprawl._native import SegmentManifest
from sprawl.log.catalogue import schema
from sprawl.log.catalogue.manifest_records import SLOT_KEY, Record, original_key
from sprawl.log.catalogue.reader import CatalogueReader
from sprawl.log.catalogue.schema import (
    DUE_NOW,
    SLOT_BYTES,
    Partition,
    PartitionSummary,
    RangeRow,
    Segment,
    Totals,
    Usage,
    earlier_ns,
    encode_part_value,
    ranges_table,
    reference_row,
    segment_id_key,
)
from sprawl.log.store.state_store import StateChanges, StateView

_TEMPLATE_BYTES_MAX: Final = 400
_SHARE_SCALE: Final = 0xFFFF

_RemovedRanges = dict[Partition, list[RangeRow]]


class CatalogueWriter(CatalogueReader):
    """Buffers the changes of one transaction. ``states`` and ``deletes`` are written with them."""

    def __init__(self, view: StateView) -> None:
        super().__init__(view)
        self.states: Final[dict[bytes, bytes]] = {}
        self.deletes: Final[list[bytes]] = []
        self._totals: Final = self.totals()
        self._changed_summaries: Final[dict[Partition, PartitionSummary]] = {}
        # The changed segments as they were at the start, by id.
        self._old_segments: Final[dict[int, Segment]] = {}
        self._segments_by_object: Final[dict[tuple[str, bytes], Segment]] = {}
        # The segments of the original keys that were unknown at the start.
        self._new_revisions: Final[dict[str, list[Segment]]] = {}
        # A partition's last range, if this writer has appended it.
        self._last_ranges: Final[dict[Partition, RangeRow]] = {}

    def put_parts(self, parts: Iterable[tuple[bytes, bytes, int]]) -> None:
        """Insert or overwrite parts, each given as its key, its value and its window's end."""
        latest = {key: (part, end_lsn) for key, part, end_lsn in parts}
        self.remove_parts(latest)
        for key, (part, end_lsn) in latest.items():
            self._insert_part(key, part, end_lsn, {})

    def replace_parts(self, old_keys: Iterable[bytes], parts: list[tuple[Record, int]]) -> None:
        """Replace parts by others with the same offsets, each given with its window's end."""
        removed = self.remove_parts([*old_keys, *(key for (key, _), _ in parts)])
        for (key, part), end_lsn in parts:
            self._insert_part(key, part, end_lsn, removed)

    def remove_parts(self, keys: Iterable[bytes]) -> _RemovedRanges:
        """Remove those of the parts that exist, and return their ranges."""
        removed: _RemovedRanges = {}
        for key in keys:
            if (stored := self.part(key)) is None:
                continue
            (slot,), rest = SLOT_KEY.unpack_from(key), key[SLOT_BYTES:]
            for span in self.manifest(stored).partitions:
                partition = slot, span.topic_id, span.partition
                row = next(one for one in self.ranges(partition, span.last) if one.part == rest)
                self._tables.delete(ranges_table(partition), row.encode()[0])
                if row.last >= (summary := self._edit_summary(partition)).start_offset:
                    summary.add(row, -1)
                self._last_ranges.pop(partition, None)
                removed.setdefault(partition, []).append(row)
            self._tables.delete(schema.PARTS + key[:SLOT_BYTES], rest)
            self._tables.delete(schema.PARTS_BY_SEGMENT, reference_row(stored.segment_id, key))
            segment = self._edit_segment(stored.segment_id)
            segment.parts_count -= 1
            if segment.usage is not None:
                segment.due_ns = DUE_NOW
        return removed

    def move_start(self, partition: Partition, offset: int, ranges_max: int) -> tuple[bool, int]:
        """Follow a log start offset, past at most ``ranges_max`` ranges, and mark their segments.

        Return whether ``offset`` was reached, and the number of segments.
        """
        summary, reached = self._edit_summary(partition), offset
        for count, row in enumerate(self.ranges(partition, summary.start_offset), 1):
            if row.last >= offset or count >= ranges_max:
                reached = min(offset, row.last + 1)
                break
        passed = self.rebase(partition, summary, reached)
        for segment_id in passed:
            self._edit_segment(segment_id).due_ns = DUE_NOW
        return reached == offset, len(passed)

    def mark_due(self, partition: Partition, row: RangeRow) -> None:
        """Have the segment of a range measured again, unless the range is gone."""
        if next(self.ranges(partition, row.last), None) == row:
            self._edit_segment(row.segment_id).due_ns = DUE_NOW

    def set_usage(self, segment_id: int, usage: Usage | None, due_ns: int) -> None:
        """Store a segment's usage, and the time at which a TTL next changes it, or 0."""
        segment = self._edit_segment(segment_id)
        segment.usage, segment.due_ns = usage, due_ns

    def finish(self) -> tuple[StateChanges, Totals]:
        """Return the state records to write and to delete, and the new statistics."""
        tables, totals = self._tables, self._totals
        for partition, summary in self._changed_summaries.items():
            key = schema.PARTITION_KEY.pack(*partition)
            if next(tables.rows_before(ranges_table(partition)), None) is None:
                tables.delete(schema.PARTITIONS, key)
            else:
                tables.put(schema.PARTITIONS, key, msgpack.encode(summary))
        self._store_segments()
        totals.oldest_ns = int.from_bytes(next(tables.rows(schema.SEGMENTS_BY_OLDEST), b"")[:8])
        newest = next(tables.rows_before(schema.SEGMENTS_BY_NEWEST), b"")
        totals.newest_ns = int.from_bytes(newest[:8])
        (states, deletes), growth_bytes = tables.collect_changes()
        if states or deletes:
            totals.local_bytes += growth_bytes
            states[schema.TOTALS_STATE] = msgpack.encode(totals)
        return (states | self.states, deletes + self.deletes), totals

    def _insert_part(self, key: bytes, part: bytes, end_lsn: int, replaced: _RemovedRanges) -> None:
        manifest, (slot,), rest = SegmentManifest(part), SLOT_KEY.unpack_from(key), key[SLOT_BYTES:]
        segment, spans = self._find_or_add_segment(manifest, part, slot), manifest.partitions
        segment.parts_count += 1
        value = encode_part_value(segment.id, end_lsn, segment.compress(part))
        self._tables.put(schema.PARTS + key[:SLOT_BYTES], rest, value)
        self._tables.put(schema.PARTS_BY_SEGMENT, reference_row(segment.id, key))
        if not spans or segment.usage is not None:
            segment.due_ns = DUE_NOW
        for span in spans:
            topic_id, number, _, first, last, records, oldest_ns, newest_ns, log_bytes, _ = span
            partition, lsn, expiry_ns = (slot, topic_id, number), end_lsn, span.expiry_ns
            for run in manifest.spans(topic_id, number):
                expiry_ns = earlier_ns(expiry_ns, run.expiry_ns)
            if partition in replaced:
                # Recovery compares this position with those of crashes, so a rewrite must keep it.
                lsns = (old.end_lsn for old in replaced[partition] if old.first <= last)
                lsn = max(lsns, default=end_lsn)
            row = RangeRow(
                last, rest, first, records, log_bytes, newest_ns, bool(expiry_ns), segment.id, lsn
            )
            summary = self._edit_summary(partition)
            self._insert_range(partition, summary, row)
            if expiry_ns:
                summary.ttl_ns_min = earlier_ns(summary.ttl_ns_min, max(1, expiry_ns - oldest_ns))
            if due_ns := DUE_NOW if first < summary.start_offset else expiry_ns:
                segment.due_ns = earlier_ns(segment.due_ns, due_ns)

    def _insert_range(self, partition: Partition, summary: PartitionSummary, row: RangeRow) -> None:
        table, previous = ranges_table(partition), self._last_ranges.pop(partition, None)
        following: Iterable[RangeRow] = ()
        if previous is None or previous.last >= row.last:
            previous = next(self.ranges_before(partition, row.last), None)
            following = self.ranges(partition, row.last)
        if previous is not None:
            summary.has_overlap |= previous.last >= row.first
            if previous.newest_ns_max > row.newest_ns_max:
                row = row._replace(newest_ns_max=previous.newest_ns_max)
        later = None
        for later in following:
            summary.has_overlap |= later.first <= row.last
            if later.newest_ns_max >= row.newest_ns_max:
                break
            self._tables.put(table, *later._replace(newest_ns_max=row.newest_ns_max).encode())
        if later is None:
            self._last_ranges[partition] = row
        self._tables.put(table, *row.encode())
        if row.last >= summary.start_offset:
            summary.add(row)

    def _find_or_add_segment(self, manifest: SegmentManifest, part: bytes, slot: int) -> Segment:
        # The retry of an upload can write other contents under the same key.
        identity = manifest.key, manifest.digest
        if (segment := self._segments_by_object.get(identity)) is not None:
            return segment
        key = original_key(identity[0])
        prefix = key.encode() + b"\0"
        if not next(self._tables.rows(schema.SEGMENTS_BY_KEY, prefix), b"").startswith(prefix):
            self._new_revisions[key] = []
        new = self._new_revisions.get(key)
        for segment in self.revisions(key) if new is None else ():
            if ((known := segment.manifest).key, known.digest) == identity:
                break
        else:
            template = part if len(part) <= _TEMPLATE_BYTES_MAX else manifest.empty_part(slot)
            segment = Segment(self._totals.next_segment_id, template)
            self._totals.next_segment_id += 1
            self._segments[segment.id] = segment
            self._tables.put(schema.SEGMENTS_BY_KEY, segment.key_row)
            if new is not None:
                new.append(segment)
        self._segments_by_object[identity] = segment
        return self._edit_segment(segment.id)

    def _edit_segment(self, segment_id: int) -> Segment:
        segment = self.segment(segment_id)
        if segment_id not in self._old_segments:
            self._old_segments[segment_id] = copy(segment)
        return segment

    def _edit_summary(self, partition: Partition) -> PartitionSummary:
        if (summary := self._changed_summaries.get(partition)) is None:
            summary = self._changed_summaries[partition] = self.summary(partition)
        return summary

    def _store_segments(self) -> None:
        tables, changed_keys = self._tables, set[str]()
        for old in self._old_segments.values():
            new = self.segment(old.id)
            if new.parts_count:
                tables.put(schema.SEGMENTS, segment_id_key(new.id), msgpack.encode(new))
            else:
                tables.delete(schema.SEGMENTS, segment_id_key(new.id))
                tables.delete(schema.SEGMENTS_BY_KEY, new.key_row)
            if _indexed_fields(old) != _indexed_fields(new):
                before, after = _index_rows(old), _index_rows(new)
                for table, row in before - after:
                    tables.delete(table, row)
                for table, row in after - before:
                    tables.put(table, row)
                changed_keys.add(original_key(new.manifest.key))
        stored = CatalogueReader(self._view)
        for revisions in self._new_revisions.values():
            self._count_newest([one for one in revisions if one.parts_count], 1)
        for key in changed_keys.difference(self._new_revisions):
            self._count_newest(stored.revisions(key), -1)
            self._count_newest(self.revisions(key), 1)

    def _count_newest(self, revisions: list[Segment], sign: int) -> None:
        if revisions:
            newest = max(revisions, key=lambda one: (one.manifest.key, one.id))
            self._totals.segments_count += sign
            self._totals.stored_bytes += sign * newest.manifest.size
            self._totals.reclaimable_bytes += sign * newest.reclaimable_bytes


def _indexed_fields(segment: Segment) -> tuple[bool, int, Usage | None]:
    return segment.parts_count > 0, segment.due_ns, segment.usage


def _index_rows(segment: Segment) -> set[tuple[bytes, bytes]]:
    """Return a segment's (table, row) pairs in the indexes by time and by usage."""
    if not segment.parts_count:
        return set()
    manifest, usage = segment.manifest, segment.usage
    keys = {
        schema.SEGMENTS_BY_OLDEST: max(0, manifest.oldest_ns).to_bytes(8),
        schema.SEGMENTS_BY_NEWEST: max(0, manifest.newest_ns).to_bytes(8),
    }
    if segment.due_ns:
        keys[schema.SEGMENTS_BY_DUE_TIME] = max(0, segment.due_ns).to_bytes(8)
    if usage and usage.has_removed_rows:
        live_share = _SHARE_SCALE * (manifest.size - usage.reclaimable_bytes) // manifest.size
        keys[schema.SEGMENTS_BY_LIVE_SHARE] = live_share.to_bytes(2)
    if usage and usage.is_unreadable:
        keys[schema.UNREADABLE_SEGMENTS] = b""
    return {(table, key + segment_id_key(segment.id)) for table, key in keys.items()}
