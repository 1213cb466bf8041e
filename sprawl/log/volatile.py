"""Where a log lies that is written and never synced: that of a node without a disk tier, in a cluster.

In: the data directory, the number of this start. Out: the folder of the log, and whether what was in it is
gone. Invariants: what a process has written is there for the next one as long as the machine runs; of what
was written before the machine started nothing is believed. Blocks: not for the loop. Source:
docs/design/replication.md.
"""

import shutil
from pathlib import Path
from typing import Final, NamedTuple

from sprawl import portable
from sprawl.clock import Clock
from sprawl.errors import StartError
from sprawl.log.starts import Starts

_FOLDER_NAME: Final = "memory"
# Which run of the machine the log is of, and the last start that had it.
_NOTE_NAME: Final = "machine"


class VolatileLog(NamedTuple):
    """``path`` takes the place of the data directory for all that opens the log."""

    path: Path
    starts: Starts
    is_lost: bool
    """Whether nothing is there, though there may have been."""


def find_volatile(
    directory: Path, start: int, *, was_clean: bool, had_company: bool
) -> VolatileLog:
    """What is left of the log for this start; what is of an earlier run of the machine is removed.

    ``was_clean`` says that the start before this one ended in order, ``had_company`` that other nodes may have
    counted on this one. Raises StartError.
    """
    path = directory / _FOLDER_NAME
    try:
        last = _last_start(path)
        if last:
            return VolatileLog(path, Starts(start, last, was_clean and last == start - 1), False)
        shutil.rmtree(path, ignore_errors=True)
        path.mkdir(mode=0o700)
        had_company = had_company and last is None
    except OSError as error:
        raise StartError(
            f"cannot use {path}: {error.strerror or error}", code="directory_unreadable"
        ) from error
    return VolatileLog(path, Starts(start, 0, was_clean=True), had_company)


def begin_volatile(directory: Path) -> None:
    """The next start has a log, and nothing is missing in it. Raises OSError."""
    path = directory / _FOLDER_NAME
    path.mkdir(mode=0o700, exist_ok=True)
    note_volatile(path, 0)


def was_replica(directory: Path, clock: Clock) -> bool:
    """Whether a node that has a disk tier now had such a log before, and others counted on it."""
    path = directory / _FOLDER_NAME
    if not path.exists():
        return False
    # Most nodes never need them here.
    from sprawl.log.store import DATA_NAME, FOLDER_NAME, REPLICA_STATE, LogStore

    if not (path / FOLDER_NAME / DATA_NAME).exists():
        return False
    store = LogStore(path, disk_bytes_max=0, is_new=False, clock=clock, is_volatile=True)
    try:
        return store.state_get(REPLICA_STATE) is not None
    finally:
        store.close()


def note_volatile(path: Path, start: int) -> None:
    """This start has the log, and has noted that in it. Raises OSError."""
    fresh = path / f"{_NOTE_NAME}.new"
    fresh.write_text(f"{portable.boot_id()} {start}\n")
    # A process that ends here leaves the old note or the new one.
    fresh.replace(path / _NOTE_NAME)


def has_volatile(directory: Path) -> bool:
    """Whether there ever was such a log: the node had company, and may be all that is left of it."""
    return (directory / _FOLDER_NAME).exists()


def _last_start(path: Path) -> int | None:
    """The last start that had the log in this run of the machine, 0: it is about to begin; None when nobody knows."""
    try:
        run, _, start = (path / _NOTE_NAME).read_text().partition(" ")
    except FileNotFoundError:
        return None
    return int(start) if run == portable.boot_id() else None
