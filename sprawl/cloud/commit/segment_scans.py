"""Read what a leader reports about the segments of its slots. These functions block.

A scan takes slots in ascending order and may stop early, to bound its duration and the response.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.slot_requests import DescribeParts, SlotParts, SlotReport
from sprawl.log.catalogue.manifest_records import (
    MANIFEST_PART_KEY,
    SLOT_KEY,
    original_key,
    segment_prefix,
)
from sprawl.log.catalogue.schema import SEGMENTS_PER_GROUP
from sprawl.log.catalogue.segments import Catalogue

_PAGE_PARTS: Final = 20_000
_PAGE_SEGMENTS: Final = 50_000


def slot_of_part(key: bytes) -> int:
    """Return the slot in the key of a manifest part."""
    return int.from_bytes(key[: SLOT_KEY.size])


def scan_parts(
    catalogue: Catalogue, slots: Sequence[int], segment_keys: Iterable[str] | None
) -> tuple[list[int], dict[bytes, SegmentManifest]]:
    """Return the slots that were scanned, and their parts of the given segments, or of all."""
    keys_by_slot: dict[int, list[bytes]] = {}
    for segment_key in sorted(set(map(original_key, segment_keys or ()))):
        with catalogue.reading() as reader:
            for segment in reader.revisions(segment_key):
                for key in reader.part_keys(segment):
                    keys_by_slot.setdefault(slot_of_part(key), []).append(key)
    whole_slots = set(catalogue.used_slots() if segment_keys is None else ())
    scanned: list[int] = []
    parts: dict[bytes, SegmentManifest] = {}
    for slot in slots:
        scanned.append(slot)
        if slot in whole_slots:
            parts.update(catalogue.manifest_parts(slot))
        elif slot in keys_by_slot:
            parts |= catalogue.stored_manifests(sorted(keys_by_slot[slot]))
        if len(parts) >= _PAGE_PARTS:
            break
    return scanned, parts


def list_segments(
    catalogue: Catalogue, slots: list[int], prefix: str, *, with_sizes: bool
) -> SlotReport:
    """Report the segments of ``slots`` whose keys start with ``prefix``."""
    wanted, used = set(slots), set(catalogue.used_slots())
    if (
        not prefix
        and not with_sizes
        and (used - wanted or catalogue.segments_count > _PAGE_SEGMENTS)
    ):
        return _list_by_slot(catalogue, slots, used)
    manifests = {one.id: one.manifest for one in catalogue.segments(prefix)}
    if used <= wanted and not with_sizes:
        return SlotReport(slots, segments=[one.key for one in manifests.values()])
    report = SlotReport(slots)
    for segment_id, keys in _part_keys_by_segment(catalogue, manifests, wanted):
        manifest = manifests[segment_id]
        report.segments.append(manifest.key)
        if with_sizes:
            count = sum(len(one.partitions) for one in catalogue.stored_manifests(keys).values())
            report.sizes[manifest.key] = manifest.size, count, manifest.oldest_ns
    report.segments.sort()
    return report


def _part_keys_by_segment(
    catalogue: Catalogue, ids: Collection[int], slots: set[int]
) -> Iterator[tuple[int, list[bytes]]]:
    """Yield those of the segments ``ids`` that have parts in ``slots``, with the parts' keys."""
    for group in sorted({one // SEGMENTS_PER_GROUP for one in ids}):
        keys: dict[int, list[bytes]] = {}
        with catalogue.reading() as reader:
            for segment_id, key in reader.part_keys_in_group(group):
                if segment_id in ids and slot_of_part(key) in slots:
                    keys.setdefault(segment_id, []).append(key)
        yield from keys.items()


def _list_by_slot(catalogue: Catalogue, slots: list[int], used: set[int]) -> SlotReport:
    scanned, keys = [], dict[int, str]()
    for slot in slots:
        scanned.append(slot)
        if slot in used:
            with catalogue.reading() as reader:
                for row in reader.parts_from(SLOT_KEY.pack(slot)):
                    if row.segment_id not in keys:
                        keys[row.segment_id] = reader.segment(row.segment_id).manifest.key
        if len(keys) >= _PAGE_SEGMENTS:
            break
    return SlotReport(scanned, segments=sorted(keys.values()))


def list_sequences(
    catalogue: Catalogue, slots: list[int], ranges: Mapping[int, tuple[int, int]]
) -> SlotReport:
    """Report the segments whose last sequence in a slot is in that slot's inclusive range."""
    report, ids = SlotReport(slots), set[int]()
    with catalogue.reading() as reader:
        for slot in ranges.keys() & slots:
            (first, last), sequences = ranges[slot], set[int]()
            for row in reader.parts_from(MANIFEST_PART_KEY.pack(slot, first, 0, 0)):
                if row.sequence > last:
                    break
                sequences.add(row.sequence)
                ids.add(row.segment_id)
            report.sequences[slot] = sorted(sequences)
        report.segments = sorted(reader.segment(one).manifest.key for one in ids)
    return report


def describe_parts(catalogue: Catalogue, slots: list[int], request: DescribeParts) -> SlotReport:
    """Summarize each slot's parts of the requested segments. Slots without any are omitted."""
    scanned, manifests = scan_parts(catalogue, slots, request.keys)
    report = SlotReport(scanned)
    for key in sorted(manifests):
        manifest = manifests[key]
        ((slot, epoch, _, sequence),) = manifest.covers
        first, last = request.ranges.get(slot, (0, -1))
        if not first <= sequence <= last:
            continue
        parts = report.parts.setdefault(slot, SlotParts())
        parts.epoch, parts.last_sequence = max(parts.epoch, epoch), sequence
        if manifest.key not in parts.keys[-1:]:
            parts.keys.append(manifest.key)
        for span in manifest.partitions:
            offset, newest_ns = parts.ends.get(span.partition_id, (0, 0))
            parts.ends[span.partition_id] = max(offset, span.last), max(newest_ns, span.newest_ns)
    return report


def count_parts(catalogue: Catalogue, lasts: Mapping[int, int], number: int) -> dict[int, int]:
    """Count each slot's parts of a segment, given its last sequences and its number in the build."""
    keys = {slot: MANIFEST_PART_KEY.pack(slot, last, number, 0) for slot, last in lasts.items()}
    with catalogue.reading() as reader:
        return {s: len(reader.parts_with_prefix(segment_prefix(key))) for s, key in keys.items()}
