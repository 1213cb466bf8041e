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
import itertools
import logging
import os
import sqlite3
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from sprawl.outbox._sqlite_wal import write_in_wal_mode

# The lock-byte page of the file format. A lock on its first byte keeps transactions from beginning.
_LOCK_BYTES_OFFSET: Final = 2**30
_LOCK_BYTES_COUNT: Final = 512
# While the writer waits, it holds back new transactions for a part of each round.
_YIELD_S: Final = 0.75
_HOLD_S: Final = 0.25
_WARNING_ROUND: Final = 10

_log: Final = logging.getLogger("sprawl.outbox")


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
        while not self._try_begin():
            if self._is_in_wal_mode():
                return await write_in_wal_mode(self._connection, self._wal_index, statement, values)
            await self._wait_for_turn()
        rows = self._connection.execute(statement, values).fetchall()
        self._connection.execute("COMMIT")
        return rows

    def _try_begin(self) -> bool:
        """Begin a transaction, unless another process has one or the database is in WAL mode."""
        connection = self._connection
        # Read first: SQLite's shared lock would otherwise replace the exclusive one.
        connection.execute("BEGIN")
        connection.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()
        if self._is_in_wal_mode():
            # In this mode, idle connections hold a shared lock too.
            connection.execute("ROLLBACK")
            return False
        descriptor = self._descriptor
        try:
            _lock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError, PermissionError:
            connection.execute("ROLLBACK")
            return False
        return True

    def _is_in_wal_mode(self) -> bool:
        return self._connection.execute("PRAGMA journal_mode").fetchall() == [("wal",)]

    async def _wait_for_turn(self) -> None:
        """Wait until no other process has a transaction.

        Polling would miss the short gaps of a busy application. Holding the lock for a moment makes
        its next transaction sleep in SQLite's busy handler, so that the writer can go first.
        """
        descriptor, locked = self._descriptor, Future[None]()

        def lock() -> None:
            try:
                _lock(descriptor, fcntl.LOCK_EX)
            except OSError as error:
                locked.set_exception(error)
            else:
                locked.set_result(None)

        # A thread of the default executor would keep the process from exiting.
        threading.Thread(target=lock, daemon=True).start()
        waiting = asyncio.wrap_future(locked)
        for round_number in itertools.count():
            if (await asyncio.wait([waiting], timeout=_YIELD_S))[0]:
                break
            if round_number == _WARNING_ROUND:
                _log.warning("Jobs are delayed until the application's open transactions end")
            # Overlapping readers leave no gap. The hold is brief, because it also delays commits.
            with suppress(BlockingIOError, PermissionError):
                _lock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, count=1)
            await asyncio.wait([waiting], timeout=_HOLD_S)
            _lock(descriptor, fcntl.LOCK_UN, count=1)
        await waiting
        _lock(descriptor, fcntl.LOCK_UN)

    @cached_property
    def _descriptor(self) -> int:
        return self._open(self._path)

    @cached_property
    def _wal_index(self) -> int:
        return self._open(f"{self._path.resolve()}-shm")

    def _open(self, path: Path | str) -> int:
        descriptor = os.open(path, os.O_RDWR)
        self._resources.callback(os.close, descriptor)
        return descriptor


def _lock(descriptor: int, operation: int, count: int = _LOCK_BYTES_COUNT) -> None:
    fcntl.lockf(descriptor, operation, count, _LOCK_BYTES_OFFSET)
