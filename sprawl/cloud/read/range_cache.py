"""The worker's cache of row groups. It downloads them concurrently, and adjacent ones together."""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, NamedTuple

from sprawl.cloud.read.messages import ByteRange
from sprawl.errors import LogDamaged
from sprawl.limits import COLD_DOWNLOADS_MAX, COLD_JOINED_BYTES_MAX, COLD_PREFETCHES_MAX, KIB

Fetch = Callable[[ByteRange], bytes]
"""Downloads a byte range with one request."""

_ENTRY_OVERHEAD_BYTES: Final = 2 * KIB


class _Download:
    """One request for adjacent ranges. The first thread that runs it takes ``pending``."""

    def __init__(self, fetch: Fetch) -> None:
        self.fetch: Final = fetch
        self.pending: list[tuple[ByteRange, Future[bytes]]] = []

    def can_join(self, following: ByteRange) -> bool:
        """Return whether the request can be extended over a range."""
        first, last = self.pending[0][0], self.pending[-1][0]
        is_adjacent = (last.key, last.start + last.length) == (following.key, following.start)
        size = following.start + following.length - first.start
        return is_adjacent and size <= COLD_JOINED_BYTES_MAX


class _Entry(NamedTuple):
    data: Future[bytes]
    download: _Download


class RangeCache:
    """A thread-safe cache of up to ``bytes_max`` bytes, including unfinished downloads.

    The oldest range is evicted first, and the newest is always kept. A read does not renew a range,
    or consumed data would displace prefetched data.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._size_bytes = 0
        self._lock: Final = threading.Lock()
        self._entries: Final[OrderedDict[ByteRange, _Entry]] = OrderedDict()
        self._read_pool: Final = ThreadPoolExecutor(COLD_DOWNLOADS_MAX, "download")
        self._prefetch_pool: Final = ThreadPoolExecutor(COLD_PREFETCHES_MAX, "prefetch")

    def read(self, ranges: Sequence[ByteRange], fetch: Fetch) -> tuple[list[Future[bytes]], bool]:
        """Return the future content of each range, and whether all were cached.

        The first download runs on the caller's thread. None waits behind queued prefetches.
        """
        with self._lock:
            is_cached = not self._add_missing(ranges, fetch)
            entries = [self._entries[one] for one in ranges]
            downloads = list(dict.fromkeys(one.download for one in entries if one.download.pending))
            self._evict_to_limit()
        for download in downloads[1:]:
            self._read_pool.submit(self._run, download)
        if downloads:
            self._run(downloads[0])
        return [entry.data for entry in entries], is_cached

    def prefetch(self, ranges: Sequence[ByteRange], fetch: Fetch) -> None:
        """Start downloading the ranges that are missing, in order, and renew the others."""
        with self._lock:
            added = self._add_missing(ranges, fetch)
            for byte_range in ranges:
                self._entries.move_to_end(byte_range)
            downloads = dict.fromkeys(self._entries[one].download for one in ranges if one in added)
            self._evict_to_limit()
        for download in downloads:
            self._prefetch_pool.submit(self._run, download)

    def evict(self, byte_range: ByteRange) -> None:
        """Evict a range if it is cached."""
        with self._lock:
            self._remove(byte_range)

    def clear(self) -> None:
        """Evict everything."""
        with self._lock:
            self._entries.clear()
            self._size_bytes = 0

    def _add_missing(self, ranges: Iterable[ByteRange], fetch: Fetch) -> set[ByteRange]:
        missing = {one for one in ranges if one not in self._entries}
        download = None
        for byte_range in sorted(missing):
            if download is None or not download.can_join(byte_range):
                download = _Download(fetch)
            entry = self._entries[byte_range] = _Entry(Future(), download)
            download.pending.append((byte_range, entry.data))
            self._size_bytes += byte_range.length + _ENTRY_OVERHEAD_BYTES
        return missing

    def _run(self, download: _Download) -> None:
        with self._lock:
            pending, download.pending = download.pending, []
        if not pending:
            return
        key, start, _ = pending[0][0]
        length = sum(byte_range.length for byte_range, _ in pending)
        try:
            data = download.fetch(ByteRange(key, start, length)) if length else b""
        except Exception as error:  # noqa: BLE001 # the readers get it
            for byte_range, future in pending:
                self._fail(byte_range, future, error)
            return
        for byte_range, future in pending:
            at = byte_range.start - start
            if at + byte_range.length <= len(data):
                future.set_result(data[at : at + byte_range.length])
            else:
                detail = f"short read of {key} at {start}: got {len(data)} of {length} bytes"
                self._fail(byte_range, future, LogDamaged(detail))

    def _fail(self, byte_range: ByteRange, future: Future[bytes], error: Exception) -> None:
        with self._lock:
            if (entry := self._entries.get(byte_range)) is not None and entry.data is future:
                self._remove(byte_range)
        future.set_exception(error)

    def _evict_to_limit(self) -> None:
        while self._size_bytes > self.bytes_max and len(self._entries) > 1:
            self._remove(next(iter(self._entries)))

    def _remove(self, byte_range: ByteRange) -> None:
        if self._entries.pop(byte_range, None) is not None:
            self._size_bytes -= byte_range.length + _ENTRY_OVERHEAD_BYTES
