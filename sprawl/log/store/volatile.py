"""Locate the unsynced ("volatile") log of a cluster node that has no disk tier.

This log survives process restarts through the page cache, and is discarded after the machine
reboots. The functions block, so do not call them on the event loop.

Using the ordinary log avoids a second implementation of replication, and survives a rolling
restart. A rollback of a virtual machine keeps the boot id, and is not detected.
"""

import shutil
from pathlib import Path
from typing import Final

from sprawl.errors import StartError
from sprawl.log.store.boot_records import BootHistory, LogLocation
from sprawl.log.store.log_store import REPLICA_STATE
from sprawl.log.store.state_store import first_states
from sprawl.system import portable

_FOLDER_NAME: Final = "memory"
# This file holds the machine's boot id and the number of the last node start that used the log.
_BOOT_FILE_NAME: Final = "machine"


def find_volatile(directory: Path, start: int, *, was_clean: bool, had_peers: bool) -> LogLocation:
    """Locate the unsynced log for node start ``start``, discarding it after a machine reboot.

    ``was_clean`` means that the previous shutdown was clean, and ``had_peers`` that this node may
    have counted towards a quorum. Raises StartError.
    """
    path = directory / _FOLDER_NAME
    try:
        last = _last_start(path)
        if last:
            boots = BootHistory(start, last, was_clean and last == start - 1)
            return LogLocation(path, boots, is_volatile=True)
        shutil.rmtree(path, ignore_errors=True)
        path.mkdir(mode=0o700)
        had_peers = had_peers and last is None
    except OSError as error:
        raise StartError(
            f"cannot use {path}: {error.strerror or error}", code="directory_unreadable"
        ) from error
    return LogLocation(
        path, BootHistory(start, 0, was_clean=True), is_volatile=True, is_lost=had_peers
    )


def begin_volatile(directory: Path) -> None:
    """Prepare an empty unsynced log that the next start will not treat as lost. Raises OSError."""
    path = directory / _FOLDER_NAME
    path.mkdir(mode=0o700, exist_ok=True)
    record_volatile_start(path, 0)


def was_replica(directory: Path) -> bool:
    """Return True if the directory holds an unsynced (memory-only) log that was replicated."""
    return first_states(directory / _FOLDER_NAME, [REPLICA_STATE]) != [None]


def record_volatile_start(path: Path, start: int) -> None:
    """Record the machine's boot id and the node start number that opened the unsynced log.

    The next start uses them to detect a reboot. Raises OSError.
    """
    fresh = path / f"{_BOOT_FILE_NAME}.new"
    fresh.write_text(f"{portable.boot_id()} {start}\n")
    # The rename is atomic, so a crash leaves either the old or the new file.
    fresh.replace(path / _BOOT_FILE_NAME)


def has_volatile(directory: Path) -> bool:
    """Return True if the node ever had an unsynced log, and so was once part of a cluster."""
    return (directory / _FOLDER_NAME).exists()


def _last_start(path: Path) -> int | None:
    """Return the last node start that used the log since the machine booted.

    Return 0 for a new log, and None if unknown.
    """
    try:
        run, _, start = (path / _BOOT_FILE_NAME).read_text().partition(" ")
    except FileNotFoundError:
        return None
    return int(start) if run == portable.boot_id() else None
