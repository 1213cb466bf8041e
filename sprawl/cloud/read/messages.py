"""The ``segments.page`` messages between ``reader.py`` in the node and ``worker.py``.

Both processes run the same version, so the format can change freely.
"""

import msgspec

ByteRange = tuple[str, int, int]
"""Object key, start offset and length in bytes."""


class PageRequest(msgspec.Struct):
    """A request for records from the segment whose manifest is in the request body.

    ``records_max`` is 0 for no limit. ``bypass_cache`` discards the segment's cached bytes first.
    The response omits the offsets from ``end``.
    """

    prefix: str
    topic_id: int
    partition: int
    offset: int
    since_ns: int
    records_max: int
    bytes_max: int
    bypass_cache: bool
    hidden_ranges: list[tuple[int, int]] = []
    end: int | None = None


class PageResponse(msgspec.Struct):
    """The response to a page request. The response body holds the log entries.

    ``end`` is the offset after them.
    """

    end: int
    records: int
    requests: int
    fetched_bytes: int
