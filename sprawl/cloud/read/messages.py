"""The messages between ``reader.py`` in the node and ``worker.py``.

Both processes run the same version, so the format can change freely.
"""

from typing import NamedTuple

import msgspec

from sprawl.limits import COLD_CACHE_BYTES


class ByteRange(NamedTuple):
    """A part of a segment. ``key`` is relative to the cluster's prefix."""

    key: str
    start: int
    length: int


class RowGroup(msgspec.Struct, array_like=True):
    """The row group that has a partition's offsets ``[first, end)``.

    Its byte range is empty if the segment has only hidden offsets of the partition.
    """

    byte_range: ByteRange
    manifest_part: bytes
    first: int
    end: int


class PageRequest(msgspec.Struct):
    """A request for the records in consecutive row groups of a partition.

    ``records_max`` is 0 for no limit. ``bypass_cache`` downloads the first row group again.
    """

    prefix: str
    topic_id: int
    partition: int
    groups: list[RowGroup]
    since_ns: int
    records_max: int
    bytes_max: int
    bypass_cache: bool = False
    hidden_ranges: list[tuple[int, int]] = []
    cache_bytes: int = COLD_CACHE_BYTES
    """The size of the cache. Each request has it, because the worker can restart."""


class PrefetchRequest(msgspec.Struct):
    """A request to start downloads."""

    prefix: str
    ranges: list[ByteRange]
    cache_bytes: int


class PageResponse(msgspec.Struct):
    """The response to a page request. Its body has the log entries up to the offset ``end``."""

    end: int
    records: int
    is_cached: bool
    is_next_unreadable: bool = False
    """Whether the page ends before a missing or corrupt row group."""


class DownloadCounts(msgspec.Struct):
    """The downloads that have finished since the previous response. Every response has them."""

    requests: int = 0
    fetched_bytes: int = 0
