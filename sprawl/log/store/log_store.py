"""The LMDB store of the log. No other module imports lmdb.

It has three databases: log fragments by position, window index values, and named state records.
Each ``put_commit`` is one transaction and is synced on return. A read transaction ends with the
call that opened it. A process opens each data file at most once.

Opening raises ``StartError``. ``DiskFull`` means that nothing was stored, reads still work and the
write can be retried. ``DiskFailed`` means that the node must stop. ``LogDamaged`` reports corrupt
data.

Every call may block, so write on the committer thread and read on pool threads, never on the event
loop. lmdb releases the GIL whenever it touches a page. Readahead is enabled because values are
contiguous 64 KiB runs, which would otherwise fault once per 4 KiB.
"""

import contextlib
import errno
import os
import resource
import shutil
import struct
import sys
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, Self

import lmdb
from msgspec import Struct

from sprawl import portable
from sprawl._native import Slice, check_index_value, join_views, thin_span, window_header
from sprawl.clock import Clock
from sprawl.errors import (
    Closed,
    DiskFailed,
    DiskFull,
    LogDamaged,
    SprawlError,
    StartError,
    Unavailable,
)
from sprawl.limits import (
    DISK_VALUE_BYTES_MAX,
    INDEX_STRETCH_COUNT,
    LOG_DELETES_MAX,
    LOG_MAP_BYTES_MIN,
    LOG_READ_BYTES_MAX,
    LOG_READERS_MAX,
    LOG_REOPEN_TIMEOUT_S,
    LOG_STRETCH_BYTES,
    MAP_GROW_PERCENT,
    MIB,
)
from sprawl.log.store import datafile
from sprawl.log.store.filesystem import is_rocksdb, sync_folder
from sprawl.log.store.reader_table import ReaderTable

Item = tuple[bytes, bytes | memoryview | Slice]
"""A key and value to write."""

Database = Literal["log", "index", "state"]
"""The name of one of the store's three databases."""

FORMAT_QUEUES: Final = 6
"""The format of a log that has had a delayed message, a purge or a redrive."""

FORMAT_EXTRA_HEADERS: Final = 7
"""The format of a log that has had an extended batch or a topic with Kafka settings."""

FORMAT: Final = FORMAT_EXTRA_HEADERS
"""The newest log format.

Format 2 added the journal and format 3 added cleaned ranges.
"""

FORMAT_SHARDED: Final = 5
"""The format of a log that has pruned data or sharded subscriptions."""

FORMAT_IN_SLOTS: Final = 4
"""The format of a log that stores subscription records in their own slots."""

FOLDER_NAME: Final = "log"
DATA_NAME: Final = "data.mdb"
CUT_STATE: Final = b"cut"
"""State key: the position below which the log has been deleted, encoded by ``counter``."""

REPLICA_STATE: Final = b"replica"
"""State key: present if the log is replicated, so its unsealed tail may need truncation."""

FORMAT_STATE: Final = b"format"
_FORMAT_CLEANED: Final = 3
_FORMAT_WITH_JOURNAL: Final = 2
_FORMAT_WITHOUT_JOURNAL: Final = 1
FRAGMENT_HEADER_BYTES: Final = 16
_FRAGMENT_VERSION: Final = 1
# Marks a header-only fragment that stands for a cleaned range.
_CLEANED_VERSION: Final = 2
# Marks a sparse ("thin") fragment, from which some batches were pruned.
_THIN_VERSION: Final = 3
_FRAGMENT_HEADER: Final = struct.Struct("<B3sIQ")
assert _FRAGMENT_HEADER.size == FRAGMENT_HEADER_BYTES
_NO_ENVELOPE: Final = b"\xff\xff\xff"
_COUNTER: Final = struct.Struct("<B3xIQ")
_KEY: Final = struct.Struct(">Q")
_META_PAGES: Final = 2
_FULL: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_CORRUPT: Final = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
)
_PROBE_NAME: Final = "probe"


class LogBytes(Struct, frozen=True):
    """The contiguous log bytes ``[lsn, lsn + len(data))``."""

    lsn: int
    data: bytes


class Corruption(Struct, frozen=True):
    """An unreadable log range ``[lsn, end_lsn)`` and the reason."""

    lsn: int
    end_lsn: int
    why: str


class Cleaned(Struct, frozen=True):
    """A log range ``[lsn, end_lsn)`` whose obsolete batches were removed by cleaning."""

    lsn: int
    end_lsn: int


class Pruned(Struct, frozen=True):
    """A log range ``[lsn, end_lsn)`` whose batches were pruned because other nodes retain them."""

    lsn: int
    end_lsn: int


Absent = Corruption | Cleaned | Pruned
"""A log range whose bytes are not available locally."""


class Piece(Struct, frozen=True):
    """The log range held by one fragment (LMDB value).

    ``first_lsn`` is the position of the first entry that starts in it, or None. Markers of cleaned
    ranges and partly pruned fragments also count, and both start at an entry boundary.
    """

    lsn: int
    end_lsn: int
    first_lsn: int | None


class Rewrite(Struct, frozen=True):
    """The LMDB key-value ``items`` that replace the stored log range ``[lsn, end_lsn)``."""

    lsn: int
    end_lsn: int
    items: Sequence[Item]


@dataclass(frozen=True, slots=True)
class Cleaning:
    """The writes that remove the obsolete batches from one sealed log window.

    ``states`` and ``known`` (deduplication state, one transaction per element) checkpoint what must
    outlive the removed data. ``rewrites`` are applied next. The last transaction writes the new
    ``index`` and the ``done`` state records, and deletes the ``stale`` index keys and the ``void``
    state keys.
    """

    states: Mapping[bytes, bytes]
    rewrites: Sequence[Rewrite]
    index: Sequence[Item]
    stale: Sequence[bytes]
    done: Mapping[bytes, bytes]
    known: Sequence[Mapping[bytes, bytes]] = ()
    void: Sequence[bytes] = ()


Environments = Callable[..., lmdb.Environment]
"""Opens an LMDB environment: ``lmdb.open``, or a fault-injecting substitute in tests."""

