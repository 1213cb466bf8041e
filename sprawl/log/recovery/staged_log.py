"""Quarantine a corrupt log, and replace the log of a data directory across crashes.

The existing log is untouched until its replacement is synced, so a crash leaves either the old log
or the new one. Everything here blocks. See docs/design/replication.md.

``copy/`` is a replacement being written, ``copied/`` a complete one, and ``log.old`` the log being
replaced. If ``copied/keeps`` exists, the old log is quarantined as ``log.damaged`` until it is
repaired or its slots are restored. ``log.damaged.N`` is left for the operator to delete.
"""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from sprawl.log.checkpoint.records import subscriptions_state
from sprawl.log.recovery.replica_status import LOST_REPLICA
from sprawl.log.store.boot_records import boot_state
from sprawl.log.store.environment import FOLDER_NAME
from sprawl.log.store.filesystem import sync_folder
from sprawl.log.store.journal import JOURNAL_NAME, make_journal
from sprawl.log.store.log_store import REPLICA_STATE, LogStore
from sprawl.system.clock import Clock

_PARTIAL_COPY_NAME: Final = "copy"
_COMPLETE_COPY_NAME: Final = "copied"
_OLD_NAME: Final = "log.old"
QUARANTINE_NAME: Final = "log.damaged"
_KEEP_OLD_LOG_MARKER: Final = "keeps"


def quarantine_log(
    directory: Path, start: int, clock: Clock, states: Mapping[bytes, bytes]
) -> None:
    """Quarantine a closed, corrupt replica log and replace it with an empty one.

    ``start`` is the last boot that opened it, and ``states`` are the records to carry over.
    """
    folder, copied = directory / _PARTIAL_COPY_NAME, directory / _COMPLETE_COPY_NAME
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    (folder / _KEEP_OLD_LOG_MARKER).touch()
    with LogStore(folder, disk_bytes_max=0, is_new=True, clock=clock) as store:
        make_journal(store.path / JOURNAL_NAME, start)
        empty = subscriptions_state(0) | boot_state(start, 0) | {REPLICA_STATE: LOST_REPLICA}
        store.state.put({**states, **empty})
    shutil.rmtree(copied, ignore_errors=True)
    folder.rename(copied)
    install_copy(directory)


def has_quarantined_log(directory: Path) -> bool:
    """Return True if the directory holds a quarantined corrupt log."""
    return (directory / QUARANTINE_NAME).exists()


def open_quarantined_log(directory: Path, clock: Clock) -> LogStore:
    """Open the quarantined log. Raises StartError if there is none or it is unreadable."""
    return LogStore(directory, disk_bytes_max=0, is_new=False, clock=clock, name=QUARANTINE_NAME)


def stage_quarantined_log(directory: Path) -> None:
    """Make the repaired, closed quarantined log replace the current one at the next startup."""
    copied = directory / _COMPLETE_COPY_NAME
    copied.mkdir(mode=0o700, exist_ok=True)
    sync_folder(directory)
    (directory / QUARANTINE_NAME).rename(copied / FOLDER_NAME)
    sync_folder(copied)
    sync_folder(directory)


def keep_quarantined_log(directory: Path, start: int) -> Path:
    """Rename the quarantined log so that it is never deleted automatically. Return its path.

    The boot number ``start`` becomes the suffix of the new name.
    """
    return (directory / QUARANTINE_NAME).rename(directory / f"{QUARANTINE_NAME}.{start}")


def delete_quarantined_log(directory: Path) -> None:
    """Delete the quarantined corrupt log."""
    shutil.rmtree(directory / QUARANTINE_NAME, ignore_errors=True)


def install_copy(directory: Path) -> None:
    """Replace the log with its staged replacement, if any, and delete the leftovers.

    Call before opening the log.
    """
    copied, old, log = (directory / name for name in (_COMPLETE_COPY_NAME, _OLD_NAME, FOLDER_NAME))
    corrupt = directory / QUARANTINE_NAME
    if (copied / FOLDER_NAME).exists():
        if log.exists() and (copied / _KEEP_OLD_LOG_MARKER).exists() and not corrupt.exists():
            log.rename(corrupt)
        if log.exists():
            shutil.rmtree(old, ignore_errors=True)
            log.rename(old)
        (copied / FOLDER_NAME).rename(log)
        sync_folder(directory)
    for rest in (copied, old, directory / _PARTIAL_COPY_NAME):
        shutil.rmtree(rest, ignore_errors=True)
