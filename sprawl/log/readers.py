"""LMDB's reader table: in memory, so that no disk holds up who begins a read.

In: the folder of a log. Out: ``lock.mdb`` in it, a link to a file on the machine's memory file system,
or none, and then LMDB makes one on the disk. Invariants: a log that is opened has a table of its own,
whatever link came with a copied folder; the table has all its memory before LMDB maps it. Only who
holds the log alone may call this. Source: docs/design/disk.md.

LMDB writes there when a read begins and ends, through a shared mapping, and lmdb holds the
interpreter lock meanwhile: on a disk that hangs, one such write would stop the whole node.
"""

import logging
import os
import sys
import tempfile
from pathlib import Path
from typing import Final

from sprawl.limits import LOG_READERS_MAX

TABLE_NAME: Final = "lock.mdb"
MEMORY: Final = Path("/dev/shm")  # noqa: S108 # made with a name that nobody else can have
# What LMDB makes of LOG_READERS_MAX: a line of 64 bytes each, and its head.
_TABLE_BYTES: Final = 64 * (LOG_READERS_MAX + 2)

_log: Final = logging.getLogger("sprawl.log")


class ReaderTable:
    """The table of the log in ``folder``, which exists."""

    def __init__(self, folder: Path, memory: Path = MEMORY) -> None:
        found = folder.stat()
        self._link = folder / TABLE_NAME
        self._memory = memory
        self._prefix = f"sprawl-{found.st_dev:x}-{found.st_ino:x}-"

    def place(self) -> None:
        """Makes it anew, in memory where there is room; OSError when the folder takes no link."""
        self.remove()
        try:
            handle, name = tempfile.mkstemp(prefix=self._prefix, dir=self._memory)
            try:
                # A page that finds no memory only when it is written to would end the process.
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
                "%s lies on the disk, and while that hangs the whole node may stand still: %s: %s",
                self._link,
                self._memory,
                error.strerror,
            )
            return
        self._link.symlink_to(name)

    def remove(self) -> None:
        """Removes it, also what a killed process left; twice does nothing."""
        self._link.unlink(missing_ok=True)
        # By name and not by the link, which in a copied folder leads to the table of another log.
        for table in self._memory.glob(f"{self._prefix}*"):
            table.unlink(missing_ok=True)
