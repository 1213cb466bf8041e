"""Recover the commits that a crash left only in the log files or in the journal.

A write that was cut short looks like one that was corrupted later. It counts as corruption only if
something else proves that it was synced: a later extent, a journal record or end marker, or a clean
shutdown. See docs/design/storage.md.
"""

import logging
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from sprawl.errors import DiskFailed, DiskFull, LogDamaged, StartError
from sprawl.limits import LOG_RESERVE_BYTES
from sprawl.log.recovery.lost_entries import known_corruption
from sprawl.log.recovery.scan import remove_dropped_slots
from sprawl.log.store.boot_records import BootHistory, clean_shutdown_lsn, last_boot_number
from sprawl.log.store.journal import JOURNAL_NAME, Journal, Record, make_journal, records_to_replay
from sprawl.log.store.log_store import REPLICA_STATE, LogStore
from sprawl.log.store.payloads import Corruption

_log: Final = logging.getLogger("sprawl.log")


@contextmanager
def recovering(
    store: LogStore, boots: BootHistory, prepare: Callable[[], None] = lambda: None
) -> Iterator[Journal]:
    """Bring all commits into the store, in one transaction with the writes of the ``with`` block.

    If the block raises, the stored log stays as it was, and ``store`` must be closed. Raises
    StartError if the journal is missing, corrupt or older than the log, or if the log is stale.
    ``prepare`` runs after those checks, and before the transaction.
    """
    clean_lsn = clean_shutdown_lsn(store, boots)
    journal, recovery = _open_or_create_journal(store), store.file_recovery()
    recovery.delete_spares()
    # The disk may be full, and startup has to write. The committer restores the reserve.
    store.reserve.release()
    # This only finishes a committed drop, and can be too large for one transaction.
    remove_dropped_slots(store)
    prepare()
    with store.environment.single_transaction("recovering the log"):
        try:
            records = list(journal.records())
            recovery.rebuild_extents()
            if clean_lsn is None or clean_lsn > _end_lsn(store):
                recovery.recover_tail(partial(_is_torn, store, journal, records, clean_lsn or 0))
            else:
                recovery.skip_tail()
            has_losses = _replay_journal(store, journal, records, clean_lsn)
            # An earlier boot may have found losses whose markers cleaning has removed since.
            has_losses |= any(lsn > store.start_lsn() for lsn in known_corruption(store.state, ()))
            yield journal
        except BaseException:
            recovery.delete_new_files()
            with suppress(DiskFull, DiskFailed):
                store.reserve.restore()
            raise
        recovery.release_unused_space(has_losses=has_losses)
        if shutil.disk_usage(store.path).free < LOG_RESERVE_BYTES:
            # The commit needs space, and cannot wait for the background thread.
            store.return_reclaimable_space()


def open_journal(store: LogStore, boots: BootHistory) -> Journal:
    """Bring all commits into the store, without verifying the log. Raises like ``recovering``."""
    with recovering(store, boots) as journal:
        return journal


def _open_or_create_journal(store: LogStore) -> Journal:
    path, log_boot = store.path / JOURNAL_NAME, last_boot_number(store.state)
    if not store.has_journal():
        if not (log_boot and path.exists()):
            make_journal(path, log_boot)
        store.record_journal()
    journal = Journal(path, is_volatile=store.is_volatile)
    if journal.boot_number < log_boot:
        raise StartError(
            f"cannot use {path}: it is from start {journal.boot_number}, "
            f"the log is from start {log_boot}; restore the newer copy",
            code="directory_unreadable",
        )
    return journal


def _end_lsn(store: LogStore) -> int:
    return max(store.payloads.bounds()[1], store.start_lsn())


def _is_torn(
    store: LogStore,
    journal: Journal,
    records: Sequence[Record],
    clean_lsn: int,
    lsn: int,
    end_lsn: int,
) -> bool:
    """Return whether the invalid last extent, ``[lsn, end_lsn)``, can be dropped without loss."""
    if max([clean_lsn, *(record.end_lsn for record in records)]) < end_lsn:
        store.has_discarded_commit = True
        return True
    # An extent without a commit of its own only repeats the journal's records.
    for record in records_to_replay(iter(records), lsn, journal.path):
        if record.lsn == lsn:
            lsn = record.end_lsn
    return lsn >= end_lsn


def _replay_journal(
    store: LogStore, journal: Journal, found: Sequence[Record], clean_lsn: int | None
) -> bool:
    """Append the journal's records that the store lacks. Return whether any data was lost."""
    end_lsn, has_losses = _end_lsn(store), False
    if clean_lsn is not None and clean_lsn > end_lsn:
        # The store lost its last bytes. The journal may hold some, but cannot account for all.
        _log.error("corrupt log: positions %d to %d are missing", end_lsn, clean_lsn)
        store.payloads.append_absent(Corruption(end_lsn, clean_lsn, "it is missing"))
        end_lsn, has_losses = clean_lsn, True
    records = records_to_replay(iter(found), end_lsn, journal.path)
    if records and clean_lsn is not None:
        raise LogDamaged(
            f"{journal.path} has records after the clean shutdown at position {end_lsn}"
        )
    # Batch the records: one extent each could mean over a thousand syncs.
    parts: list[bytes] = []
    first_lsn = end_lsn
    for record in records:
        if record.lsn > end_lsn:
            if parts:
                store.payloads.append(first_lsn, parts)
                parts = []
            _append_corrupt_range(store, journal, end_lsn, record.lsn)
            first_lsn, has_losses = record.lsn, True
        if record.data:
            parts.append(record.data)
        end_lsn = record.end_lsn
    if parts:
        store.payloads.append(first_lsn, parts)
    if journal.has_partial_record(end_lsn):
        # No end mark follows the torn record, so it was never acknowledged.
        _log.warning("discarding a torn journal record at position %d", end_lsn)
        store.has_discarded_commit = True
    if count := sum(bool(record.data) for record in records):
        _log.info("%d commits were replayed from the journal", count)
    return has_losses


def _append_corrupt_range(store: LogStore, journal: Journal, lsn: int, end_lsn: int) -> None:
    """Append a range that was synced, but that neither the journal nor a log file has intact."""
    _log.error("corrupt journal or log file: positions %d to %d are missing", lsn, end_lsn)
    if store.state.get(REPLICA_STATE) and (body := journal.unverified_body(lsn, end_lsn - lsn)):
        # Each entry has its own checksum, and its header tells peers which one to send.
        store.payloads.append(lsn, [body])
    else:
        store.payloads.append_absent(Corruption(lsn, end_lsn, "it is missing"))
