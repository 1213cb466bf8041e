"""Worker-process handlers that download Parquet row groups and decode them into log entries.

Bytes are verified against the manifest before decoding.
"""

import threading
from collections.abc import Mapping
from functools import partial
from typing import Final

from msgspec import msgpack
from msgspec.structs import asdict

from sprawl._native import SegmentManifest
from sprawl.cloud.read.messages import (
    ByteRange,
    DownloadCounts,
    PageRequest,
    PageResponse,
    PrefetchRequest,
)
from sprawl.cloud.read.range_cache import Fetch, RangeCache
from sprawl.cloud.store.hidden_rows import hide_entries
from sprawl.cloud.store.layout import trash_key
from sprawl.cloud.store.objects import Deadline, Store
from sprawl.cloud.store.worker import ObjectHandlers, deadline_of
from sprawl.common.native_types import ReadRequest
from sprawl.errors import LogDamaged, ObjectArchived, ObjectNotFound, StoreUnreachable
from sprawl.limits import COLD_CACHE_BYTES
from sprawl.system.clock import SystemClock
from sprawl.worker.work import Call, Handler, Response

# msgspec can crash if two threads are the first to decode a type, so the types are prepared here.
_PAGE_DECODER: Final = msgpack.Decoder(PageRequest)
_PREFETCH_DECODER: Final = msgpack.Decoder(PrefetchRequest)


class SegmentReadHandlers:
    """Handles page and read-ahead requests, using a cache of downloaded byte ranges."""

    def __init__(self, objects: ObjectHandlers) -> None:
        self._object_handlers: Final = objects
        self._clock: Final = SystemClock()
        self._cache: Final = RangeCache(COLD_CACHE_BYTES)
        self._counts = DownloadCounts()
        self._counts_lock: Final = threading.Lock()

    def handlers(self) -> Mapping[str, Handler]:
        """Return the handlers by request name."""
        return {
            "segments.page": self.page,
            "segments.prefetch": self.prefetch,
            "segments.clear": self.clear,
        }

    def page(self, call: Call) -> Response:
        """Handle the ``PageRequest`` in the body."""
        request = _PAGE_DECODER.decode(call.body)
        self._cache.bytes_max = request.cache_bytes
        if request.bypass_cache:
            self._cache.evict(request.groups[0].byte_range)
        deadline = deadline_of(call, self._clock)
        fetch = partial(self._download, self._object_handlers.store, request.prefix, deadline)
        while True:
            try:
                page, entries = self._read_page(request, fetch)
                break
            except _DownloadFailed as failure:
                # The download of another request may have had less time.
                if failure.deadline is deadline or deadline.has_passed:
                    raise failure.error from None
        if request.hidden_ranges:
            entries = hide_entries(entries, request.hidden_ranges)
        return Response(asdict(page) | self._take_counts(), entries)

    def prefetch(self, call: Call) -> Response:
        """Start the downloads of a ``PrefetchRequest``."""
        request = _PREFETCH_DECODER.decode(call.body)
        self._cache.bytes_max = request.cache_bytes
        store, deadline = self._object_handlers.store, deadline_of(call, self._clock)
        self._cache.prefetch(
            request.ranges, partial(self._download, store, request.prefix, deadline)
        )
        return Response(self._take_counts())

    def clear(self, _call: Call) -> Response:
        """Empty the cache."""
        self._cache.clear()
        return Response(self._take_counts())

    def _read_page(self, request: PageRequest, fetch: Fetch) -> tuple[PageResponse, bytes]:
        ranges = [group.byte_range for group in request.groups]
        downloads, is_cached = self._cache.read(ranges, fetch)
        page, size = PageResponse(0, 0, is_cached), 0
        parts: list[bytes] = []
        for group, download in zip(request.groups, downloads, strict=True):
            wanted = ReadRequest(
                request.topic_id,
                request.partition,
                offset=group.first,
                since_ns=0 if parts else request.since_ns,
                end=group.end,
                records=request.records_max and request.records_max - page.records,
            )
            try:
                found = SegmentManifest(group.manifest_part).page(
                    group.byte_range.start, download.result(), wanted, request.bytes_max - size
                )
            except LogDamaged, ObjectArchived, ObjectNotFound:
                if not parts:
                    raise
                page.is_next_unreadable = True
                break
            if found is None:
                raise LogDamaged(
                    f"segment {group.byte_range.key} lacks offset {group.first} listed in its manifest"
                )
            entries, page.end, records = found
            parts.append(entries)
            page.records += records
            size += len(entries)
            is_full = size >= request.bytes_max or 0 < request.records_max <= page.records
            if is_full or page.end < group.end:
                break
        return page, b"".join(parts)

    def _download(
        self, store: Store, prefix: str, deadline: Deadline, byte_range: ByteRange
    ) -> bytes:
        key, start, length = byte_range
        missing = []
        # A merge or a revision may have replaced the segment since the node looked it up.
        for path in (prefix + key, prefix + trash_key(key)):
            try:
                data = store.get(path, deadline, start=start, length=length)
            except ObjectNotFound as error:
                missing.append(error)
            except StoreUnreachable as error:
                raise _DownloadFailed(error, deadline) from error
            else:
                with self._counts_lock:
                    self._counts.requests += 1
                    self._counts.fetched_bytes += len(data)
                return data
        raise missing[0]

    def _take_counts(self) -> dict[str, object]:
        with self._counts_lock:
            counts, self._counts = self._counts, DownloadCounts()
        return asdict(counts)


class _DownloadFailed(Exception):
    """The store did not respond by the deadline of the request that started a download."""

    def __init__(self, error: StoreUnreachable, deadline: Deadline) -> None:
        super().__init__(error.detail)
        self.error: Final = error
        self.deadline: Final = deadline
