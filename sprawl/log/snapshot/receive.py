"""A log that begins as a copy of another node's.

In: entries of the other log, as ``Lending`` gives them. Out: a folder that the next start takes in the
place of its log. Invariants: the log that is there is not touched before the copy was checked as a start
does it, and synced; after a crash there is the old log or the new one. Blocks: not for the loop. Source:
docs/design/replication.md.

``copy/`` is under way, ``copied/`` is whole, ``log.old`` is what it takes the place of; ``log.damaged`` is
kept until a copy is here, and ``copied/keeps`` says that ``log`` becomes that. ``log.damaged.N`` is one that a person removes.
"""

import shutil
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from sprawl.clock import Clock
from sprawl.errors import LogDamaged, NotAvailable
from sprawl.log.checkpoint import subscriptions_state
from sprawl.log.journal import JOURNAL_NAME, make_journal
from sprawl.log.place import sync_folder
from sprawl.log.recovery import (
    DOUBTED_STATE,
    FORGOTTEN_STATE,
    LOST_REPLICA,
    SHARED_REPLICA,
    damaged_ranges,
    find_log,
)
from sprawl.log.starts import START_STATE, Starts, start_state
from sprawl.log.store import FOLDER_NAME, REPLICA_STATE, Database, LogStore

_COPY_NAME: Final = "copy"
_COPIED_NAME: Final = "copied"
_OLD_NAME: Final = "log.old"
_DAMAGED_NAME: Final = "log.damaged"
_KEEPS_NAME: Final = "keeps"
# The other node's own.
_OWN_STATES: Final = frozenset({START_STATE, REPLICA_STATE, FORGOTTEN_STATE, DOUBTED_STATE})


class LogCopy:
    """A copy that is under way; ``close`` it, finished or not. Calls of several threads wait for each other.

    ``directory`` is the locked data directory, ``start`` the number of this start. One that ``is_strict``
    takes nothing damaged. With ``keeps_log`` the log that it takes the place of is kept as the damaged one.
    One that ``is_volatile`` is never synced, as the log that it becomes.
    """

    def __init__(
        self,
        directory: Path,
        start: int,
        clock: Clock,
        *,
        is_strict: bool = False,
        keeps_log: bool = False,
        is_volatile: bool = False,
    ) -> None:
        # Whoever is cancelled closes it while a thread may still write: LMDB does not survive that.
        self._lock = threading.Lock()
        self._is_strict = is_strict
        self._directory = directory
        self._start = start
        self._folder = directory / _COPY_NAME
        shutil.rmtree(self._folder, ignore_errors=True)
        self._folder.mkdir(mode=0o700)
        if keeps_log:
            (self._folder / _KEEPS_NAME).touch()
        self._store = LogStore(
            self._folder, disk_bytes_max=0, is_new=True, clock=clock, is_volatile=is_volatile
        )

    def put(self, database: Database, entries: Sequence[tuple[bytes, bytes]]) -> None:
        """Takes the next entries; synced on return. Raises DiskFull."""
        kept = [one for one in entries if database != "state" or one[0] not in _OWN_STATES]
        with self._lock:
            self._store.keep_room()
            self._store.put_entries(database, kept)

    def finish(
        self,
        settled_lsn: int,
        end_lsn: int,
        time: Mapping[bytes, bytes],
        *,
        replica: bytes = SHARED_REPLICA,
    ) -> None:
        """All of it is there: the next start goes on with it, as after an orderly end at ``end_lsn``.

        ``replica`` is the value of that state. Up to ``settled_lsn`` its states tell all of subscriptions. Raises LogDamaged when it is none that
        a start takes, NotAvailable when it is of a newer version; the next start goes on with the old log then.
        """
        with self._lock:
            self._finish(settled_lsn, end_lsn, time, replica)

    def _finish(
        self, settled_lsn: int, end_lsn: int, time: Mapping[bytes, bytes], replica: bytes
    ) -> None:
        store = self._store
        if not store.is_readable():
            raise NotAvailable("the log of the other node has a newer format")
        if cut_lsn := store.cut_lsn():
            # What went while it was copied may be here in part.
            for _ in store.drop_window(0, cut_lsn):
                pass
        make_journal(store.path / JOURNAL_NAME, self._start)
        store.state_put(
            {
                **time,
                **subscriptions_state(settled_lsn),
                **start_state(self._start, end_lsn),
                REPLICA_STATE: replica,
            }
        )
        if find_log(store, Starts(self._start + 1, self._start, was_clean=True)).lost:
            raise LogDamaged("the copy of the log is not whole")
        if self._is_strict and damaged_ranges(store, store.cut_lsn(), end_lsn):
            raise LogDamaged("the log of the other node is damaged, too")
        store.close()
        copied = self._directory / _COPIED_NAME
        shutil.rmtree(copied, ignore_errors=True)
        # The last thing that can fail: whoever hears of an error goes on with the old log, which a copy must not
        # replace later. The start that takes the copy syncs its name.
        self._folder.rename(copied)

    def close(self) -> None:
        """Ends it; what is not finished is removed when another one begins, or at a start."""
        with self._lock:
            self._store.close()

    def remove(self) -> None:
        """Ends it, and gives back the room of what is not finished."""
        with self._lock:
            self._store.close()
            shutil.rmtree(self._folder, ignore_errors=True)


def set_aside(directory: Path, start: int, clock: Clock, states: Mapping[bytes, bytes]) -> None:
    """Puts an empty log in the place of a damaged one, which other nodes have; nobody has it open.

    ``start`` is the last one that had it, ``states`` are those that the empty one has, too.
    """
    copy = LogCopy(directory, start, clock, keeps_log=True)
    try:
        copy.finish(0, 0, states, replica=LOST_REPLICA)
    finally:
        copy.close()
    take_copy(directory)


def has_damaged(directory: Path) -> bool:
    """Whether a damaged log was set aside, and is still there."""
    return (directory / _DAMAGED_NAME).exists()


def keep_damaged(directory: Path, start: int) -> Path:
    """Gives a damaged log a name by which nothing removes it, and says which."""
    return (directory / _DAMAGED_NAME).rename(directory / f"{_DAMAGED_NAME}.{start}")


def forget_damaged(directory: Path) -> None:
    """Removes a damaged log: a copy has taken its place."""
    shutil.rmtree(directory / _DAMAGED_NAME, ignore_errors=True)


def take_copy(directory: Path) -> None:
    """Puts a whole copy in the place of the log, before anybody opens that; removes what is left of others."""
    copied, old, log = (directory / name for name in (_COPIED_NAME, _OLD_NAME, FOLDER_NAME))
    damaged = directory / _DAMAGED_NAME
    if (copied / FOLDER_NAME).exists():
        if log.exists() and (copied / _KEEPS_NAME).exists() and not damaged.exists():
            log.rename(damaged)
        if log.exists():
            shutil.rmtree(old, ignore_errors=True)
            log.rename(old)
        (copied / FOLDER_NAME).rename(log)
        sync_folder(directory)
    for rest in (copied, old, directory / _COPY_NAME):
        shutil.rmtree(rest, ignore_errors=True)