_open_files: Final[set[tuple[int, int]]] = set()
_open_files_lock: Final = threading.Lock()


def counter(number: int, epoch: int = 0) -> bytes:
    """Encode a number for the state database, with its leader ``epoch`` if it is a sequence."""
    return _COUNTER.pack(_FRAGMENT_VERSION, epoch, number)


def counter_of(name: bytes, value: bytes) -> int:
    """Decode a value written by ``counter``. Raise LogDamaged if it is malformed."""
    if len(value) != _COUNTER.size or value[0] != _FRAGMENT_VERSION:
        raise LogDamaged(
            f"state {name.decode()} of the log is malformed, expected a version 1 counter"
        )
    number: int = _COUNTER.unpack(value)[2]
    return number


def epoch_of(value: bytes) -> int:
    """Return the epoch of a value that ``counter_of`` has validated, or 0 if it has none."""
    epoch: int = _COUNTER.unpack(value)[1]
    return epoch


def fragment_item(lsn: int, data: bytes, first_lsn: int | None) -> Item:
    """Encode the log bytes ``data`` at position ``lsn`` as an LMDB key and value.

    ``first_lsn`` is the position of the first entry that starts in ``data``, or None.
    """
    first = _NO_ENVELOPE if first_lsn is None else (first_lsn - lsn).to_bytes(3, "little")
    return _KEY.pack(lsn), _FRAGMENT_HEADER.pack(_FRAGMENT_VERSION, first, len(data), lsn) + data


def truncate_fragment(key: bytes, value: bytes, end_lsn: int) -> tuple[bytes, bytes] | None:
    """Truncate a fragment at the entry boundary ``end_lsn``. Return None if nothing remains."""
    lsn = _lsn_of(key)
    if lsn >= end_lsn:
        return None
    if _fragment_end(memoryview(key), memoryview(value)) <= end_lsn:
        return key, value
    # This cannot be a cleaned marker, because those never cross a window boundary.
    first_lsn = _first_lsn(lsn, memoryview(value))
    data = value[FRAGMENT_HEADER_BYTES : FRAGMENT_HEADER_BYTES + end_lsn - lsn]
    is_in = first_lsn is not None and first_lsn < end_lsn
    _, cut = fragment_item(lsn, data, first_lsn if is_in else None)
    return key, bytes(cut)


def cleaned_item(lsn: int, end_lsn: int) -> Item:
    """Encode the LMDB key and value that mark ``[lsn, end_lsn)`` as removed, not corrupt."""
    return _KEY.pack(lsn), _FRAGMENT_HEADER.pack(_CLEANED_VERSION, bytes(3), end_lsn - lsn, lsn)


