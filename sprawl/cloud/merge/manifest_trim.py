"""Shorten the partition ranges in a manifest, so that a merge copies only their first rows.

The result is only an input of ``SegmentMerge`` and is never stored. docs/design/formats.md has the
encoding.
"""

import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

import xxhash

from sprawl._native import SegmentManifest
from sprawl.clock import SECOND_NS
from sprawl.cloud.commit.slot_requests import PartitionEnds
from sprawl.limits import MIB
from sprawl.native_types import CloudSpan

# Version, length and checksum.
_HEADER: Final = struct.Struct("<IIQ")
# The fields that do not change, then the cover count, key length, group count and range count.
_FIXED: Final = struct.Struct("<84sHHII")
_RANGE: Final = struct.Struct("<QQQQqqQqIHHI")
_COVER_BYTES: Final = 24
_GROUP_BYTES: Final = 56

ReadRange = Callable[[str, int, int], bytes]
"""Returns the bytes of a segment, given its key, a position and a length."""


def trim_manifest(
    manifest: SegmentManifest, ends_by_slot: Mapping[int, PartitionEnds], read: ReadRange
) -> SegmentManifest:
    """In the slots of ``ends_by_slot``, keep only the listed partitions, up to their ends."""
    data = manifest.encode()
    fixed, covers_count, key_bytes, groups_count, _ = _FIXED.unpack_from(data, _HEADER.size)
    covers_at = _HEADER.size + _FIXED.size
    ranges_at = covers_at + covers_count * _COVER_BYTES + groups_count * _GROUP_BYTES
    ranges, all_runs = [], []
    for span, row, runs in _read_ranges(manifest, data[ranges_at:]):
        kept, kept_runs = span, runs
        if (ends := ends_by_slot.get(span.slot)) is not None:
            last, newest_ns = ends.get(span.partition_id, (-1, 0))
            if last < span.first:
                continue
            if last < span.last:
                kept, kept_runs = _trim_range(manifest, span, last, read)
                kept = kept._replace(newest_ns=max(span.oldest_ns, newest_ns))
        ranges.append(_encode_range(kept, row, len(kept_runs)))
        all_runs.append(kept_runs)
    counts = _FIXED.pack(fixed, covers_count, key_bytes, groups_count, len(ranges))
    body = b"".join([counts, data[covers_at:ranges_at], *ranges, *all_runs, data[-key_bytes:]])
    header = _HEADER.pack(data[0], _HEADER.size + len(body), xxhash.xxh3_64_intdigest(body))
    return SegmentManifest(header + body)


def _read_ranges(manifest: SegmentManifest, table: bytes) -> Iterator[tuple[CloudSpan, int, bytes]]:
    """Yield each partition range with its first row and its encoded expiry runs."""
    spans = manifest.partitions
    runs_at = len(spans) * _RANGE.size
    for span, fields in zip(spans, _RANGE.iter_unpack(table[:runs_at]), strict=True):
        _, _, _, row, *_, runs_bytes = fields
        yield span, row, table[runs_at : runs_at + runs_bytes]
        runs_at += runs_bytes


def _trim_range(
    manifest: SegmentManifest, span: CloudSpan, last: int, read: ReadRange
) -> tuple[CloudSpan, bytes]:
    """Return a range and its encoded expiry runs, without the offsets above ``last``."""
    runs = [run for run in manifest.spans(*span.partition_id) if run.first <= last]
    if (run := runs[-1]).last > last:
        cut = run._replace(last=last)
        is_dense = run.records == _width(run)
        runs[-1] = cut._replace(
            records=_width(cut) if is_dense else run.records and _count_rows(manifest, cut, read),
            log_bytes=-(-run.log_bytes * _width(cut) // _width(run)),
        )
    expiries = [run.expiry_ns for run in runs]
    trimmed = span._replace(
        last=runs[-1].last,
        records=sum(run.records for run in runs),
        log_bytes=sum(run.log_bytes for run in runs),
        expiry_ns=max(expiries) if all(expiries) else span.expiry_ns,
    )
    return trimmed, _encode_runs(runs) if len(runs) > 1 else b""


def _count_rows(manifest: SegmentManifest, span: CloudSpan, read: ReadRange) -> int:
    """Count the rows at the offsets of ``span``. A manifest does not say which ones are hidden."""
    count, offset, end = 0, span.first, span.last + 1
    for at, length, group_end in manifest.row_groups(*span.partition_id, offset):
        data = read(manifest.key, at, length) if offset < end else b""
        while offset < min(end, group_end):
            page = manifest.page(at, data, *span.partition_id, offset, 0, 0, 4 * MIB, end)
            assert page is not None, "the offset is within the partition's range"
            _, offset, records = page
            count += records
    return count


def _width(span: CloudSpan) -> int:
    return span.last + 1 - span.first


def _encode_range(span: CloudSpan, row: int, runs_bytes: int) -> bytes:
    position = span.topic_id, span.first, span.last, row
    totals = span.oldest_ns, span.newest_ns, span.log_bytes, span.expiry_ns, span.records
    return _RANGE.pack(*position, *totals, span.partition, span.slot, runs_bytes)


def _encode_runs(runs: Sequence[CloudSpan]) -> bytes:
    numbers, end, previous_s = [], runs[0].first, 0
    for run in runs:
        numbers.append(run.first - end)
        if hidden_count := _width(run) - run.records:
            numbers += 0, hidden_count
        if expiry_s := run.expiry_ns // SECOND_NS:
            numbers += _width(run), run.log_bytes, expiry_s - previous_s
            previous_s = expiry_s
        else:
            numbers += -_width(run), run.log_bytes
        end = run.last + 1
    return bytes(byte for number in numbers for byte in _zigzag_varint(number))


def _zigzag_varint(number: int) -> Iterator[int]:
    value = (number << 1) ^ (number >> 63)
    while value >= 0x80:
        yield value & 0x7F | 0x80
        value >>= 7
    yield value
