"""Convert a closed log of formats 1 to 6 to the current format, without copying its payloads.

1. Build a new LMDB environment in ``import/``, whose extents point into the old ``data.mdb``.
2. Hard-link the old file as log file 0. Without hard links, rename it.
3. Rename the new environment over ``data.mdb``.

Nothing writes to the old file, and step 3 is the commit point. An import that stops before it is
undone and starts over. Recovery then replays the old journal as usual. Everything here blocks, and
needs the data directory's lock.

Copying the payloads at startup would keep the node down for minutes. It would also double the disk
usage, because an LMDB file never shrinks.
"""

import errno
import logging
import os
import shutil
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple

from sprawl.errors import DiskFailed, DiskFull, LogDamaged, StartError
from sprawl.limits import MIB
from sprawl.log.recovery.replica_status import LOST_REPLICA, SHARED_REPLICA
from sprawl.log.recovery.staged_log import QUARANTINE_NAME, install_copy
from sprawl.log.store.boot_records import BOOT_STATE, BootHistory, LogLocation, clean_shutdown_lsn
from sprawl.log.store.datafile import InvalidDataFile
from sprawl.log.store.environment import DATA_NAME, FOLDER_NAME, Cursor, Environment, read_closed
from sprawl.log.store.files.layout import ADOPTED_FILE_NUMBER, FILES_FOLDER_NAME, file_name
from sprawl.log.store.filesystem import NO_SPACE_ERRNOS, sync_folder, unusable_path_error
from sprawl.log.store.log_store import (
    FORMAT,
    FORMAT_STATE,
    JOURNAL_STATE,
    LOG_START_STATE,
    REPLICA_STATE,
)
from sprawl.log.store.state_store import StateStore, StateView, decode_counter, encode_counter
from sprawl.system.clock import SECOND_NS, Clock
from sprawl.upgrade.lmdb_log.conversion import Conversion
from sprawl.upgrade.lmdb_log.tree import DataFile

_log: Final = logging.getLogger("sprawl.upgrade")
_STAGING_NAME: Final = "import"
_LMDB_LOG_FORMATS: Final = range(1, 7)
_FIRST_FORMAT_WITH_JOURNAL: Final = 2
_NO_HARD_LINKS: Final = frozenset(
    {errno.EPERM, errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EMLINK, errno.EXDEV}
)


class _CopiedStates(NamedTuple):
    """The state records of the log in ``path``, for the checks of its boot history."""

    path: Path
    state: StateStore


def import_logs(location: LogLocation, clock: Clock) -> None:
    """Import a node's log and its quarantined log, if they have an old format.

    Raises StartError, and leaves the log as it was, if it cannot be imported.
    """
    install_copy(location.path)
    import_log(location.path / FOLDER_NAME, clock, location.boots)
    try:
        import_log(location.path / QUARANTINE_NAME, clock)
    except StartError as error:
        # Snapshots from other replicas replace a quarantined log that cannot be opened.
        _log.warning("The quarantined log was not imported: %s", error.detail)


def import_log(folder: Path, clock: Clock, boots: BootHistory | None = None) -> None:
    """Import the log in ``folder`` if it has an old format. With ``boots``, reject a stale one.

    Raises StartError, and leaves the log as it was, if it cannot be imported.
    """
    undo_interrupted_import(folder)
    if (old_format := _stored_format(folder)) not in _LMDB_LOG_FORMATS:
        return
    _require_no_log_files(folder)
    _log.info("Importing %s from log format %d to %d", folder, old_format, FORMAT)
    started_ns = clock.monotonic_ns()
    try:
        adopted_bytes = _build_environment(folder, old_format, clock, boots)
        _replace_environment(folder, is_adopted=adopted_bytes > 0)
    except BaseException as error:
        with suppress(StartError):
            undo_interrupted_import(folder)
        if isinstance(error, DiskFull | DiskFailed | OSError | InvalidDataFile):
            raise _import_error(folder, error) from error
        raise
    _log.info(
        "Imported %s in %.1f s; %.1f MiB of payloads will move to log files in the background",
        folder,
        (clock.monotonic_ns() - started_ns) / SECOND_NS,
        adopted_bytes / MIB,
    )


