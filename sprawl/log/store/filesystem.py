"""File system checks and directory syncing for the data directory.

File system types come from ``/proc/self/mountinfo``; see proc(5).
"""

import errno
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from sprawl.errors import DiskFailed, DiskFull, StartError
from sprawl.system import portable

MEMORY_TYPES: Final = ("tmpfs", "ramfs")
NETWORK_TYPES: Final = ("nfs", "nfs4", "cifs", "smb3")
# File system types that break the disk tier's guarantees, with the reason.
_UNSAFE_TYPES: Final = {
    **dict.fromkeys(MEMORY_TYPES, "keeps files in memory: all messages are lost on reboot"),
    **dict.fromkeys(
        (*NETWORK_TYPES, "9p"),
        "does not keep memory maps and locks coherent: the log can be corrupted",
    ),
    "fuse": "runs in user space: fsync may not reach the disk",
    "overlay": "is a container layer: the data is deleted with the container; mount a volume",
    "aufs": "is a container layer: the data is deleted with the container; mount a volume",
}
# Local file systems that are known to preserve synced data.
_DURABLE_TYPES: Final = {"ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "jfs", "bcachefs"}
NO_SPACE_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_OCTAL: Final = re.compile(r"\\([0-7]{3})")
_MOUNTS: Final = Path("/proc/self/mountinfo")


def file_system_of(path: Path, mounts: Path = _MOUNTS) -> str:
    """Return the type of the file system that holds ``path``, or "" if unknown.

    ``path`` does not have to exist.
    """
    try:
        lines = mounts.read_text(encoding="utf-8", errors="surrogateescape").splitlines()
    except OSError:
        return ""
    resolved = os.path.realpath(path)
    best, kind = "", ""
    for line in lines:
        left, _, right = line.partition(" - ")
        fields = left.split(" ")
        if len(fields) < 5 or not right:
            continue
        point = _OCTAL.sub(lambda m: chr(int(m[1], 8)), fields[4])
        # A later mount hides an earlier one at the same mount point.
        if len(point) >= len(best) and _contains(point, resolved):
            best, kind = point, right.split(" ", 1)[0]
    return kind


def file_system_warning(path: Path, mounts: Path = _MOUNTS) -> str:
    """Return a warning if the file system of ``path`` may not be durable, else ""."""
    kind = file_system_of(path, mounts)
    if not kind or kind in _DURABLE_TYPES:
        return ""
    why = _UNSAFE_TYPES.get("fuse" if kind.startswith("fuse") else kind)
    return f"{path} is on {kind}, {f'which {why}' if why else 'whose durability is unknown'}"


def is_rocksdb(path: Path) -> bool:
    """Return True if the folder holds a RocksDB database, as the legacy broker's did."""
    try:
        names = {entry.name for entry in path.iterdir()}
    except OSError:
        return False
    has_manifest = any(name.startswith("MANIFEST-") for name in names)
    return "CURRENT" in names and (has_manifest or "IDENTITY" in names)


def require_writable(path: Path) -> None:
    """Raise OSError if the folder is not writable or cannot be created.

    Nothing is written, so a full disk is not detected.
    """
    nearest = next(found for found in (path, *path.parents) if found.exists())
    # Check with the effective ids, as a real write would.
    is_effective = os.access in os.supports_effective_ids
    if not nearest.is_dir():
        why = errno.ENOTDIR
    elif os.access(nearest, os.W_OK | os.X_OK, effective_ids=is_effective):
        return
    else:
        why = errno.EROFS if os.statvfs(nearest).f_flag & os.ST_RDONLY else errno.EACCES
    raise OSError(why, os.strerror(why), str(path))


def _contains(point: str, path: str) -> bool:
    return point in ("/", path) or path.startswith(point + "/")


def sync_folder(path: Path) -> None:
    """Sync a directory. Without this, even a synced new file can disappear in a crash."""
    handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        portable.fsync(handle)
    finally:
        os.close(handle)


@contextmanager
def translating_errors(action: str) -> Iterator[None]:
    """Turn an OSError into DiskFull or DiskFailed, with ``action`` in its message."""
    try:
        yield
    except OSError as error:
        if error.errno in NO_SPACE_ERRNOS:
            raise DiskFull(f"{action}: no space left") from error
        raise DiskFailed(f"{action}: {error.strerror or error}") from error


def unusable_path_error(path: Path, why: str) -> StartError:
    """Build the startup error for a file or folder of the log that cannot be used."""
    return StartError(f"cannot use {path}: {why}", code="directory_unreadable")
