"""Open the three parts of a stored log, and run the transactions that span them.

Every call may block, so write on the committer thread and read on pool threads, never on the event
loop. A write is synced when it returns, and a read transaction ends with the call that opened it.
See ``environment`` for the errors.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from sprawl.clock import Clock
from sprawl.limits import LOG_DELETES_MAX
from sprawl.log.store.environment import FOLDER_NAME, Database, Environment
from sprawl.log.store.filesystem import unusable_path_error
from sprawl.log.store.fragments.fragment_store import FragmentStore
from sprawl.log.store.index_store import IndexStore, Item
from sprawl.log.store.payloads import PayloadStore, Rewrite
from sprawl.log.store.state_store import StateStore, decode_counter, encode_counter

FORMAT_QUEUES: Final = 6
"""The format of a log that has had a delayed message, a purge or a redrive."""

FORMAT_EXTRA_HEADERS: Final = 7
"""The format of a log that has had an extended batch or a topic with Kafka settings."""

FORMAT: Final = FORMAT_EXTRA_HEADERS
"""The newest log format.

Format 2 added the journal and format 3 cleaned ranges. Only earlier versions write 4 and 5.
"""

LOG_START_STATE: Final = b"cut"
"""State key: a counter with the position below which the log has been deleted."""

REPLICA_STATE: Final = b"replica"
"""State key: present if the log is replicated, so its unsealed tail may need truncation."""

FORMAT_STATE: Final = b"format"
_FORMAT_CLEANED: Final = 3
_FORMAT_WITH_JOURNAL: Final = 2
_FORMAT_WITHOUT_JOURNAL: Final = 1


@dataclass(frozen=True, slots=True)
class CleaningWrites:
    """The writes that remove the obsolete batches from one sealed window, in order.

    Attributes:
        checkpoint: State records that must outlive the removed data.
        dedup_checkpoint: The same for deduplication, with one transaction per element.
        rewrites: The changes to the payloads.
        index: The new index, which replaces the ``stale_keys`` in the last transaction.
        final_states: Written in the last transaction, which also deletes ``final_deletes``.
    """

    checkpoint: Mapping[bytes, bytes]
    rewrites: Sequence[Rewrite]
    index: Sequence[Item]
    stale_keys: Sequence[bytes]
    final_states: Mapping[bytes, bytes]
    final_deletes: Sequence[bytes]
    dedup_checkpoint: Sequence[Mapping[bytes, bytes]] = ()


class LogStore:
    """An open log: its ``payloads``, ``index`` and ``state``. Close it, or use it in ``with``.

    ``directory`` is the locked data directory and ``disk_bytes_max`` the tier's size limit (0 for
    none). A log is created only if ``is_new``, so a missing log is never mistaken for an empty one.
    With ``is_volatile``, nothing is synced.
    """

    def __init__(
        self,
        directory: Path,
        *,
        disk_bytes_max: int,
        is_new: bool,
        clock: Clock,
        is_volatile: bool = False,
        name: str = FOLDER_NAME,
    ) -> None:
        self.path: Final = directory / name
        self.is_volatile: Final = is_volatile
        self.environment: Final = Environment(
            self.path,
            disk_bytes_max=disk_bytes_max,
            is_new=is_new,
            clock=clock,
            is_volatile=is_volatile,
        )
        self.state: Final = StateStore(self.environment)
        self.index: Final = IndexStore(self.environment)
        self.payloads: Final[PayloadStore] = FragmentStore(self.environment, self.index)
        try:
            self._require_format()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Wait for active reads and close the files. Closing twice has no effect."""
        self.environment.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start_lsn(self) -> int:
        """Return the position below which the log has been deleted, or 0."""
        return self.state.get_counter(LOG_START_STATE)

    # --- Transactions that span several parts (one thread at a time) ---

    def put_index(
        self,
        items: Sequence[Item] = (),
        *,
        deletes: Iterable[bytes] = (),
        state: Mapping[bytes, bytes] | None = None,
        state_deletes: Iterable[bytes] = (),
    ) -> None:
        """Write index values and state records in one transaction.

        ``deletes`` are index keys to delete before ``items`` are written, and ``state_deletes`` are
        state keys.
        """
        size_bytes = sum(len(value) for _, value in items)
        with self.environment.writing("writing the log", size_bytes) as txn:
            self.index.write(txn, items, deletes)
            self.state.write(txn, state or {}, state_deletes)

    def rewrite(self, rewrite: Rewrite, state: Mapping[bytes, bytes] | None = None) -> None:
        """Apply a planned rewrite of the payloads and write state records in one transaction."""
        with self.environment.writing("rewriting the log", rewrite.size_bytes) as txn:
            self.payloads.rewrite(txn, rewrite)
            self.state.write(txn, state or {})

    def drop_window(self, first_lsn: int, end_lsn: int) -> Iterator[None]:
        """Delete the oldest range, ``[first_lsn, end_lsn)``, yielding after each transaction.

        Transactions are bounded. The first advances ``start_lsn`` to ``end_lsn``. Anything that a
        crash leaves below that position is deleted by the next call.
        """
        assert first_lsn < end_lsn, f"a window from {first_lsn} to {end_lsn}"
        state = {LOG_START_STATE: encode_counter(end_lsn)} if end_lsn > self.start_lsn() else {}
        while True:
            with self.environment.writing("deleting from the log") as txn:
                self.state.write(txn, state)
                # The index goes first, so that it never refers to deleted payloads.
                count = self.index.drop(txn, end_lsn, LOG_DELETES_MAX)
                count += self.payloads.drop(txn, end_lsn, LOG_DELETES_MAX - count)
            if not (count or state):
                return
            state = {}
            yield

    def clean_window(self, cleaning: CleaningWrites) -> Iterator[None]:
        """Remove a window's obsolete batches, yielding after each transaction.

        A crash between transactions is safe: the old index then only lists some obsolete batches
        that no longer exist. The operation is idempotent.
        """
        # An older version would report cleaned ranges as corruption.
        self.state.put(self.raised_format(_FORMAT_CLEANED) | dict(cleaning.checkpoint))
        yield
        for states in cleaning.dedup_checkpoint:
            self.state.put(states)
            yield
        for rewrite in cleaning.rewrites:
            self.rewrite(rewrite)
            yield
        self.put_index(
            cleaning.index,
            deletes=cleaning.stale_keys,
            state=cleaning.final_states,
            state_deletes=cleaning.final_deletes,
        )
        yield

    def put_raw(self, database: Database, items: Sequence[tuple[bytes, bytes]]) -> None:
        """Write keys and values as LMDB stores them, from the backup of an older version."""
        environment = self.environment
        with environment.writing("copying a log", sum(len(value) for _, value in items)) as txn:
            for key, value in items:
                txn.put(key, value, db=environment.databases[database])

    # --- Format ---

    def raised_format(self, number: int) -> dict[bytes, bytes]:
        """Return the state record that raises the log format to ``number``, or {} if not needed."""
        is_lower = self.state.get_counter(FORMAT_STATE) < number
        return {FORMAT_STATE: encode_counter(number)} if is_lower else {}

    def has_journal(self) -> bool:
        """Return True if a journal has been created for this log."""
        return self.state.get_counter(FORMAT_STATE) >= _FORMAT_WITH_JOURNAL

    def record_journal(self) -> None:
        """Record that the log has a journal, so that a missing one is an error."""
        self.state.put({FORMAT_STATE: encode_counter(_FORMAT_WITH_JOURNAL)})

    def _require_format(self) -> None:
        if (value := self.state.get(FORMAT_STATE)) is not None:
            require_format(self.path, value)
        elif self.payloads.bounds() != (0, 0):
            raise unusable_path_error(self.path, "it holds a log without a format number")
        else:
            self.state.put({FORMAT_STATE: encode_counter(_FORMAT_WITHOUT_JOURNAL)})


def require_format(path: Path, value: bytes) -> None:
    """Raise StartError if the stored ``format`` value is not supported by this version."""
    found = decode_counter(FORMAT_STATE, value)
    if not _FORMAT_WITHOUT_JOURNAL <= found <= FORMAT:
        raise unusable_path_error(
            path, f"log format {found}; this version reads {_FORMAT_WITHOUT_JOURNAL} to {FORMAT}"
        )
