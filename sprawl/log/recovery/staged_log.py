"""Write a whole log, as a backup or to replace a corrupt one, and install it at startup.

The existing log is untouched until the copy is synced and has passed the startup checks, so a crash
leaves either the old log or the new one. Everything here blocks. See docs/design/replication.md.

``copy/`` is a transfer in progress, ``copied/`` a complete one, and ``log.old`` the log being
replaced. If ``copied/keeps`` exists, the old log is quarantined as ``log.damaged`` until it is
repaired or its slots are restored. ``log.damaged.N`` is left for the operator to delete.
"""

import shutil
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from sprawl.clock import Clock
from sprawl.errors import LogDamaged, NotAvailable
from sprawl.log.index.checkpoint import subscriptions_state
from sprawl.log.recovery.scan import (
    FORGOTTEN_STATE,
    INSTALL_STATE,
    LOG_ID_STATE,
    LOST_REPLICA,
    SHARED_REPLICA,
    UNVERIFIED_STATE,
    find_log,
)
from sprawl.log.store.boot_records import START_STATE, Starts, start_state
from sprawl.log.store.filesystem import sync_folder
from sprawl.log.store.journal import JOURNAL_NAME, make_journal
from sprawl.log.store.log_store import FOLDER_NAME, REPLICA_STATE, Database, LogStore

_COPY_NAME: Final = "copy"
_COPIED_NAME: Final = "copied"
_OLD_NAME: Final = "log.old"
_QUARANTINE_NAME: Final = "log.damaged"
_KEEPS_NAME: Final = "keeps"
# State records that describe the sender itself and are not copied.
_OWN_STATES: Final = frozenset(
    {START_STATE, REPLICA_STATE, FORGOTTEN_STATE, UNVERIFIED_STATE, INSTALL_STATE, LOG_ID_STATE}
)


class LogCopy:
    """An incoming copy of a log. It is thread-safe and must always be closed.

    ``directory`` is the locked data directory and ``start`` the current boot number. ``keeps_log``
    quarantines the replaced log instead of deleting it.
    """

    def __init__(
        self,
        directory: Path,
        start: int,
        clock: Clock,
        *,
        keeps_log: bool = False,
    ) -> None:
        # A cancelled task may close the store while a thread is writing, which would crash LMDB.
        self._lock = threading.Lock()
        self._directory = directory
        self._start = start
        self._folder = directory / _COPY_NAME
        shutil.rmtree(self._folder, ignore_errors=True)
        self._folder.mkdir(mode=0o700)
        if keeps_log:
            (self._folder / _KEEPS_NAME).touch()
        self._store = LogStore(self._folder, disk_bytes_max=0, is_new=True, clock=clock)

    def put(self, database: Database, entries: Sequence[tuple[bytes, bytes]]) -> None:
        """Write and sync a page of the sender's key-value pairs. Raises DiskFull."""
        kept = [one for one in entries if database != "state" or one[0] not in _OWN_STATES]
        with self._lock:
            self._store.grow_map_if_needed()
            self._store.put_entries(database, kept)

    def finish(
        self,
        settled_lsn: int,
        end_lsn: int,
        time: Mapping[bytes, bytes],
        *,
        replica: bytes = SHARED_REPLICA,
    ) -> None:
        """Verify the copy and stage it for the next startup, as if cleanly stopped at ``end_lsn``.

        Its subscription checkpoint is valid up to ``settled_lsn``. ``time`` holds extra state
        records, normally the sender's node time. ``replica`` becomes the value of
        ``REPLICA_STATE``. Raises LogDamaged if the copy is invalid and NotAvailable if its format
        is too new; the old log then stays in use.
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
            # Remove the remains of windows that the sender deleted during the transfer.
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
            raise LogDamaged("the received copy of the log is damaged")
        store.close()
        copied = self._directory / _COPIED_NAME
        shutil.rmtree(copied, ignore_errors=True)
        # Nothing may fail after this rename: on an error the caller continues with the old log,
        # which the copy must then never replace. The startup that installs the copy syncs the
        # directory.
        self._folder.rename(copied)

    def close(self) -> None:
        """Close the store. An unfinished copy is deleted by the next transfer or startup."""
        with self._lock:
            self._store.close()


def quarantine_log(
    directory: Path, start: int, clock: Clock, states: Mapping[bytes, bytes]
) -> None:
    """Quarantine a closed, corrupt replica log and replace it with an empty one.

    ``start`` is the last boot that opened it, and ``states`` are the records to carry over.
    """
    copy = LogCopy(directory, start, clock, keeps_log=True)
    try:
        copy.finish(0, 0, states, replica=LOST_REPLICA)
    finally:
        copy.close()
    install_copy(directory)


def has_quarantined_log(directory: Path) -> bool:
    """Return True if the directory holds a quarantined corrupt log."""
    return (directory / _QUARANTINE_NAME).exists()


def open_quarantined_log(directory: Path, clock: Clock) -> LogStore:
    """Open the quarantined log. Raises StartError if there is none or it is unreadable."""
    return LogStore(directory, disk_bytes_max=0, is_new=False, clock=clock, name=_QUARANTINE_NAME)


def stage_quarantined_log(directory: Path) -> None:
    """Make the repaired, closed quarantined log replace the current one at the next startup."""
    copied = directory / _COPIED_NAME
    copied.mkdir(mode=0o700, exist_ok=True)
    sync_folder(directory)
    (directory / _QUARANTINE_NAME).rename(copied / FOLDER_NAME)
    sync_folder(copied)
    sync_folder(directory)


def keep_quarantined_log(directory: Path, start: int) -> Path:
    """Rename the quarantined log so that it is never deleted automatically. Return its path.

    The boot number ``start`` becomes the suffix of the new name.
    """
    return (directory / _QUARANTINE_NAME).rename(directory / f"{_QUARANTINE_NAME}.{start}")


def delete_quarantined_log(directory: Path) -> None:
    """Delete the quarantined corrupt log."""
    shutil.rmtree(directory / _QUARANTINE_NAME, ignore_errors=True)


def install_copy(directory: Path) -> None:
    """Replace the log with a fully received snapshot, if any, and delete transfer leftovers.

    Call before opening the log.
    """
    copied, old, log = (directory / name for name in (_COPIED_NAME, _OLD_NAME, FOLDER_NAME))
    corrupt = directory / _QUARANTINE_NAME
    if (copied / FOLDER_NAME).exists():
        if log.exists() and (copied / _KEEPS_NAME).exists() and not corrupt.exists():
            log.rename(corrupt)
        if log.exists():
            shutil.rmtree(old, ignore_errors=True)
            log.rename(old)
        (copied / FOLDER_NAME).rename(log)
        sync_folder(directory)
    for rest in (copied, old, directory / _COPY_NAME):
        shutil.rmtree(rest, ignore_errors=True)
