"""Divide a partition's data in the bucket into chunks, the unit of downloads and of read-ahead.

A chunk is one large row group, or consecutive small ones that fill about a page. The functions
here read the catalogue, so call them on pool threads.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.read.messages import ByteRange, RowGroup
from sprawl.limits import COLD_SEGMENTS_MAX, DISK_PAGE_BYTES
from sprawl.log.catalogue.segments import CloudRange
from sprawl.log.read.pages import CloudReadRequest, FindCloudRange

# The least that a row group counts, so that a limit on bytes also limits requests.
_GROUP_BYTES_MIN: Final = DISK_PAGE_BYTES // COLD_SEGMENTS_MAX


@dataclass(frozen=True, slots=True)
class Chunk:
    """One or more consecutive row groups of a partition."""

    groups: list[RowGroup]
    is_last: bool = False
    """Whether the read continues outside the bucket."""

    @property
    def end(self) -> int:
        """The offset after the chunk."""
        return self.groups[-1].end

    @property
    def size_bytes(self) -> int:
        """The bytes that the chunk counts towards the read-ahead limits."""
        return sum(max(group.byte_range.length, _GROUP_BYTES_MIN) for group in self.groups)


def plan_chunk(
    read: CloudReadRequest,
    find_range: FindCloudRange,
    *,
    end: int | None = None,
    groups_max: int = COLD_SEGMENTS_MAX,
) -> Chunk:
    """Return the first chunk of ``read``. It stops at ``end``, or with the requested records."""
    groups: list[RowGroup] = []
    size = records = 0.0
    for found, group in _row_groups(read, find_range):
        fraction = (group.end - group.first) / (found.last + 1 - found.first)
        size += max(group.byte_range.length, fraction * found.log_bytes, _GROUP_BYTES_MIN)
        if groups and size > DISK_PAGE_BYTES:
            return Chunk(groups)
        # A read by time may start at the last record of its first row group.
        records += 1 if read.request.since_ns and not groups else fraction * found.records
        groups.append(group)
        is_enough = 0 < read.request.records <= round(records) or len(groups) >= groups_max
        if group.end < read.end and (is_enough or (end is not None and group.end >= end)):
            return Chunk(groups)
    return Chunk(groups, is_last=True)


def chunks_from(read: CloudReadRequest, offset: int, find_range: FindCloudRange) -> Iterator[Chunk]:
    """Yield the chunks that the reader of ``read`` needs from a later ``offset`` on."""
    while found := _next_range(read, offset, find_range):
        request = read.request._replace(offset=offset, since_ns=0, records=0)
        chunk = plan_chunk(CloudReadRequest(request, found, read.end), find_range)
        yield chunk
        offset = chunk.end


def _row_groups(
    read: CloudReadRequest, find_range: FindCloudRange
) -> Iterator[tuple[CloudRange, RowGroup]]:
    """Yield the row groups of a read. A merge between two lookups neither skips nor repeats any."""
    offset, since_ns = read.request.offset, read.request.since_ns
    found: CloudRange | None = read.found
    while found is not None:
        offset, part = max(offset, found.first), found.manifest_part
        listed = SegmentManifest(part).row_groups(*read.request.partition_id, offset, since_ns)
        for start, length, end in listed or [(0, 0, found.last + 1)]:
            # A replica's disk can begin inside a row group.
            group = RowGroup(ByteRange(found.key, start, length), part, offset, min(end, read.end))
            yield found, group
            if (offset := end) >= read.end:
                return
        found, since_ns = _next_range(read, offset, find_range), 0


def _next_range(
    read: CloudReadRequest, offset: int, find_range: FindCloudRange
) -> CloudRange | None:
    found = find_range(*read.request.partition_id, offset, 0) if offset < read.end else None
    return found if found is not None and found.first < read.end else None
