"""Disk space that is set aside, so that a node on a full disk can still delete data and restart.

Deleting takes a commit and a few LMDB transactions, and so a little space. The reserve is given up
when a write fails for lack of it. Publishes are rejected until it has been restored, or they would
use that space themselves.
"""

import os
import shutil
from pathlib import Path
from typing import Final

from sprawl.errors import DiskFull
from sprawl.limits import LOG_RESERVE_BYTES
from sprawl.log.store.filesystem import translating_errors
from sprawl.system import portable

_FILE_NAME: Final = "reserve"


class SpaceReserve:
    """The reserve in the log's ``folder``. Not thread-safe."""

    def __init__(self, folder: Path) -> None:
        self.is_released = False
        self._path: Final = folder / _FILE_NAME

    def release(self) -> None:
        """Return the reserved space to the file system."""
        self.is_released = True
        with translating_errors(f"deleting {self._path}"):
            self._path.unlink(missing_ok=True)

    def restore(self) -> None:
        """Allocate a released reserve again, if as much space remains. Raises DiskFull."""
        if not self.is_released:
            return
        with translating_errors(f"writing {self._path}"):
            # A failing allocation would first take all remaining space from other writers.
            if shutil.disk_usage(self._path.parent).free < 2 * LOG_RESERVE_BYTES:
                raise DiskFull(f"no space left for {self._path}")
            handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                portable.preallocate(handle, LOG_RESERVE_BYTES)
            except OSError:
                self._path.unlink()
                raise
            finally:
                os.close(handle)
        self.is_released = False
