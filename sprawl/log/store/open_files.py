"""Detect that a file was deleted or replaced while it is open for writing.

Writes and fsyncs on such a file succeed, but the next startup does not find their data.
"""

import os
from pathlib import Path
from typing import Final

from sprawl.errors import DiskFailed


class OpenFiles:
    """The paths that the log writes to, and the inode of each. Thread-safe; methods block."""

    def __init__(self) -> None:
        self._status_by_path: Final[dict[Path, os.stat_result]] = {}

    def add(self, path: Path) -> None:
        """Expect ``path`` to keep naming the same file. Raises OSError."""
        self._status_by_path[path] = path.stat()

    def discard(self, path: Path) -> None:
        """Stop checking a file. Call this before renaming or deleting it."""
        self._status_by_path.pop(path, None)

    def verify(self) -> None:
        """Raise DiskFailed if a file is no longer at its path."""
        for path, status in self._status_by_path.copy().items():
            if _is_gone(path, status) and path in self._status_by_path:
                raise DiskFailed(
                    f"{path} was deleted or replaced while the node was writing to it; "
                    "put it back if you can, and restart the node"
                )


def _is_gone(path: Path, status: os.stat_result) -> bool:
    try:
        return not os.path.samestat(status, path.stat())
    except OSError as error:
        # Any other fault shows in the writes themselves.
        return isinstance(error, FileNotFoundError | NotADirectoryError)
