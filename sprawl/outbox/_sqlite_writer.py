"""Write to an application's SQLite database without failing its transactions.

A deferred transaction, which is Django's default, takes a shared lock at its first read. If another
connection has begun to write by the time of its first write, it fails at once, without waiting for
its busy timeout. Even ``BEGIN EXCLUSIVE`` causes this, because it takes the locks one after another.

The writer therefore takes all of SQLite's lock bytes in one call, which succeeds only while no other
process has a transaction. A transaction that begins meanwhile waits. POSIX locks belong to a
process, so the writer's own connection is not blocked, and releases them when its transaction ends.
"""

import asyncio
import fcntl
import os
import sqlite3
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any, Final

# The lock-byte page of the file format.
_LOCK_BYTES_OFFSET: Final = 2**30
_LOCK_BYTES_COUNT: Final = 512
_RETRY_S: Final = 0.002
_WAIT_S_MAX: Final = 10


class SqliteWriter:
    """Runs the writes of a connection in autocommit mode.

    ``resources`` must outlive the connection, because closing any descriptor of a file releases all
    of the process's locks on it.
    """

    def __init__(self, connection: sqlite3.Connection, path: Path, resources: ExitStack) -> None:
        self._connection: Final = connection
        self._path: Final = path
        self._resources: Final = resources

    async def write(self, statement: str, values: Sequence[object]) -> list[Any]:
        """Commit a statement, and return its rows. After an error, close the connection."""
        deadline_s = time.monotonic() + _WAIT_S_MAX
        while not self._try_begin():
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"other transactions have held the database for {_WAIT_S_MAX} s")
            await asyncio.sleep(_RETRY_S)
        rows = self._connection.execute(statement, values).fetchall()
        self._connection.execute("COMMIT")
        return rows

    def _try_begin(self) -> bool:
        """Begin a transaction, unless another process has one."""
        connection = self._connection
        # Read first: SQLite's shared lock would otherwise replace the exclusive one.
        connection.execute("BEGIN")
        connection.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()
        if connection.execute("PRAGMA journal_mode").fetchall() == [("wal",)]:
            # In this mode, idle connections hold a shared lock too.
            connection.execute("ROLLBACK")
            connection.execute("BEGIN IMMEDIATE")
            return True
        descriptor, flags = self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB
        try:
            fcntl.lockf(descriptor, flags, _LOCK_BYTES_COUNT, _LOCK_BYTES_OFFSET)
        except BlockingIOError, PermissionError:
            connection.execute("ROLLBACK")
            return False
        return True

    @cached_property
    def _descriptor(self) -> int:
        descriptor = os.open(self._path, os.O_RDWR)
        self._resources.callback(os.close, descriptor)
        return descriptor
