"""Write and read large files without the page cache, where the file system allows it.

Filling the page cache can cost as much CPU time as building a segment, and evicts the log. The bytes
after the last whole block still use the cache, as does everything on macOS.
"""

import errno
import fcntl
import mmap
import os
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from typing import Final

from sprawl.limits import KIB, MIB
from sprawl.worker.pacing import yield_point

# The size of a huge page, which the kernel pins and transfers as one piece.
_CHUNK_BYTES: Final = 2 * MIB
# A multiple of every device's block size. Anonymous mappings are aligned to a page.
_BLOCK_BYTES: Final = 64 * KIB
_O_DIRECT: Final[int] = getattr(os, "O_DIRECT", 0)
# The kernel zeroes each new buffer, which costs as much as filling it, so a few are kept.
_idle_buffers: Final = deque[mmap.mmap](maxlen=4)


def write_all(file: FileIO, data: memoryview) -> None:
    """Write ``data`` to an empty file, without syncing it."""
    if len(data) >= _CHUNK_BYTES:
        with _bypassing_cache(file) as buffer:
            while count := _transfer_size(len(data) - (at := file.tell())):
                buffer[:count] = data[at : at + count]
                file.write(buffer[:count])
                yield_point()
    while (at := file.tell()) < len(data):
        file.write(data[at:])


def read_chunks(file: FileIO) -> Iterator[bytes | memoryview]:
    """Yield the contents of a file that was just opened. A chunk is valid until the next."""
    if (size := os.fstat(file.fileno()).st_size) >= _CHUNK_BYTES:
        with _bypassing_cache(file) as buffer:
            while count := file.readinto(buffer[: _transfer_size(size - file.tell())]):
                yield buffer[:count]
    while chunk := file.read(_CHUNK_BYTES):
        yield chunk


def _transfer_size(remaining_bytes: int) -> int:
    return min(_CHUNK_BYTES, remaining_bytes - remaining_bytes % _BLOCK_BYTES)


@contextmanager
def _bypassing_cache(file: FileIO) -> Iterator[memoryview]:
    """Yield an aligned buffer. The block ends early, without an error, if direct I/O is rejected."""
    flags, buffer = fcntl.fcntl(file, fcntl.F_GETFL), _take_buffer()
    try:
        with _ignoring_einval():
            fcntl.fcntl(file, fcntl.F_SETFL, flags | _O_DIRECT)
        with _ignoring_einval():
            yield memoryview(buffer)
    finally:
        _idle_buffers.append(buffer)
        fcntl.fcntl(file, fcntl.F_SETFL, flags)


def _take_buffer() -> mmap.mmap:
    with suppress(IndexError):
        return _idle_buffers.pop()
    buffer = mmap.mmap(-1, _CHUNK_BYTES, flags=mmap.MAP_PRIVATE)
    if sys.platform == "linux":
        with suppress(OSError):
            buffer.madvise(mmap.MADV_HUGEPAGE)
    return buffer


@contextmanager
def _ignoring_einval() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