def undo_interrupted_import(folder: Path) -> None:
    """Remove what an import left in a log's folder. Raises StartError."""
    staging, data, adopted = folder / _STAGING_NAME, folder / DATA_NAME, adopted_file(folder)
    try:
        if not staging.exists():
            return
        if adopted.exists() and not data.exists():
            adopted.rename(data)
            sync_folder(folder)
        if adopted.parent.exists() and _stored_format(folder) in _LMDB_LOG_FORMATS:
            adopted.unlink(missing_ok=True)
            adopted.parent.rmdir()
            sync_folder(folder)
        shutil.rmtree(staging)
    except OSError as error:
        raise _import_error(folder, error) from error


def adopted_file(folder: Path) -> Path:
    """Return the path that the old ``data.mdb`` of the log in ``folder`` has after the import."""
    return folder / FILES_FOLDER_NAME / file_name(ADOPTED_FILE_NUMBER)


def _stored_format(folder: Path) -> int:
    """Return the format of a closed log, or 0 if it is unreadable. Opening it reports the cause."""

    def read(cursor: Cursor) -> int:
        found = StateView(cursor).seek_ge(FORMAT_STATE, FORMAT_STATE)
        return 0 if found is None else decode_counter(FORMAT_STATE, bytes(found[1]))

    try:
        return read_closed(folder, "state", read) or 0
    except LogDamaged:
        return 0


def _require_no_log_files(folder: Path) -> None:
    if any((folder / FILES_FOLDER_NAME).glob("*")):
        raise unusable_path_error(
            folder / DATA_NAME,
            f"it is older than the log files in {folder / FILES_FOLDER_NAME}; restore the newer "
            "copy, or replace the whole data directory with the older one",
        )


def _build_environment(
    folder: Path, old_format: int, clock: Clock, boots: BootHistory | None
) -> int:
    """Write and sync the new environment. Return the size of the payloads in the old file."""
    with (folder / DATA_NAME).open("rb", buffering=0) as stream:
        old = DataFile(stream.fileno())
        new = Environment(
            folder / _STAGING_NAME, disk_bytes_max=0, is_new=True, clock=clock, is_volatile=False
        )
        with closing(new):
            conversion, state = Conversion(old, new, clock), StateStore(new)
            conversion.copy_states()
            start_lsn = 0
            # Recovery handles a corrupt record, and may quarantine the log.
            with suppress(LogDamaged):
                start_lsn = state.get_counter(LOG_START_STATE)
                if boots is not None and not conversion.fault:
                    clean_shutdown_lsn(_CopiedStates(folder, state), boots)
            conversion.copy_indexes()
            conversion.add_extents(start_lsn)
            if conversion.fault:
                _mark_as_corrupt(folder, new, conversion.fault)
            journal = {JOURNAL_STATE: b"1"} if old_format >= _FIRST_FORMAT_WITH_JOURNAL else {}
            state.put({FORMAT_STATE: encode_counter(FORMAT)} | journal)
    return conversion.adopted_bytes


def _mark_as_corrupt(folder: Path, new: Environment, fault: str) -> None:
    """Make recovery quarantine a log that other nodes can replace. Raise StartError for any other."""
    state, is_replaceable = StateStore(new), False
    with suppress(LogDamaged):
        is_replaceable = state.get(REPLICA_STATE) in {LOST_REPLICA, SHARED_REPLICA}
    if not is_replaceable:
        raise unusable_path_error(folder / DATA_NAME, f"{fault}; restore a backup")
    _log.error("corrupt log in %s: %s", folder, fault)
    state.put({BOOT_STATE: b""})


def _replace_environment(folder: Path, *, is_adopted: bool) -> None:
    staging, data, adopted = folder / _STAGING_NAME, folder / DATA_NAME, adopted_file(folder)
    adopted.parent.mkdir(mode=0o700, exist_ok=True)
    sync_folder(folder)
    if is_adopted:
        try:
            os.link(data, adopted)
        except OSError as error:
            if error.errno not in _NO_HARD_LINKS:
                raise
            data.rename(adopted)
        sync_folder(adopted.parent)
    (staging / DATA_NAME).replace(data)
    sync_folder(folder)
    shutil.rmtree(staging)
    sync_folder(folder)


def _import_error(folder: Path, error: Exception) -> StartError:
    why = getattr(error, "strerror", None) or str(error)
    if isinstance(error, DiskFull) or getattr(error, "errno", 0) in NO_SPACE_ERRNOS:
        why = "no space left for a copy of its index; free some disk space and start again"
    return StartError(f"cannot import the log in {folder}: {why}", code="directory_unreadable")
