"""Remove the files that killed test nodes leave in shared memory.

A node removes a stale LMDB reader table at its next start, but most test nodes never start again.
"""

import contextlib
import fcntl
from collections.abc import Iterable, Iterator
from pathlib import Path

import psutil

from sprawl.log.store.reader_table import MEMORY


@contextlib.contextmanager
def cleanup() -> Iterator[None]:
    """On exit, delete the unused reader tables and libfaketime files that appeared meanwhile."""
    existing = set(MEMORY.glob("*"))
    yield
    remove_unused(list_tables() - existing)
    for path in set(MEMORY.glob("*faketime_s?m_*")) - existing:
        if not psutil.pid_exists(int(path.name.rpartition("_")[2])):
            with contextlib.suppress(PermissionError, FileNotFoundError):
                path.unlink()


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
