"""Replace a file so that readers, and a crash, find either its old or its new contents."""

import os
import secrets
from contextlib import suppress
from pathlib import Path

from sprawl import portable


def write_atomically(
    path: Path, data: bytes, *, mode: int | None = None, is_shared: bool = False
) -> None:
    """Write and fsync a temporary file, and rename it to ``path``. Blocks, and raises OSError.

    The caller must sync the directory if the rename has to survive a power loss.

    Args:
        path: The file to create or replace.
        data: Its new contents.
        mode: Its permissions, which apply before any data is written. None uses the umask.
        is_shared: Other processes or users may write the file too. It then keeps its owner, and
            the temporary file has a random name. Otherwise that is ``NAME.new``, which the next
            write replaces if a crash leaves it behind.
    """
    name = f".{path.name}.{secrets.token_hex(8)}" if is_shared else f"{path.name}.new"
    temporary = path.with_name(name)
    flags = os.O_WRONLY | os.O_CREAT | (os.O_EXCL if is_shared else os.O_TRUNC)
    descriptor = os.open(temporary, flags, 0o666 if mode is None else mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            if mode is not None and os.fstat(descriptor).st_mode & 0o7777 != mode:
                os.fchmod(descriptor, mode)
            if is_shared:
                _copy_owner(path, descriptor)
            file.write(data)
            file.flush()
            portable.fsync(descriptor)
        temporary.replace(path)
    except BaseException:
        # Remove the partial file, because the disk may be full.
        with suppress(OSError):
            temporary.unlink()
        raise


def _copy_owner(path: Path, descriptor: int) -> None:
    """Keep a file readable for the node's user after an edit with sudo."""
    with suppress(FileNotFoundError):
        old, new = path.stat(), os.fstat(descriptor)
        if old.st_uid != new.st_uid or (old.st_gid != new.st_gid and new.st_mode & 0o070):
            os.fchown(descriptor, old.st_uid, old.st_gid)
