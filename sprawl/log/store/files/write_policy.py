"""Choose between buffered and direct writes for each new log file.

Buffered writes let lagging consumers read from the page cache, but filling it can cost more CPU time
than accepting the messages. A file therefore bypasses it while the disk limits the publish rate,
which shows in large commits, and the log files have few reads.
"""

from collections import deque
from typing import Final

from sprawl.limits import LOG_DIRECT_EXTENT_BYTES_MIN

_RECENT_EXTENTS: Final = 32
# Reading this fraction of a file's size while one file is written keeps the next files buffered.
_READ_SHARE: Final = 4
_BUFFERED_FILES_AFTER_READS: Final = 16


class WritePolicy:
    """Tracks the use of files of ``file_bytes``. It needs no lock, because a lost count is harmless."""

    def __init__(self, file_bytes: int) -> None:
        self.expects_reads = False
        """Whether all data will be read again, as it is for uploads to a cloud tier."""
        self._file_bytes: Final = file_bytes
        self._extent_sizes: Final = deque[int](maxlen=_RECENT_EXTENTS)
        self._read_bytes = 0
        self._buffered_files_left = 0
        self._is_direct = False

    def record_append(self, size_bytes: int) -> None:
        """Record the size of an appended extent."""
        self._extent_sizes.append(size_bytes)

    def record_read(self, size_bytes: int) -> None:
        """Record a read from the log files."""
        self._read_bytes += size_bytes

    def choose_direct_io(self) -> bool:
        """Return whether the next file should bypass the page cache. Call this once per file."""
        read_bytes, self._read_bytes = self._read_bytes, 0
        if self.expects_reads or read_bytes * _READ_SHARE >= self._file_bytes:
            self._buffered_files_left = _BUFFERED_FILES_AFTER_READS
        if self._buffered_files_left:
            self._buffered_files_left -= 1
            self._is_direct = False
        else:
            # Direct writes shrink the commits. Switching back would then have to allocate the page
            # cache of every recycled file, so the threshold has hysteresis.
            size_min = LOG_DIRECT_EXTENT_BYTES_MIN // (2 if self._is_direct else 1)
            self._is_direct = sum(self._extent_sizes.copy()) >= _RECENT_EXTENTS * size_min
        return self._is_direct
