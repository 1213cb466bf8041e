"""Keep LMDB's reader table on a memory file system, so that a hung disk cannot freeze the node.

LMDB writes to the table through a shared mapping whenever a read starts or ends, and holds the GIL
while doing so. ``lock.mdb`` is therefore a symlink to a fully allocated file in memory. If that
file cannot be created, LMDB creates the table on disk.

Every opened log gets a fresh table, even if its folder was copied with the symlink. The caller must
have exclusive access to the log.
"""

import logging
import os
import sys
import tempfile
from pathlib import Path
from typing import Final

from sprawl.limits import LOG_READERS_MAX

TABLE_NAME: Final = "lock.mdb"
MEMORY: Final = Path("/dev/shm")  # noqa: S108 # mkstemp creates a unique name
# LMDB uses 64 bytes per reader, plus a header.
_TABLE_BYTES: Final = 64 * (LOG_READERS_MAX + 2)

_log: Final = logging.getLogger("sprawl.log")


class ReaderTable:
    """The LMDB reader table of the log in the existing directory ``folder``."""

    def __init__(self, folder: Path, memory: Path = MEMORY) -> None:
        found = folder.stat()
        self._link = folder / TABLE_NAME
        self._tmpfs_folder = memory
        self._file_name_prefix = f"sprawl-{found.st_dev:x}-{found.st_ino:x}-"

    def create(self) -> None:
        """Create a fresh table in memory if possible. Raise OSError if it cannot be linked."""
        self.remove()
        try:
            handle, name = tempfile.mkstemp(prefix=self._file_name_prefix, dir=self._tmpfs_folder)
            try:
                # Allocate now: running out of memory in a later page fault would kill the process.
                os.write(handle, bytes(_TABLE_BYTES))
            except OSError:
                Path(name).unlink()
                raise
            finally:
                os.close(handle)
        except OSError as error:
            _log.log(
                # macOS has no memory file system, so the operator cannot act on a warning.
                logging.DEBUG if sys.platform == "darwin" else logging.WARNING,
                "%s is on disk instead of in memory, so a hung disk can freeze the node: %s: %s",
                self._link,
                self._tmpfs_folder,
                error.strerror,
            )
            return
        self._link.symlink_to(name)

    def remove(self) -> None:
        """Delete the table and any left by a killed process. This is idempotent."""
        self._link.unlink(missing_ok=True)
        # Match by name, because the symlink in a copied folder points to another log's table.
        for table in self._tmpfs_folder.glob(f"{self._file_name_prefix}*"):
            table.unlink(missing_ok=True)
