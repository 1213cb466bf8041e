"""Write small commits to the journal first, and move them to LMDB later in bulk.

Data is durable when ``put`` returns, and is in the store when ``flush_journal`` returns. The store
always holds the log up to the journal's oldest live record, and the journal is rewound only after
the store has synced its contents. Large commits go straight to the store, so that their bytes are
written once. Everything except recovery runs on the committer thread.

```
 put ── small, fits ──► journal: one write, one flush
  └──── else ─────────► LMDB: what the journal holds, and this, in one transaction; rewind
```
"""

import logging
from collections.abc import Sequence
from typing import Final

from sprawl._native import CommitSignal, Engine
from sprawl.errors import LogDamaged, StartError
from sprawl.log.store.boot_records import BootHistory, clean_shutdown_lsn, last_boot_number
from sprawl.log.store.committer import Commit
from sprawl.log.store.journal import (
    JOURNAL_NAME,
    Journal,
    UnwrittenCommit,
    make_journal,
    records_to_replay,
)
from sprawl.log.store.log_store import REPLICA_STATE, LogStore
from sprawl.log.store.payloads import Buffer

_log: Final = logging.getLogger("sprawl.log")


class WriteAhead:
    """The single writer of the log. Chooses between the journal and the store for each commit."""

    def __init__(self, store: LogStore, journal: Journal) -> None:
        self._store = store
        self._journal = journal
        # Data that is in the journal but not yet in the store. The views keep its memory alive.
        self._journaled_from_lsn = 0
        self._journaled_buffers: list[Buffer] = []

    def put(self, first_lsn: int, parts: Sequence[Buffer]) -> None:
        """Make log bytes durable.

        After DiskFull nothing was written and the call can be retried.
        """
        size = sum(len(part) for part in parts)
        if self._journal.has_space(size):
            self._journal.append(first_lsn, parts, size)
            if not self._journaled_buffers:
                self._journaled_from_lsn = first_lsn
            self._journaled_buffers += parts
        else:
            self._append_to_store(
                self._journaled_from_lsn if self._journaled_buffers else first_lsn,
                [*self._journaled_buffers, *parts],
            )

    def append_engine_commits(
        self, engine: Engine, signal: CommitSignal, bytes_max: int, timeout_s: float
    ) -> UnwrittenCommit | None:
        """Journal small commits as they arrive; see ``Journal.append_engine_commits``.

        Return the commit that did not fit, if any. The caller must pass it to ``put`` next.
        """
        lsn, parts, unwritten = self._journal.append_engine_commits(
            engine, signal, bytes_max, timeout_s
        )
        if parts and not self._journaled_buffers:
            self._journaled_from_lsn = lsn
        self._journaled_buffers += parts
        return unwritten

    def flush_journal(self) -> None:
        """Copy the journaled data, if any, into the store."""
        if self._journaled_buffers:
            self._append_to_store(self._journaled_from_lsn, self._journaled_buffers)

    def _append_to_store(self, first_lsn: int, parts: Sequence[Buffer]) -> None:
        self._store.payloads.append(first_lsn, parts)
        self._journaled_buffers = []
        self._journal.rewind()


class EngineSource:
    """Supplies the committer with the engine's unwritten appends. Runs on its thread."""

    def __init__(self, engine: Engine, write_ahead: WriteAhead) -> None:
        self._engine = engine
        self._write_ahead = write_ahead

    def take_commit(self, bytes_max: int) -> Commit | None:
        """Take about ``bytes_max`` of unwritten appends, or return None if there are none."""
        taken = self._engine.take_commit(bytes_max)
        if taken is None:
            return None
        return Commit(*taken)

    def wait_for_commit(
        self, signal: CommitSignal, bytes_max: int, timeout_s: float
    ) -> Commit | None:
        """Journal small commits in native code. Return the first one that does not fit.

        Return None after ``timeout_s`` without a commit, or when ``signal.call`` interrupts the
        wait.
        """
        unwritten = self._write_ahead.append_engine_commits(
            self._engine, signal, bytes_max, timeout_s
        )
        return None if unwritten is None else Commit(*unwritten)


def open_journal(store: LogStore, boots: BootHistory) -> Journal:
    """Open or create the log's journal and replay it into the store.

    Raises StartError, without changing anything, if the journal is missing, corrupt or older than
    the log.
    """
    path = store.path / JOURNAL_NAME
    if not store.has_journal():
        make_journal(path, last_boot_number(store.state))
        store.record_journal()
    journal = Journal(path, is_volatile=store.is_volatile)
    _recover(store, journal, boots)
    return journal


def _recover(store: LogStore, journal: Journal, boots: BootHistory) -> None:
    """Replay the records that a crash left in the journal into the store."""
    if journal.boot_number < last_boot_number(store.state):
        raise StartError(
            f"cannot use {journal.path}: it is from start {journal.boot_number}, "
            f"the log is from start {last_boot_number(store.state)}; restore the newer copy",
            code="directory_unreadable",
        )
    end_lsn = max(store.payloads.bounds()[1], store.start_lsn())
    clean_lsn = clean_shutdown_lsn(store, boots)
    if clean_lsn is not None and clean_lsn > end_lsn:
        # The store lost its last bytes. The journal may hold some, but cannot account for all.
        _log.error("corrupt log: positions %d to %d are missing", end_lsn, clean_lsn)
        store.payloads.append_hole(clean_lsn)
        end_lsn = clean_lsn
    records = records_to_replay(journal.records(), end_lsn, journal.path)
    if records and clean_lsn is not None:
        raise LogDamaged(
            f"{journal.path} has records after the clean shutdown at position {end_lsn}"
        )
    # Batch the records: one transaction each could mean over a thousand syncs.
    parts: list[bytes] = []
    first_lsn = end_lsn
    for record in records:
        if record.lsn > end_lsn:
            if parts:
                store.payloads.append(first_lsn, parts)
                parts = []
            _log.error("corrupt journal: positions %d to %d are missing", end_lsn, record.lsn)
            store.payloads.append_hole(record.lsn)
            if store.state.get(REPLICA_STATE) and (
                body := journal.unverified_body(end_lsn, record.lsn - end_lsn)
            ):
                # Each entry has its own checksum, and its header tells peers which one to send.
                store.payloads.overwrite(end_lsn, body)
            first_lsn = record.lsn
        if record.data:
            parts.append(record.data)
        end_lsn = record.end_lsn
    if parts:
        store.payloads.append(first_lsn, parts)
    if journal.has_partial_record(end_lsn):
        # No end mark follows the torn record, so it was never acknowledged.
        _log.warning("discarding a torn journal record at position %d", end_lsn)
    if count := sum(bool(record.data) for record in records):
        _log.info("%d commits were replayed from the journal", count)
