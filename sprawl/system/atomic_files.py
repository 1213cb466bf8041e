"""Replace a file so that readers, and a crash, find either its old or its new contents."""

import os
import secrets
from contextlib import suppress
from pathlib import Path

from sprawl.system import portable


def write_atomically(
    path: Path,
    data: bytes,
    *,
    mode: int | None = None,
    is_shared: bool = False,
    keeps_owner: bool = False,
) -> None:
    """Write and fsync a temporary file, and rename it to ``path``. Blocks, and raises OSError.

    The caller must sync the directory if the rename has to survive a power loss.

    Args:
        path: The file to create or replace.
        data: Its new contents.
        mode: Its permissions, which apply before any data is written. None uses the umask.
        is_shared: Whether other processes may write the file too. The temporary file then has a
            random name. Otherwise it is ``NAME.new``, which the next write replaces after a crash.
        keeps_owner: Whether an existing file keeps its owner, as an edit with sudo requires.
    """
    name = f".{path.name}.{secrets.token_hex(8)}" if is_shared else f"{path.name}.new"
    temporary = path.with_name(name)
    flags = os.O_WRONLY | os.O_CREAT | (os.O_EXCL if is_shared else os.O_TRUNC)
    # Stay private until the group is final: a descriptor that is opened earlier keeps its access.
    descriptor = os.open(temporary, flags, 0o666 if mode is None else mode & 0o700)
    try:
        with os.fdopen(descriptor, "wb") as file:
            if keeps_owner:
                _copy_owner(path, descriptor, with_group=mode is None or bool(mode & 0o077))
            if mode is not None and os.fstat(descriptor).st_mode & 0o7777 != mode:
                os.fchmod(descriptor, mode)
            file.write(data)
            file.flush()
            portable.fsync(descriptor)
        temporary.replace(path)
    except BaseException:
        # Remove the partial file, because the disk may be full.
        with suppress(OSError):
            temporary.unlink()
        raise


def _copy_owner(path: Path, descriptor: int, *, with_group: bool) -> None:
    """Copy the owner and group of ``path``. Without ``with_group``, another group is tolerated."""
    with suppress(FileNotFoundError):
        old, new = path.stat(), os.fstat(descriptor)
        if old.st_uid != new.st_uid or (with_group and old.st_gid != new.st_gid):
            os.fchown(descriptor, old.st_uid, old.st_gid)
