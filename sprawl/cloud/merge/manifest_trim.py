"""Shorten the partition ranges in a manifest, so that a merge copies only their first rows.

The result is only an input of ``SegmentMerge`` and is never stored.
"""

from collections.abc import Callable

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.slot_requests import PartitionEnds
from sprawl.common.native_types import CloudSpan, ReadRequest
from sprawl.limits import MIB

ReadRange = Callable[[str, int, int], bytes]
"""Returns the bytes of a segment, given its key, a position and a length."""


def trim_manifest(
    manifest: SegmentManifest, ends_by_slot: dict[int, PartitionEnds], read: ReadRange
) -> SegmentManifest:
    """In the slots of ``ends_by_slot``, keep only the listed partitions, up to their ends."""
    return manifest.trim(ends_by_slot, lambda span: _count_rows(manifest, span, read))


def _count_rows(manifest: SegmentManifest, span: CloudSpan, read: ReadRange) -> int:
    """Count the rows at the offsets of ``span``. A manifest does not say which ones are hidden."""
    count, offset, end = 0, span.first, span.last + 1
    for at, length, group_end in manifest.row_groups(*span.partition_id, offset):
        data = read(manifest.key, at, length) if offset < end else b""
        while offset < min(end, group_end):
            page = manifest.page(
                at, data, ReadRequest(*span.partition_id, offset, 0, end, 0), 4 * MIB
            )
            assert page is not None, "the offset is within the partition's range"
            _, offset, records = page
            count += records
    return count
