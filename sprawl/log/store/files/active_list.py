"""The list of log files that are open for appends, which LMDB may not refer to yet.

It lets recovery tell a missing file from a corrupt one. It is never synced, and no data depends on
it, so an unreadable list counts as empty.
"""

import os
import struct
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

_FILE_NAME: Final = "active"
_NUMBER: Final = struct.Struct("<Q")


def read_active_list(log_folder: Path) -> list[int]:
    """Return the listed file numbers."""
    try:
        data = (log_folder / _FILE_NAME).read_bytes()
        numbers = [number for (number,) in _NUMBER.iter_unpack(data)][:-1]
    except OSError, struct.error:
        return []
    return numbers if data == _encode(numbers) else []


def write_active_list(log_folder: Path, numbers: Iterable[int]) -> None:
    """Replace the list, if the disk allows it."""
    with suppress(OSError):
        handle = os.open(log_folder / _FILE_NAME, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        with os.fdopen(handle, "wb") as file:
            file.write(_encode(numbers))
            file.truncate()


def _encode(numbers: Iterable[int]) -> bytes:
    body = b"".join(map(_NUMBER.pack, numbers))
    return body + _NUMBER.pack(zlib.crc32(body))
