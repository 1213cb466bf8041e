"""System calls that differ between Linux and macOS.

On macOS, ``fsync`` leaves data in the drive's cache; only ``F_FULLFSYNC`` makes it survive a power
loss. Python code must therefore sync through this module. Rust's ``File::sync_data`` and LMDB
already use ``F_FULLFSYNC``. All functions block and raise OSError on failure.
"""

import errno
import fcntl
import os
import socket
import sys
from functools import cache
from pathlib import Path
from typing import Final

# ``socket`` lacks this option if Python was built with old Linux headers, as conda-forge's is.
TCP_NOTSENT_LOWAT: Final[int] = getattr(socket, "TCP_NOTSENT_LOWAT", 25)

_UNSUPPORTED_ERRNOS: Final = frozenset(
    {errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL}
)
_WRITE_CHUNK_BYTES: Final = 1 << 20


def fsync(descriptor: int) -> None:
    """Flush a file or directory, including its metadata, to stable storage."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            # Some file systems lack F_FULLFSYNC. The fallback must not hide a real I/O error.
            if error.errno not in _UNSUPPORTED_ERRNOS:
                raise
        else:
            return
    os.fsync(descriptor)


def fdatasync(descriptor: int) -> None:
    """Flush a file's contents and length to stable storage."""
    if sys.platform == "darwin":
        fsync(descriptor)
    else:
        os.fdatasync(descriptor)


def preallocate(descriptor: int, size_bytes: int) -> None:
    """Allocate disk space so that a new file is ``size_bytes`` long."""
    if sys.platform == "darwin":
        # macOS has no posix_fallocate, and ftruncate would only create a sparse file.
        offset = os.fstat(descriptor).st_size
        while offset < size_bytes:
            zeros = bytes(min(size_bytes - offset, _WRITE_CHUNK_BYTES))
            offset += os.pwrite(descriptor, zeros, offset)
    else:
        os.posix_fallocate(descriptor, 0, size_bytes)


def load_into_cache(path: Path) -> None:
    """Read a file into the page cache, without copying it. Does nothing on macOS."""
    if sys.platform != "darwin":
        with path.open("rb", buffering=0) as file, Path(os.devnull).open("wb") as sink:
            while os.sendfile(sink.fileno(), file.fileno(), None, 1 << 30):
                pass


def evict_from_cache(path: Path) -> None:
    """Drop a file's clean pages from the page cache. Does nothing on macOS."""
    if sys.platform != "darwin":
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def tcp_retransmissions(connection: socket.socket) -> int:
    """Return a TCP socket's consecutive retransmission timeouts. Always 0 on macOS."""
    if sys.platform == "darwin":
        count = 0
    else:
        # The third byte of ``struct tcp_info`` is ``tcpi_retransmits``.
        count = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[2]
    return count


@cache
def boot_id() -> str:
    """Return an identifier that changes each time the machine boots."""
    if sys.platform == "darwin":
        return _sysctl("kern.bootsessionuuid")
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def _sysctl(name: str) -> str:
    import subprocess

    result = subprocess.run(  # noqa: S603 # the name is a constant
        ["/usr/sbin/sysctl", "-n", name], capture_output=True, text=True, check=False
    )
    value = result.stdout.strip()
    if result.returncode or not value:
        raise OSError(f"cannot read sysctl {name}: {result.stderr.strip()}")
    return value
