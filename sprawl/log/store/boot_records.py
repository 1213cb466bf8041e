"""Record boots and clean shutdowns, and detect a stale copy of the log or of ``node.json``.

The log records each boot and each clean shutdown before ``node.json`` does. After a crash
it is therefore at most one boot ahead and never behind. Any other difference means that one of them
was restored from an older copy, and startup fails.
"""

import struct
from pathlib import Path
from typing import Final, Protocol

from msgspec import Struct

from sprawl.common.model import start_of
from sprawl.errors import LogDamaged, StartError
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.state_store import StateStore

BOOT_STATE: Final = b"start"
"""State key: the number of the last boot and, after a clean shutdown, the end of the log."""

_VERSION: Final = 1
_BOOT_RECORD: Final = struct.Struct("<BB6xQQ")


class BootHistory(Struct, frozen=True):
    """The boot history according to ``node.json``.

    ``number`` is the current boot, and ``last_log_boot`` the last one that opened the log (0 for
    none). ``was_clean`` is True if that was the previous boot and it shut down cleanly.
    """

    number: int
    last_log_boot: int
    was_clean: bool


class LogLocation(Struct, frozen=True):
    """The directory that holds a node's log, and what is known about that log before opening it.

    A volatile log is never synced. ``is_lost`` means that it is empty, although it may have held
    entries that counted towards a quorum.
    """

    path: Path
    boots: BootHistory
    is_volatile: bool = False
    is_lost: bool = False


class LogStates(Protocol):
    """The folder of a log, and its state records."""

    @property
    def path(self) -> Path: ...

    @property
    def state(self) -> StateStore: ...


def boot_state(number: int, clean_lsn: int | None = None) -> dict[bytes, bytes]:
    """Encode the boot record. Pass the log's end as ``clean_lsn`` to mark a clean shutdown."""
    is_clean = clean_lsn is not None
    return {BOOT_STATE: _BOOT_RECORD.pack(_VERSION, is_clean, number, clean_lsn or 0)}


def was_clean_shutdown(store: LogStore, boots: BootHistory, end_lsn: int) -> bool:
    """Return True if the previous shutdown was clean.

    Raises the errors of ``clean_shutdown_lsn``, and LogDamaged if the log's actual end,
    ``end_lsn``, differs from the recorded one.
    """
    clean_lsn = clean_shutdown_lsn(store, boots)
    if clean_lsn is not None and clean_lsn != end_lsn:
        raise LogDamaged(f"the log ends at {end_lsn}, but the clean shutdown recorded {clean_lsn}")
    return clean_lsn is not None


def clean_shutdown_lsn(store: LogStates, boots: BootHistory) -> int | None:
    """Return the log's end at the previous shutdown, or None if that was unclean.

    Raises StartError if the log or ``node.json`` is stale, and LogDamaged if the boot record is
    corrupt.
    """
    record = _boot_record(store.state)
    if record is None:
        if boots.last_log_boot:
            raise _stale_log_error(
                store,
                f"it has no start record, but node.json is from start {start_of(boots.last_log_boot)}",
            )
        return None
    is_clean, number, clean_lsn = record
    if number < boots.last_log_boot:
        raise _stale_log_error(
            store,
            f"it is from start {start_of(number)}, node.json is from start {start_of(boots.last_log_boot)}",
        )
    if number > boots.number:
        detail = f"node.json is older than the log under {store.path}, which is from start {start_of(number)}"
        raise StartError(f"{detail}; restore the newer copy", code="directory_unreadable")
    if boots.was_clean and number == boots.last_log_boot and not is_clean:
        raise _stale_log_error(store, f"it predates the clean shutdown of start {start_of(number)}")
    return clean_lsn if is_clean else None


def last_boot_number(store: StateStore) -> int:
    """Return the number of the last boot that opened the log, or 0."""
    record = _boot_record(store)
    return 0 if record is None else record[1]


def _boot_record(store: StateStore) -> tuple[bool, int, int] | None:
    """Return the stored (clean shutdown flag, boot number, end position), or None."""
    value = store.get(BOOT_STATE)
    if value is None:
        return None
    if len(value) != _BOOT_RECORD.size or value[0] != _VERSION or value[1] > 1:
        raise LogDamaged("state start of the log is malformed, expected version 1")
    _, is_clean, number, clean_lsn = _BOOT_RECORD.unpack(value)
    return bool(is_clean), number, clean_lsn


def _stale_log_error(store: LogStates, why: str) -> StartError:
    detail = f"the log under {store.path} is older than its directory: {why}"
    return StartError(f"{detail}; restore the newer copy", code="directory_unreadable")
