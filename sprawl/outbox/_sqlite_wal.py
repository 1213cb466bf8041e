"""Write to a SQLite database in WAL mode without failing the application's transactions.

Any commit fails the transactions that have read and will write. Each reader shares the lock of a read
mark, a frame number in the ``-shm`` file (https://www.sqlite.org/walformat.html). The writer locks the
marks of the latest commit exclusively, so it has no such reader, and new ones wait. Readers of an earlier
commit do not count, because they cannot write in any case.

A transaction does not show whether it will write, and a backup tool can keep one open. The writer
therefore waits only for a limited time.
"""

import asyncio
import fcntl
import os
import sqlite3
import struct
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

_WAIT_S_MAX: Final = 1.0
_POLL_S: Final = 0.001
# The application usually restarts the WAL after 1,000 frames. Beyond this, the writer does so too.
_FRAMES_MAX: Final = 4_000
# The last frame, the last checkpointed frame, and the read marks 1 to 4.
_HEADER: Final = struct.Struct("=16xI76xI4x4I")
_CHECKPOINT_LOCK: Final = 121
# Mark 0 is for the readers that ignore the WAL, because all of it is checkpointed.
_MARK_0_LOCK: Final = 123
_LINUX_FLOCK: Final = struct.Struct("hhqqi0q")


async def write_in_wal_mode(
    connection: sqlite3.Connection, index: int, statement: str, values: Sequence[object]
) -> list[Any]:
    """Commit a statement, and return its rows. ``index`` is a descriptor of the ``-shm`` file."""
    deadline_s = time.monotonic() + _WAIT_S_MAX
    while time.monotonic() < deadline_s:
        locked: list[int] = []
        try:
            if _begin(connection, index, locked):
                rows = connection.execute(statement, values).fetchall()
                connection.execute("COMMIT")
                return rows
        except sqlite3.OperationalError as error:
            if not error.sqlite_errorname.startswith("SQLITE_BUSY"):
                raise
        finally:
            # The transaction ends first, because its own read mark is among these locks.
            if connection.in_transaction:
                connection.execute("ROLLBACK")
            for offset in locked:
                fcntl.lockf(index, fcntl.LOCK_UN, 1, offset)
        await asyncio.sleep(_POLL_S)
    return connection.execute(statement, values).fetchall()


def _begin(connection: sqlite3.Connection, index: int, locked: list[int]) -> bool:
    """Begin a transaction, and return whether no other process reads the latest commit."""
    with _avoid_mark_0(index) as has_other_mark:
        # Read first: SQLite's shared lock would otherwise replace the exclusive one.
        connection.execute("BEGIN")
        connection.execute("SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()
    header = os.pread(index, _HEADER.size, 0)
    last_frame, checkpointed_frame, *marks = _HEADER.unpack(header)
    offsets = [at for at, mark in enumerate(marks, _MARK_0_LOCK + 1) if mark == last_frame]
    if checkpointed_frame == last_frame:
        offsets.append(_MARK_0_LOCK)
    if not offsets or (_MARK_0_LOCK in offsets and not has_other_mark):
        return False
    # A checkpoint would let new readers use mark 0.
    for offset in (*offsets, _CHECKPOINT_LOCK):
        try:
            fcntl.lockf(index, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
        except BlockingIOError, PermissionError:
            return False
        locked.append(offset)
    return os.pread(index, _HEADER.size, 0) == header


@contextmanager
def _avoid_mark_0(index: int) -> Iterator[bool]:
    """Make a transaction that begins now take another mark. Yield False if a reader has mark 0.

    With mark 0, SQLite restarts the WAL during the commit, which releases the locks of all marks. Unlike
    a POSIX lock, one of an open file description also blocks its own process. Only Linux has those.
    """
    last_frame = _HEADER.unpack(os.pread(index, _HEADER.size, 0))[0]
    if sys.platform != "linux" or last_frame > _FRAMES_MAX:
        yield True
        return

    def lock(kind: int) -> None:
        request = _LINUX_FLOCK.pack(kind, os.SEEK_SET, _MARK_0_LOCK, 1, 0)
        fcntl.fcntl(index, fcntl.F_OFD_SETLK, request)

    try:
        lock(fcntl.F_WRLCK)
    except BlockingIOError, PermissionError:
        is_locked = False
    else:
        is_locked = True
    try:
        yield is_locked
    finally:
        lock(fcntl.F_UNLCK)
