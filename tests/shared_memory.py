"""Remove the LMDB reader tables that killed test nodes leave in shared memory.

A node removes a stale table at its next start, but most test nodes never start again.
"""

import contextlib
import fcntl
from collections.abc import Iterable
from pathlib import Path

from sprawl.log.readers import MEMORY


def list_tables() -> set[Path]:
    """Return the reader tables of all nodes on this host."""
    return {path for path in MEMORY.glob("sprawl-*-*-*") if path.is_file()}


def remove_unused(tables: Iterable[Path]) -> None:
    """Delete the tables that no other process has open; LMDB locks a table while it uses it."""
    for table in tables:
        with (
            contextlib.suppress(BlockingIOError, PermissionError, FileNotFoundError),
            table.open("r+b") as file,
        ):
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            table.unlink()