class LogStore:
    """An open log store. Close it, or use it as a context manager.

    ``directory`` is the locked data directory and ``disk_bytes_max`` the tier's size limit (0 for
    none). A log is created only if ``is_new``, so a missing log is never mistaken for an empty one.
    With ``is_volatile``, every sync that the methods promise is skipped.
    """

    def __init__(
        self,
        directory: Path,
        *,
        disk_bytes_max: int,
        is_new: bool,
        clock: Clock,
        environments: Environments = lmdb.open,
        is_volatile: bool = False,
        name: str = FOLDER_NAME,
    ) -> None:
        self.path: Final = directory / name
        self.is_volatile: Final = is_volatile
        self._bytes_max = disk_bytes_max
        self._map_bytes = max(LOG_MAP_BYTES_MIN, 2 * disk_bytes_max)
        self._clock = clock
        self._environments = environments
        self._gate = threading.Condition()
        self._reading_since_ns: dict[int, int] = {}
        self._is_shut = True
        self._is_closed = False
        # None until the first commit.
        self._end_lsn: int | None = None
        _check_directory(self.path, is_new=is_new)
        try:
            is_made = not self.path.exists()
            self.path.mkdir(exist_ok=True)
            folder = self.path.stat()
            self._file = (folder.st_dev, folder.st_ino)
            self._readers = ReaderTable(self.path)
            with _open_files_lock:
                if self._file in _open_files:
                    raise _open_error(self.path, "this process has it open already")
                _open_files.add(self._file)
        except OSError as error:
            raise _open_error(self.path, error.strerror or str(error)) from error
        try:
            # The log may have outgrown the initial map size, and crash recovery needs to write.
            while self._is_map_short():
                self._map_bytes *= 2
            self._readers.place()
            self._open()
            self._require_format()
            if is_made or is_new:
                # LMDB syncs its data file but not the directory entries.
                sync_folder(self.path)
                sync_folder(directory)
            self.reader_check()
        except BaseException as error:
            self.close()
            if isinstance(error, lmdb.Error):
                raise _open_error(self.path, str(error)) from error
            if isinstance(error, OSError):
                raise _open_error(self.path, error.strerror or str(error)) from error
            raise

    # --- Lifecycle ---

    def close(self) -> None:
        """Wait for active reads and close the files. Closing twice has no effect."""
        with self._gate:
            if self._is_closed:
                return
            self._is_closed = True
        self._shut()
        self._readers.remove()
        with _open_files_lock:
            _open_files.discard(self._file)

    def reopen(self) -> None:
        """Close and reopen the environment. A write that raises DiskFull does this itself.

        Waits for active reads and blocks new ones. Raises DiskFull if there is no space to reopen,
        and DiskFailed if the files are missing or invalid.
        """
        self._shut()
        try:
            self._open()
        except (lmdb.Error, OSError, StartError) as error:
            raise self._translate_error(error, "reopening the log") from error
        self._end_lsn = None

    def grow_map(self) -> None:
        """Double the size of the memory map by reopening. Call on the writer thread."""
        self._map_bytes *= 2
        self.reopen()

    def grow_map_if_needed(self) -> None:
        """Double the memory map if it is nearly full. Call on the writer thread."""
        if self._is_map_short():
            self.grow_map()

    def _is_map_short(self) -> bool:
        data = self.path / DATA_NAME
        size = data.stat().st_size if data.exists() else 0
        return 100 * size >= MAP_GROW_PERCENT * self._map_bytes

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- Writes (one thread at a time) ---

    def put_commit(
        self,
        log: Sequence[Item],
        index: Iterable[Item] = (),
        *,
        deletes: Iterable[bytes] = (),
        state: Mapping[bytes, bytes] | None = None,
        state_deletes: Iterable[bytes] = (),
    ) -> None:
        """Write log fragments, index values and state records in one atomic, synced transaction.

        ``log`` must be ascending and contiguous and start at the end of the log. Only the first
        commit after opening may start beyond it. ``deletes`` are index keys to delete before
        ``index`` is written, and ``state_deletes`` are state keys. A fragment that already exists
        with the same value is skipped, because a failed commit may still have reached the disk.
        """
        self._require_open()
        end_lsn = self._contiguous_end(log)
        written = sum(len(value) for _, value in log)
        try:
            with self._full_sync(), self._environment.begin(write=True) as txn:
                if log:
                    _append(txn, self._log, log)
                for key in deletes:
                    txn.delete(key, db=self._index)
                for key, value in index:
                    written += len(value)
                    txn.put(key, value, db=self._index)
                for key, value in (state or {}).items():
                    txn.put(key, value + _state_sum(key, value), db=self._state)
                for key in state_deletes:
                    txn.delete(key, db=self._state)
        except (lmdb.Error, OSError) as error:
            raise self._write_error(error, "writing the log", written) from error
        if log:
            self._end_lsn = end_lsn

    def put_hole(self, end_lsn: int) -> None:
        """Durably extend the log to ``end_lsn``, leaving a hole that reads report as corruption."""
        # The last fragment defines the end of the log, so write one byte that starts no entry.
        lsn = end_lsn - 1
        head = _FRAGMENT_HEADER.pack(_FRAGMENT_VERSION, _NO_ENVELOPE, 1, lsn)
        self._end_lsn = None
        self.put_commit([(_KEY.pack(lsn), head + b"\0")])

    def note_journal(self) -> None:
        """Durably record that the log has a journal, so that a missing one is an error."""
        self.state_put({FORMAT_STATE: counter(_FORMAT_WITH_JOURNAL)})

    def state_put(self, states: Mapping[bytes, bytes]) -> None:
        """Write state records in one synced transaction."""
        self.put_commit((), state=states)

    def put_entries(self, database: Database, entries: Sequence[tuple[bytes, bytes]]) -> None:
        """Write raw pairs from another store's ``entries`` in one synced transaction."""
        self._require_open()
        written = sum(len(value) for _, value in entries)
        try:
            with self._full_sync(), self._environment.begin(write=True) as txn:
                for key, value in entries:
                    txn.put(key, value, db=self._database(database))
        except (lmdb.Error, OSError) as error:
            raise self._write_error(error, "copying a log", written) from error
        self._end_lsn = None

    def drop_window(self, window: int, end_lsn: int) -> Iterator[None]:
        """Delete the oldest log range, ``[window, end_lsn)``, yielding after each transaction.

        Transactions are bounded and synced. The first advances the log start to ``end_lsn``.
        Anything that a crash leaves below that position is deleted by the next call. A fragment
        that crosses ``end_lsn`` is kept.
        """
        assert window < end_lsn, f"a window from {window} to {end_lsn}"
        state = {CUT_STATE: counter(end_lsn)} if end_lsn > self.cut_lsn() else {}
        while self._delete_below(end_lsn, state):
            state = {}
            yield

    def clean_window(self, cleaning: Cleaning) -> Iterator[None]:
        """Remove a log window's obsolete batches, yielding after each synced transaction.

        A crash between transactions is safe: the old index then only lists some obsolete batches
        that no longer exist. The operation is idempotent.
        """
        # An older version would report cleaned ranges as corruption.
        self.state_put(self.raised_format(_FORMAT_CLEANED) | dict(cleaning.states))
        yield
        for states in cleaning.known:
            self.state_put(states)
            yield
        for rewrite in cleaning.rewrites:
            self.rewrite(rewrite)
            yield
        self.put_commit(
            (),
            cleaning.index,
            deletes=cleaning.stale,
            state=cleaning.done,
            state_deletes=cleaning.void,
        )
        yield

    def rewrite(self, rewrite: Rewrite, state: Mapping[bytes, bytes] | None = None) -> None:
        """Replace a range of fragments and write state records in one synced transaction."""
        start, end = _KEY.pack(rewrite.lsn), _KEY.pack(rewrite.end_lsn)
        written = sum(len(value) for _, value in rewrite.items)
        self._require_open()
        try:
            with self._full_sync(), self._environment.begin(write=True, buffers=True) as txn:
                with txn.cursor(self._log) as cursor:
                    has = cursor.set_range(start)
                    while has and bytes(cursor.key()) < end:
                        cursor.delete()
                        has = bool(cursor.key())
                for key, value in rewrite.items:
                    txn.put(key, value, db=self._log)
                for key, value in (state or {}).items():
                    txn.put(key, value + _state_sum(key, value), db=self._state)
        except (lmdb.Error, OSError) as error:
            raise self._write_error(error, "rewriting the log", written) from error

    # --- Reads ---

    def raised_format(self, number: int) -> dict[bytes, bytes]:
        """Return the state record that raises the log format to ``number``, or {} if not needed."""
        known = counter_of(FORMAT_STATE, self.state_get(FORMAT_STATE) or counter(0))
        return {FORMAT_STATE: counter(number)} if known < number else {}

    def is_readable(self) -> bool:
        """Return True if this version supports the log's format."""
        value = self.state_get(FORMAT_STATE)
        return value is not None and counter_of(FORMAT_STATE, value) <= FORMAT

    def has_journal(self) -> bool:
        """Return True if a journal has been created for this log."""
        value = self.state_get(FORMAT_STATE)
        return value is not None and counter_of(FORMAT_STATE, value) >= _FORMAT_WITH_JOURNAL

    def ends(self) -> tuple[int, int]:
        """Return the stored log positions ``[first, end)``, or ``(0, 0)`` if the log is empty.

        ``first`` may be below ``cut_lsn``. If the last fragment is a cleaned marker, ``end`` is the
        end of the newest window.
        """
        with self._reading() as txn, txn.cursor(self._log) as cursor:
            if not cursor.first():
                return 0, 0
            first = _lsn_of(cursor.key())
            cursor.last()
            lsn = _lsn_of(cursor.key())
            if len(cursor.value()) == FRAGMENT_HEADER_BYTES:
                with txn.cursor(self._index) as index:
                    sealed_lsn = _sealed_end(index)
                if sealed_lsn > lsn:
                    return first, sealed_lsn
            return first, _fragment_end(cursor.key(), cursor.value())

    def cut_lsn(self) -> int:
        """Return the position below which the log has been deleted, or 0."""
        value = self.state_get(CUT_STATE)
        return 0 if value is None else counter_of(CUT_STATE, value)

    def read_log(self, lsn: int, length: int) -> bytes:
        """Read ``length`` bytes at ``lsn``. Raise LogDamaged if any of them are absent."""
        (found,) = self.read_ranges([(lsn, length)])
        if isinstance(found, bytes):
            return found
        if isinstance(found, Pruned):
            raise _read_error(found, "they were pruned")
        raise _read_error(
            found, found.why if isinstance(found, Corruption) else "they were cleaned"
        )

    def read_ranges(self, ranges: Sequence[tuple[int, int]]) -> list[bytes | Absent]:
        """Read each ``(lsn, length)`` in one transaction.

        Each result is the bytes, or the first absent part of the range. The total length must not
        exceed ``LOG_READ_BYTES_MAX``.
        """
        total = sum(length for _, length in ranges)
        assert total <= LOG_READ_BYTES_MAX, f"{total} bytes in one read"
        with self._reading() as txn, txn.cursor(self._log) as cursor:
            return [_range(cursor, lsn, lsn + length) for lsn, length in ranges]

    def read_entries(self, entries: Sequence[tuple[int, int]]) -> list[bytes | Absent]:
        """Read indexed entries like ``read_ranges``, even if compaction has shortened them since."""
        found = self.read_ranges(entries)
        for at, data in enumerate(found):
            if isinstance(data, Cleaned) and data.lsn > (lsn := entries[at][0]):
                (found[at],) = self.read_entries([(lsn, data.lsn - lsn)])
        return found

    def iter_log(self, lsn: int, end_lsn: int | None = None) -> Iterator[LogBytes | Absent]:
        """Yield the data and absent ranges that make up ``[lsn, end_lsn)``, in order.

        ``end_lsn`` defaults to the current end of the log. No transaction is open while the caller
        runs. The yielded ranges need not align with entries.
        """
        stop = self.ends()[1] if end_lsn is None else end_lsn
        while lsn < stop:
            with self._reading() as txn, txn.cursor(self._log) as cursor:
                found = list(_stretches(cursor, lsn, min(stop, lsn + LOG_STRETCH_BYTES)))
            for part in found:
                lsn = part.lsn + len(part.data) if isinstance(part, LogBytes) else part.end_lsn
                yield part

    def iter_fragments(self, lsn: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield the log's unverified LMDB key-value pairs, from the one at or below ``lsn``.

        Uses one transaction per ``LOG_STRETCH_BYTES``. None is open while the caller runs.
        """
        start, is_first = _KEY.pack(lsn), True
        while True:
            found: list[tuple[bytes, bytes]] = []
            taken = 0
            with self._reading() as txn, txn.cursor(self._log) as cursor:
                has = _seek(cursor, start) if is_first else cursor.set_range(start)
                while has and taken < LOG_STRETCH_BYTES:
                    found.append((bytes(cursor.key()), bytes(cursor.value())))
                    taken += len(found[-1][1]) + 1
                    has = cursor.next()
            if not found:
                return
            yield from found
            start, is_first = found[-1][0] + b"\0", False

    def pieces(self, lsn: int, end_lsn: int) -> list[Piece]:
        """Return the bounds of the fragments (LMDB values) that cover ``[lsn, end_lsn)``, in order.

        Raise LogDamaged if one is missing or corrupt.
        """
        found: list[Piece] = []
        with self._reading() as txn, txn.cursor(self._log) as cursor:
            has = _seek(cursor, _KEY.pack(lsn))
            at = min(lsn, _lsn_of(cursor.key())) if has else lsn
            while has and at < end_lsn:
                start, value = _lsn_of(cursor.key()), cursor.value()
                is_plain = not (_is_cleaned(start, value) or _thin_end(start, value))
                if start != at or (is_plain and _fault(start, value)):
                    break
                at = _fragment_end(cursor.key(), value)
                found.append(Piece(start, at, _first_lsn(start, value) if is_plain else start))
                has = cursor.next()
        if at < end_lsn or found[0].end_lsn <= lsn:
            raise LogDamaged(f"no valid log fragment covers position {max(at, lsn)}")
        return found

    @contextlib.contextmanager
    def index_view(self) -> "Iterator[IndexView]":
        """Open a consistent view of the index for the duration of the ``with`` block."""
        with self._reading() as txn, txn.cursor(self._index) as cursor:
            yield IndexView(cursor)

    def index_get(self, key: bytes) -> bytes | None:
        """Return the index value for ``key``, or None."""
        return self._get("index", key)

    def index_seek_le(self, key: bytes, prefix: bytes = b"") -> tuple[bytes, bytes] | None:
        """Return the index entry with the greatest key <= ``key``, if it has ``prefix``."""
        with self.index_view() as view:
            found = view.seek_le(key, prefix)
            return None if found is None else (found[0], bytes(found[1]))

    def index_seek_ge(self, key: bytes, prefix: bytes = b"") -> tuple[bytes, bytes] | None:
        """Return the index entry with the least key >= ``key``, if it has ``prefix``."""
        with self.index_view() as view:
            found = view.seek_ge(key, prefix)
            return None if found is None else (found[0], bytes(found[1]))

    def index_iter(self, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the index entries whose keys start with ``prefix``, in key order.

        Uses one transaction per ``INDEX_STRETCH_COUNT`` entries. None is open while the caller
        runs.
        """
        return self._iter("index", prefix)

    def state_get(self, name: bytes) -> bytes | None:
        """Return a state record's value, or None. Raise LogDamaged on a checksum mismatch."""
        value = self._get("state", name)
        return None if value is None else _state_of(name, value)

    @contextlib.contextmanager
    def state_view(self) -> "Iterator[StateView]":
        """Open a consistent view of the state records for the duration of the ``with`` block."""
        with self._reading() as txn, txn.cursor(self._state) as cursor:
            yield StateView(cursor)

    def state_iter(self, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the state records whose keys start with ``prefix``, in key order."""
        for name, value in self._iter("state", prefix):
            yield name, _state_of(name, value)

    def state_names(self, prefix: bytes) -> list[bytes]:
        """Return the sorted state keys that start with ``prefix``, without reading their values."""
        return [name for name, _ in self.state_sizes(prefix)]

    def state_sizes(self, prefix: bytes) -> list[tuple[bytes, int]]:
        """Return the sorted state keys that start with ``prefix``, each with its value's size."""
        found: list[tuple[bytes, int]] = []
        with self._reading() as txn, txn.cursor(self._state) as cursor:
            has = cursor.set_range(prefix)
            while has and (name := bytes(cursor.key())).startswith(prefix):
                found.append((name, len(cursor.value())))
                has = cursor.next()
        return found

    def entries(
        self, database: Database, after: bytes, bytes_max: int
    ) -> list[tuple[bytes, bytes]]:
        """Return about ``bytes_max`` bytes of raw key-value pairs that follow key ``after``.

        The result is empty only at the end of the database.
        """
        found: list[tuple[bytes, bytes]] = []
        size = 0
        with self._reading() as txn, txn.cursor(self._database(database)) as cursor:
            has = cursor.set_range(after + b"\0") if after else cursor.first()
            while has and size < bytes_max:
                found.append((bytes(cursor.key()), bytes(cursor.value())))
                size += len(found[-1][0]) + len(found[-1][1])
                has = cursor.next()
        return found

    # --- Statistics ---

    @property
    def map_bytes(self) -> int:
        """The current size of the memory map."""
        return self._map_bytes

    def used_bytes(self) -> int:
        """Return the size of the pages in use. LMDB reuses the file's other pages."""
        with self._reading() as txn:
            stats = [txn.stat(db) for db in (self._main, self._log, self._index, self._state)]
        pages = sum(s["branch_pages"] + s["leaf_pages"] + s["overflow_pages"] for s in stats)
        return (_META_PAGES + pages) * stats[0]["psize"]

    def file_bytes(self) -> int:
        """Return the size of the data file."""
        return (self.path / DATA_NAME).stat().st_size

    def room_bytes(self) -> int:
        """Return the size that the data file can reach before its file system is full."""
        return self.file_bytes() + shutil.disk_usage(self.path).free

    def fill_ratio(self) -> float:
        """Return the used fraction of the size limit, or of the available space if unlimited."""
        used = self.used_bytes()
        if self._bytes_max:
            return used / self._bytes_max
        space = os.statvfs(self.path)
        return used / max(1, used + space.f_bavail * space.f_frsize)

    def reader_check(self) -> int:
        """Release the reader table entries of dead processes and return their number."""
        return self._environment.reader_check()

    def oldest_reader_age_ns(self) -> int:
        """Return the age of the oldest active read transaction, or 0 if there is none."""
        with self._gate:
            if not self._reading_since_ns:
                return 0
            return self._clock.monotonic_ns() - min(self._reading_since_ns.values())

    # --- Internals ---

    def _database(self, name: Database) -> lmdb._Database:
        """Return a database handle. Call inside a transaction: reopening replaces the handles."""
        return {"log": self._log, "index": self._index, "state": self._state}[name]

    @contextlib.contextmanager
    def _full_sync(self) -> Iterator[None]:
        """Flush the drive's cache after the enclosed write transaction, on macOS.

        LMDB 0.9 writes the meta page of a commit with O_DSYNC, which does not flush that cache there.
        """
        yield
        if sys.platform == "darwin" and not self.is_volatile:
            self._environment.sync(True)

    def _open(self) -> None:
        data = self.path / DATA_NAME
        if data.exists() and data.stat().st_size:
            try:
                datafile.validate_data_file(data)
            except datafile.InvalidDataFile as error:
                raise _open_error(data, str(error)) from error
        environment = self._environments(
            str(self.path),
            map_size=self._map_bytes,
            subdir=True,
            readonly=False,
            metasync=True,
            sync=not self.is_volatile,
            map_async=False,
            mode=0o700,
            create=False,
            readahead=True,
            writemap=False,
            meminit=True,
            max_readers=LOG_READERS_MAX,
            max_dbs=3,
            max_spare_txns=0,
            lock=True,
            lib_version=0,
        )
        try:
            self._main = environment.open_db(None)
            self._log = environment.open_db(b"log")
            self._index = environment.open_db(b"index")
            self._state = environment.open_db(b"state")
        except BaseException:
            environment.close()
            raise
        with self._gate:
            self._environment = environment
            self._is_shut = False
            self._gate.notify_all()

    def _shut(self) -> None:
        with self._gate:
            self._gate.notify_all()
            if self._is_shut:
                return
            self._is_shut = True
            # Each read takes at most a second, and no new read can start.
            self._gate.wait_for(lambda: not self._reading_since_ns)
            self._environment.close()

    def _require_format(self) -> None:
        value = self.state_get(FORMAT_STATE)
        if value is None:
            if self.ends() != (0, 0):
                raise _open_error(self.path, "it holds a log without a format number")
            self.state_put({FORMAT_STATE: counter(_FORMAT_WITHOUT_JOURNAL)})
            return
        require_format(self.path, value)

    @contextlib.contextmanager
    def _reading(self) -> "Iterator[lmdb.Transaction[memoryview]]":
        """Open a read transaction for the ``with`` block, waiting if the store is reopening."""
        token = threading.get_ident()
        try:
            with self._begin_read(token) as txn:
                yield txn
        except (lmdb.Error, OSError) as error:
            raise self._translate_error(error, "reading the log") from error
        finally:
            with self._gate:
                self._reading_since_ns.pop(token, None)
                self._gate.notify_all()

    def _begin_read(self, token: int) -> "lmdb.Transaction[memoryview]":
        failed: lmdb.Environment | None = None
        while True:
            with self._gate:
                assert token not in self._reading_since_ns, "one read transaction per thread"
                environment = self._opened(failed)
                self._reading_since_ns[token] = self._clock.monotonic_ns()
            try:
                return environment.begin(buffers=True)
            except lmdb.PanicError:
                # A meta page write failed. The writer is about to reopen the store.
                failed = environment
                with self._gate:
                    del self._reading_since_ns[token]
                    self._gate.notify_all()

    def _opened(self, failed: lmdb.Environment | None) -> lmdb.Environment:
        """Wait for an open environment other than ``failed``. The caller holds ``_gate``."""

        def is_ready() -> bool:
            return self._is_closed or not (self._is_shut or self._environment is failed)

        # Reopening takes milliseconds. On a full disk it is retried every second.
        if not self._gate.wait_for(is_ready, LOG_REOPEN_TIMEOUT_S):
            raise Unavailable(f"the log under {self.path} is being reopened")
        if self._is_closed:
            raise Closed(f"the log under {self.path} is closed")
        return self._environment

    def _get(self, database: Database, key: bytes) -> bytes | None:
        with self._reading() as txn:
            value = txn.get(key, db=self._database(database))
            return None if value is None else bytes(value)

    def _iter(self, database: Database, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        start = prefix
        while True:
            found: list[tuple[bytes, bytes]] = []
            with self._reading() as txn, txn.cursor(self._database(database)) as cursor:
                has = cursor.set_range(start) if start else cursor.first()
                while has and len(found) < INDEX_STRETCH_COUNT:
                    key = bytes(cursor.key())
                    if not key.startswith(prefix):
                        break
                    found.append((key, bytes(cursor.value())))
                    has = cursor.next()
            yield from found
            if len(found) < INDEX_STRETCH_COUNT:
                return
            start = found[-1][0] + b"\0"

    def _contiguous_end(self, log: Sequence[Item]) -> int:
        """Assert that the fragments continue the log without a hole, and return their end."""
        expected = self._end_lsn
        for key, value in log:
            lsn = _lsn_of(key)
            assert len(value) <= DISK_VALUE_BYTES_MAX, f"value of {len(value)} bytes"
            assert expected is None or lsn == expected, (
                f"fragment at {lsn}, the log ends at {expected}"
            )
            expected = lsn + len(value) - FRAGMENT_HEADER_BYTES
        return expected or 0

    def _delete_below(self, end_lsn: int, state: Mapping[bytes, bytes]) -> bool:
        """Write ``state`` and delete a bounded number of index entries and fragments.

        Return False if there was nothing to do.
        """
        self._require_open()
        try:
            with self._full_sync(), self._environment.begin(write=True, buffers=True) as txn:
                for key, value in state.items():
                    txn.put(key, value + _state_sum(key, value), db=self._state)
                with txn.cursor(self._index) as cursor:
                    count = _delete_keys(cursor, _KEY.pack(end_lsn), LOG_DELETES_MAX)
                with txn.cursor(self._log) as cursor:
                    # The index goes first, so that it never refers to deleted fragments.
                    count += _delete_keys(
                        cursor, _first_kept(cursor, end_lsn), LOG_DELETES_MAX - count
                    )
        except (lmdb.Error, OSError) as error:
            raise self._write_error(error, "deleting from the log", 0) from error
        return count > 0 or bool(state)

    def _require_open(self) -> None:
        """Reopen the environment if an earlier attempt failed."""
        if self._is_shut and not self._is_closed:
            self.reopen()

    def _write_error(self, error: Exception, doing: str, written: int) -> SprawlError:
        """Translate a write error, and reopen the environment if the disk is full.

        Until it is reopened, LMDB fails all writes, and all reads too if a meta page write failed.
        """
        failure = self._translate_error(error, doing, written)
        if isinstance(failure, DiskFull):
            try:
                self.reopen()
            except DiskFull:
                # The next write retries. Reads wait for that until their timeout.
                self._end_lsn = None
        return failure

    def _translate_error(self, error: Exception, doing: str, written: int = 0) -> SprawlError:
        """Map an LMDB or OS error to DiskFull, LogDamaged or DiskFailed.

        ``doing`` names the operation in the message, and ``written`` is the attempted write's size.
        """
        number = error.errno if isinstance(error, OSError) else getattr(error, "code", 0)
        if isinstance(error, lmdb.MapFullError):
            return DiskFull(f"{doing}: the map of {self._map_bytes} bytes is full")
        # LMDB reports a short write as EIO, and the write that fills a disk is short.
        if number in _FULL or (number == errno.EIO and self._has_no_room(written)):
            return DiskFull(f"{doing}: no space left under {self.path}")
        if isinstance(error, _CORRUPT):
            return LogDamaged(f"{doing}: {error}")
        return DiskFailed(f"{doing}: {error}")

    def _has_no_room(self, written: int) -> bool:
        """Return True if a probe shows that the data file cannot grow by ``written`` bytes."""
        probe = self.path / _PROBE_NAME
        try:
            at = self.file_bytes()
            soft, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
            if soft != resource.RLIM_INFINITY and at + written + MIB > soft:
                return True
            handle = os.open(probe, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                portable.preallocate(handle, written + MIB)
            finally:
                os.close(handle)
                probe.unlink()
        except OSError as error:
            return error.errno in _FULL
        return False


class IndexView:
    """A snapshot of the index. Returned values are valid only inside the ``with`` block."""

    def __init__(self, cursor: "lmdb.Cursor[memoryview]") -> None:
        self._cursor = cursor

    def get(self, key: bytes) -> memoryview | None:
        """Return the value for ``key``, or None."""
        return self._cursor.value() if self._cursor.set_key(key) else None

    def seek_le(self, key: bytes, prefix: bytes = b"") -> tuple[bytes, memoryview] | None:
        """Return the entry with the greatest key <= ``key``, if it has ``prefix``."""
        cursor = self._cursor
        if cursor.set_range(key):
            is_found = bytes(cursor.key()) == key or cursor.prev()
        else:
            is_found = cursor.last()
        return self._found(is_found, prefix)

    def seek_ge(self, key: bytes, prefix: bytes = b"") -> tuple[bytes, memoryview] | None:
        """Return the entry with the least key >= ``key``, if it has ``prefix``."""
        return self._found(self._cursor.set_range(key), prefix)

    def _found(self, is_found: bool, prefix: bytes) -> tuple[bytes, memoryview] | None:
        if not is_found or bytes(self._cursor.key()[: len(prefix)]) != prefix:
            return None
        return bytes(self._cursor.key()), self._cursor.value()


class StateView(IndexView):
    """A snapshot of the state records. Seeks raise LogDamaged on a checksum mismatch."""

    def _found(self, is_found: bool, prefix: bytes) -> tuple[bytes, memoryview] | None:
        found = super()._found(is_found, prefix)
        return found and (found[0], memoryview(_state_of(found[0], bytes(found[1]))))


def require_format(path: Path, value: bytes) -> None:
    """Raise StartError if the stored ``format`` value is not supported by this version."""
    found = counter_of(FORMAT_STATE, value)
    if not _FORMAT_WITHOUT_JOURNAL <= found <= FORMAT:
        raise _open_error(
            path, f"log format {found}; this version reads {_FORMAT_WITHOUT_JOURNAL} to {FORMAT}"
        )


def first_states(directory: Path, prefixes: Sequence[bytes]) -> list[tuple[bytes, bytes] | None]:
    """Read the first state record under each prefix from a closed log, without modifying it.

    A prefix without a record yields None. So does every prefix if the files are unreadable; opening
    the log reports the cause. Raises LogDamaged on a checksum mismatch.
    """
    path = directory / FOLDER_NAME
    try:
        datafile.validate_data_file(path / DATA_NAME)
        with lmdb.open(
            str(path), readonly=True, lock=False, create=False, max_dbs=3, max_spare_txns=0
        ) as environment:
            states = environment.open_db(b"state", create=False)
            with environment.begin(buffers=True) as txn, txn.cursor(states) as cursor:
                view = StateView(cursor)
                found = [view.seek_ge(prefix, prefix) for prefix in prefixes]
                return [entry and (entry[0], bytes(entry[1])) for entry in found]
    except (OSError, datafile.InvalidDataFile, lmdb.Error):
        return [None] * len(prefixes)


def _check_directory(path: Path, *, is_new: bool) -> None:
    """Raise StartError if ``path`` holds a RocksDB database or an expected log is missing."""
    if is_rocksdb(path):
        raise _open_error(path, "it is a RocksDB database, which this version does not read")
    data = path / DATA_NAME
    try:
        size = data.stat().st_size
    except FileNotFoundError:
        size = 0
    except OSError as error:
        raise _open_error(data, error.strerror or str(error)) from error
    if size == 0 and not is_new:
        raise _open_error(data, "it is missing or empty, but there was a log")


def _lsn_of(key: bytes | memoryview) -> int:
    """Decode a fragment key into a log position. Raise LogDamaged if it is malformed."""
    if len(key) != _KEY.size:
        raise LogDamaged(f"a key of the log has {len(key)} bytes")
    lsn: int = _KEY.unpack(key)[0]
    return lsn


def _sealed_end(index: "lmdb.Cursor[memoryview]") -> int:
    """Return the end of the newest window, or 0 if its header is missing or corrupt."""
    if not index.last() or not index.set_key(bytes(index.key()[: _KEY.size]) + b"\0"):
        return 0
    try:
        check_index_value(bytes(index.key()), bytes(index.value()))
    except LogDamaged:
        # Recovery reports the corrupt header and rebuilds it.
        return 0
    return window_header(bytes(index.value()))["end_lsn"]


def _state_sum(name: bytes, value: bytes) -> bytes:
    return zlib.crc32(value, zlib.crc32(name)).to_bytes(4, "little")


def _state_of(name: bytes, stored: bytes) -> bytes:
    """Verify and strip the checksum of a stored state value."""
    value = stored[:-4]
    if _state_sum(name, value) != stored[-4:]:
        raise LogDamaged(
            f"state {name.decode(errors='replace')} of the log has a checksum mismatch"
        )
    return value


def _append(txn: "lmdb.Transaction[bytes]", db: lmdb._Database, log: Sequence[Item]) -> None:
    with txn.cursor(db) as cursor:
        _, added = cursor.putmulti(log, overwrite=False, append=True)
        if added == len(log):
            return
        for key, value in log:
            if cursor.get(key) != bytes(value):
                lsn = _lsn_of(key)
                raise LogDamaged(
                    f"log position {lsn} is below the end and holds other bytes",
                    members={"lsn": lsn},
                )


def _delete_keys(cursor: "lmdb.Cursor[memoryview]", end: bytes, count_max: int) -> int:
    """Delete up to ``count_max`` keys below ``end`` without reading their values; count them."""
    count = 0
    has = cursor.first()
    while has and count < count_max and bytes(cursor.key()) < end:
        cursor.delete()
        count += 1
        has = bool(cursor.key())
    return count


def _first_kept(cursor: "lmdb.Cursor[memoryview]", end_lsn: int) -> bytes:
    """Return the key below which all fragments end at or before ``end_lsn``."""
    end = _KEY.pack(end_lsn)
    has = cursor.prev() if cursor.set_range(end) else cursor.last()
    is_crossing = has and _fragment_end(cursor.key(), cursor.value()) > end_lsn
    return bytes(cursor.key()) if is_crossing else end


def _stretches(
    cursor: "lmdb.Cursor[memoryview]", lsn: int, end_lsn: int
) -> Iterator[LogBytes | Absent]:
    """Yield the data and absent ranges of ``[lsn, end_lsn)``, joining adjacent data into bytes."""
    parts: list[memoryview] = []
    start = lsn
    for at, data in _walk(cursor, lsn, end_lsn):
        if not isinstance(data, memoryview):
            if parts:
                yield LogBytes(start, join_views(parts))
                parts = []
            yield data
            continue
        if not parts:
            start = at
        parts.append(data)
    if parts:
        yield LogBytes(start, join_views(parts))


def _range(cursor: "lmdb.Cursor[memoryview]", lsn: int, end_lsn: int) -> bytes | Absent:
    """Return the bytes ``[lsn, end_lsn)``, or their first absent part."""
    parts: list[memoryview] = []
    # This runs for every batch that is read, so intact, ordinary fragments bypass `_walk`.
    has = cursor.prev() if cursor.set_range(_KEY.pack(lsn + 1)) else cursor.last()
    while has:
        key, value = cursor.item()
        start = _lsn_of(key)
        stop = start + len(value) - FRAGMENT_HEADER_BYTES
        if not start <= lsn < stop or _fault(start, value):
            break
        skip = FRAGMENT_HEADER_BYTES - start
        parts.append(value[skip + lsn : skip + end_lsn])
        if stop >= end_lsn:
            return join_views(parts)
        lsn, has = stop, cursor.next()
    for _, data in _walk(cursor, lsn, end_lsn):
        if not isinstance(data, memoryview):
            return data
        parts.append(data)
    return join_views(parts)


def _walk(
    cursor: "lmdb.Cursor[memoryview]", lsn: int, end_lsn: int
) -> Iterator[tuple[int, memoryview | Absent]]:
    """Yield the data views and absent ranges that make up ``[lsn, end_lsn)``.

    The views are valid only inside the transaction.
    """
    at = lsn
    has = _seek(cursor, _KEY.pack(at))
    while at < end_lsn:
        start = _lsn_of(cursor.key()) if has else end_lsn
        if start > at or not has:
            stop = min(start, end_lsn)
            yield at, Corruption(at, stop, "no log fragment covers it")
            at = stop
            continue
        value = cursor.value()
        if _is_cleaned(start, value):
            stop = min(_fragment_end(cursor.key(), value), end_lsn)
            has = cursor.next()
            if has:
                # A corrupt length in the marker must not hide the next fragment.
                stop = min(stop, _lsn_of(cursor.key()))
            if stop > at:
                yield at, Cleaned(at, stop)
                at = stop
            continue
        if _seems_thin(value) and (span := thin_span(cursor.key(), value, at)):
            piece_end, stop, byte = span
            if at < (stop := min(stop, end_lsn)):
                yield at, Pruned(at, stop) if byte is None else value[byte : byte + stop - at]
                at = stop
            if at >= piece_end:
                has = cursor.next()
            continue
        why = _fault(start, value)
        has = cursor.next()
        if why:
            stop = min(_lsn_of(cursor.key()), end_lsn) if has else end_lsn
            if stop > at:
                yield at, Corruption(at, stop, why)
                at = stop
            continue
        stop = min(start + len(value) - FRAGMENT_HEADER_BYTES, end_lsn)
        if stop > at:
            skip = FRAGMENT_HEADER_BYTES + at - start
            yield at, value[skip : skip + stop - at]
            at = stop


def _seek(cursor: "lmdb.Cursor[memoryview]", key: bytes) -> bool:
    """Move to the greatest key <= ``key``, else to the first key. Return False if there is none."""
    if not cursor.set_range(key):
        return cursor.last()
    return bytes(cursor.key()) == key or cursor.prev() or cursor.first()


def _is_cleaned(lsn: int, value: memoryview) -> bool:
    """Return True if ``value`` is a valid marker for a cleaned range that starts at ``lsn``."""
    if len(value) != FRAGMENT_HEADER_BYTES:
        return False
    version, first, length, own_lsn = _FRAGMENT_HEADER.unpack(value)
    has_form = version == _CLEANED_VERSION and first == bytes(3) and length > 0
    return bool(has_form and own_lsn == lsn)


def _seems_thin(value: memoryview) -> bool:
    return len(value) > 0 and value[0] == _THIN_VERSION


def _thin_end(lsn: int, value: memoryview) -> int:
    """Return the end position of a valid, partly pruned log fragment, or 0 for any other value."""
    span = thin_span(_KEY.pack(lsn), value, lsn) if _seems_thin(value) else None
    return span[0] if span else 0


def _first_lsn(lsn: int, value: memoryview) -> int | None:
    """Return the position of the first entry that starts in a valid fragment, or None."""
    first = _FRAGMENT_HEADER.unpack_from(value)[1]
    return None if first == _NO_ENVELOPE else lsn + int.from_bytes(first, "little")


def _fault(lsn: int, value: memoryview) -> str:
    """Describe what is wrong with a fragment's header, or return "" if it is valid."""
    if len(value) < FRAGMENT_HEADER_BYTES:
        return f"its fragment has {len(value)} bytes"
    version, _, length, own_lsn = _FRAGMENT_HEADER.unpack_from(value)
    if version != _FRAGMENT_VERSION:
        return f"its fragment has version {version}"
    if own_lsn != lsn:
        return f"its fragment has position {own_lsn}"
    if length != len(value) - FRAGMENT_HEADER_BYTES:
        return f"its fragment has {len(value) - FRAGMENT_HEADER_BYTES} of {length} bytes"
    return ""


def _fragment_end(key: memoryview, value: memoryview) -> int:
    """Return the end position of a fragment.

    The end comes from the value's size, so a corrupt header cannot change it. The header is used
    only for cleaned markers, sparse fragments and values with an impossible size.
    """
    lsn = _lsn_of(key)
    if end_lsn := _thin_end(lsn, value):
        return end_lsn
    held = max(0, len(value) - FRAGMENT_HEADER_BYTES)
    if _is_cleaned(lsn, value) or held > DISK_VALUE_BYTES_MAX - FRAGMENT_HEADER_BYTES:
        length: int = _FRAGMENT_HEADER.unpack_from(value)[2]
        return lsn + length
    return lsn + held


def _read_error(found: Absent, why: str) -> LogDamaged:
    return LogDamaged(
        f"log positions {found.lsn} to {found.end_lsn}: {why}",
        members={"lsn": found.lsn, "end_lsn": found.end_lsn},
    )


def _open_error(path: Path, why: str) -> StartError:
    return StartError(f"cannot use {path}: {why}", code="directory_unreadable")
