"""Worker-process handlers that download Parquet row groups and decode them into log entries.

Bytes are verified against the manifest before decoding. Concurrent readers share one download. The
cache is bounded and stays in the worker process.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Final

import msgspec

from sprawl._native import SegmentManifest
from sprawl.clock import SystemClock
from sprawl.cloud.read.hidden_rows import hide_entries
from sprawl.cloud.read.messages import ByteRange, PageRequest, PageResponse
from sprawl.cloud.store.layout import trash_key
from sprawl.cloud.store.worker import ObjectHandlers, deadline_of
from sprawl.errors import LogDamaged, ObjectNotFound
from sprawl.limits import COLD_CACHE_BYTES
from sprawl.worker.work import Call, Handler, Response


class SegmentReadHandlers:
    """Handles page and read-ahead requests, using a cache of downloaded byte ranges."""

    def __init__(self, objects: ObjectHandlers) -> None:
        self._object_handlers: Final = objects
        self._clock = SystemClock()
        self._cache = RangeCache(COLD_CACHE_BYTES)

    def handlers(self) -> Mapping[str, Handler]:
        """Return the handlers by request name."""
        return {
            "segments.page": self.page,
            "segments.ahead": self.ahead,
            "segments.clear": self.clear,
        }

    def page(self, call: Call) -> Response:
        """Handle a ``PageRequest``. The body is a manifest, or its fragment for the partition."""
        request = msgspec.convert(call.members, PageRequest)
        manifest = SegmentManifest(memoryview(call.body).toreadonly())
        try:
            return self._read_page(request.prefix + manifest.key, manifest, request, call)
        except ObjectNotFound as missing:
            # Compaction may have replaced the segment before this node applied the new manifest.
            try:
                return self._read_page(
                    request.prefix + trash_key(manifest.key), manifest, request, call
                )
            except ObjectNotFound:
                raise missing from None

    def _read_page(
        self, key: str, manifest: SegmentManifest, request: PageRequest, call: Call
    ) -> Response:
        if request.bypass_cache:
            self._cache.evict(key)
        # One row group at a time, so that all readers and the prefetcher share the same ranges.
        at = manifest.locate(
            request.topic_id, request.partition, request.offset, request.since_ns, 0, 0
        )
        if at is None:
            raise _missing_offset_error(manifest, request)
        fetched: list[int] = []
        # The range is empty if the segment has only hidden offsets of the partition.
        data = self._read_cached_range((key, *at), call, fetched) if at[1] else b""
        found = manifest.page(
            at[0],
            data,
            request.topic_id,
            request.partition,
            request.offset,
            request.since_ns,
            request.records_max,
            request.bytes_max,
            request.end,
        )
        if found is None:
            raise _missing_offset_error(manifest, request)
        envelopes, end, records = found
        if request.hidden_ranges:
            envelopes = hide_entries(envelopes, request.hidden_ranges)
        members = PageResponse(end, records, len(fetched), sum(fetched))
        return Response(msgspec.to_builtins(members), envelopes)

    def ahead(self, call: Call) -> Response:
        """Prefetch the byte range ``place`` and respond with request and byte counts."""
        fetched: list[int] = []
        self._read_cached_range(msgspec.convert(call.members["place"], ByteRange), call, fetched)
        return Response({"requests": len(fetched), "fetched_bytes": sum(fetched)})

    def clear(self, _call: Call) -> Response:
        """Empty the cache."""
        self._cache.clear()
        return Response()

    def _read_cached_range(self, place: ByteRange, call: Call, fetched: list[int]) -> bytes:
        """Read a byte range through the cache. On a miss, append its size to ``fetched``."""
        key, start, length = place

        def fetch() -> bytes:
            deadline = deadline_of(call, self._clock)
            data = self._object_handlers.store.get(key, deadline, start=start, length=length)
            fetched.append(len(data))
            if len(data) != length:
                raise LogDamaged(
                    f"short read of {key} at {start}: got {len(data)} of {length} bytes"
                )
            return data

        return self._cache.get(place, fetch)


class RangeCache:
    """A thread-safe LRU cache of up to ``bytes_max`` bytes. The newest range is always kept."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._lock = threading.Lock()
        self._ranges: OrderedDict[ByteRange, Future[bytes]] = OrderedDict()

    def get(self, place: ByteRange, fetch: Callable[[], bytes]) -> bytes:
        """Return a cached range or call ``fetch``. Concurrent callers share its result or error."""
        with self._lock:
            found = self._ranges.get(place)
            if found is not None:
                self._ranges.move_to_end(place)
            else:
                future = self._ranges[place] = Future()
        if found is not None:
            return found.result()
        try:
            future.set_result(fetch())
        except BaseException as error:
            self._evict_range(place, future)
            future.set_exception(error)
            raise
        self._evict_to_limit()
        return future.result()

    def evict(self, key: str) -> None:
        """Evict all cached ranges of an object."""
        with self._lock:
            for place in [place for place in self._ranges if place[0] == key]:
                del self._ranges[place]

    def clear(self) -> None:
        """Evict everything."""
        with self._lock:
            self._ranges.clear()

    def _evict_range(self, place: ByteRange, future: "Future[bytes]") -> None:
        with self._lock:
            if self._ranges.get(place) is future:
                del self._ranges[place]

    def _evict_to_limit(self) -> None:
        with self._lock:
            size = sum(length for _, _, length in self._ranges)
            while size > self._bytes_max and len(self._ranges) > 1:
                (_, _, length), _ = self._ranges.popitem(last=False)
                size -= length


def _missing_offset_error(manifest: SegmentManifest, request: PageRequest) -> LogDamaged:
    return LogDamaged(
        f"segment {manifest.key} lacks offset {request.offset} listed in its manifest"
    )
