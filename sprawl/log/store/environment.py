"""The LMDB environment of a log: opening, transactions, the memory map and error translation.

Opening raises ``StartError``. ``DiskFull`` means that nothing was stored, reads still work and the
write can be retried. ``DiskFailed`` means that the node must stop. ``LogDamaged`` reports corrupt
data.

A write transaction is synced when it ends. A process opens each data file at most once. lmdb
releases the GIL whenever it touches a page. Readahead is enabled because index values are
contiguous runs of up to 64 KiB, which would otherwise fault once per 4 KiB.

LMDB's faster sync modes are not used, because they can lose the last transaction or corrupt the
tree.
"""

import contextlib
import errno
import os
import resource
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Literal, get_args

import lmdb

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
    INDEX_SCAN_COUNT,
    LOG_MAP_BYTES_MIN,
    LOG_READERS_MAX,
    LOG_REOPEN_TIMEOUT_S,
    MAP_GROW_PERCENT,
    MIB,
)
from sprawl.log.store import datafile
from sprawl.log.store.filesystem import (
    NO_SPACE_ERRNOS,
    is_rocksdb,
    sync_folder,
    unusable_path_error,
)
from sprawl.log.store.reader_table import ReaderTable
from sprawl.system import portable
from sprawl.system.clock import Clock

SkipTo = Callable[[bytes], bytes | None]
"""Returns the key at which a scan continues if it skips the given one, or else None."""

Database = Literal["log", "index", "state"]
"""The name of an LMDB database: extents, window indexes or state records."""

type Transaction = lmdb.Transaction[memoryview]
type Cursor = lmdb.Cursor[memoryview]

FOLDER_NAME: Final = "log"
DATA_NAME: Final = "data.mdb"
_META_PAGES: Final = 2
_CORRUPTION_ERRORS: Final = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
)
_SPACE_PROBE_FILE_NAME: Final = "probe"

_open_files: Final[set[tuple[int, int]]] = set()
_open_files_lock: Final = threading.Lock()


class Environment:
    """The open LMDB environment in the folder ``path``.

    ``disk_bytes_max`` is the tier's size limit (0 for none). The files are created only if
    ``is_new``. With ``is_volatile``, transactions are not synced.
    """

    def __init__(
        self,
        path: Path,
        *,
        disk_bytes_max: int,
        is_new: bool,
        clock: Clock,
        is_volatile: bool,
    ) -> None:
        self.path: Final = path
        self.is_volatile: Final = is_volatile
        self.map_bytes = max(LOG_MAP_BYTES_MIN, 2 * disk_bytes_max)
        """The current size of the memory map."""
        self.databases: dict[Database, lmdb._Database] = {}
        """The database handles. Look one up inside a transaction: reopening replaces them."""
        self._clock = clock
        self._reopen_condition = threading.Condition()
        self._reading_since_ns: dict[int, int] = {}
        # True while LMDB is closed, which includes the time of a reopen.
        self._is_lmdb_closed = True
        self._is_closed = False
        self._outer_txn: Transaction | None = None
        _check_directory(self.path, is_new=is_new)
        try:
            is_created = not self.path.exists()
            self.path.mkdir(exist_ok=True)
            folder = self.path.stat()
            self._folder_identity = (folder.st_dev, folder.st_ino)
            self._reader_table = ReaderTable(self.path)
            with _open_files_lock:
                if self._folder_identity in _open_files:
                    raise unusable_path_error(self.path, "this process has it open already")
                _open_files.add(self._folder_identity)
        except OSError as error:
            raise unusable_path_error(self.path, error.strerror or str(error)) from error
        try:
            # The log may have outgrown the initial map size, and crash recovery needs to write.
            while self.is_map_nearly_full():
                self.map_bytes *= 2
            self._reader_table.create()
            self._open()
            if is_created or is_new:
                # LMDB syncs its data file but not the directory entries.
                sync_folder(self.path)
                sync_folder(path.parent)
            self.release_dead_readers()
        except BaseException as error:
            self.close()
            if isinstance(error, lmdb.Error):
                raise unusable_path_error(self.path, str(error)) from error
            if isinstance(error, OSError):
                raise unusable_path_error(self.path, error.strerror or str(error)) from error
            raise

    # --- Lifecycle ---

    def close(self) -> None:
        """Wait for active reads and close the files. Closing twice has no effect."""
        with self._reopen_condition:
            if self._is_closed:
                return
            self._is_closed = True
        self._close_lmdb()
        # Even an unlink can fail on a full disk. The next open replaces the table.
        with contextlib.suppress(OSError):
            self._reader_table.remove()
        with _open_files_lock:
            _open_files.discard(self._folder_identity)

    def reopen(self) -> None:
        """Close and reopen the environment. A write that raises DiskFull does this itself.

        Waits for active reads and blocks new ones. Raises DiskFull if there is no space to reopen,
        and DiskFailed if the files are missing or invalid.
        """
        self._close_lmdb()
        try:
            self._open()
        except (lmdb.Error, OSError, StartError) as error:
            raise self._translate_error(error, "reopening the log") from error

    def grow_map(self) -> None:
        """Double the size of the memory map by reopening. Call on the writer thread."""
        self.map_bytes *= 2
        self.reopen()

    def grow_map_if_needed(self) -> None:
        """Double the memory map if it is nearly full. Call on the writer thread."""
        if self.is_map_nearly_full():
            self.grow_map()

    def is_map_nearly_full(self) -> bool:
        """Return whether the data file is close to the size of the memory map."""
        data = self.path / DATA_NAME
        size = data.stat().st_size if data.exists() else 0
        return 100 * size >= MAP_GROW_PERCENT * self.map_bytes

    # --- Transactions ---

    @contextlib.contextmanager
    def single_transaction(self, action: str) -> Iterator[None]:
        """Run all reads and writes of the block in one transaction, which an exception aborts.

        No other thread may use the environment meanwhile.
        """
        with self.writing(action) as txn:
            self._outer_txn = txn
            try:
                yield
            finally:
                self._outer_txn = None

    @contextlib.contextmanager
    def writing(self, action: str, size_bytes: int = 0) -> Iterator[Transaction]:
        """Open a write transaction, which is synced at the end of the ``with`` block.

        ``action`` names the operation in errors, and ``size_bytes`` estimates the data written.
        Only one thread may write at a time.
        """
        if self._outer_txn is not None:
            yield self._outer_txn
            return
        if self._is_lmdb_closed and not self._is_closed:
            # An earlier attempt to reopen failed.
            self.reopen()
        try:
            with self._lmdb.begin(write=True, buffers=True) as txn:
                yield txn
            if sys.platform == "darwin" and not self.is_volatile:
                # LMDB 0.9 writes the meta page with O_DSYNC, which leaves it in the drive's cache.
                self._lmdb.sync(True)
        except (lmdb.Error, OSError) as error:
            failure = self._translate_error(error, action, size_bytes)
            if isinstance(failure, DiskFull):
                # Until it is reopened, LMDB fails all writes, and all reads too if a meta page
                # write failed. If reopening fails, the next write retries and reads wait for that.
                with contextlib.suppress(DiskFull):
                    self.reopen()
            raise failure from error

    @contextlib.contextmanager
    def reading(self) -> Iterator[Transaction]:
        """Open a read transaction for the ``with`` block, waiting if the store is reopening."""
        if self._outer_txn is not None:
            yield self._outer_txn
            return
        token = threading.get_ident()
        try:
            with self._begin_read(token) as txn:
                yield txn
        except (lmdb.Error, OSError) as error:
            raise self._translate_error(error, "reading the log") from error
        finally:
            with self._reopen_condition:
                self._reading_since_ns.pop(token, None)
                self._reopen_condition.notify_all()

    def wait_for_active_reads(self) -> None:
        """Wait until the read transactions that are open now have ended."""
        with self._reopen_condition:
            active = set(self._reading_since_ns.items())
            self._reopen_condition.wait_for(
                lambda: active.isdisjoint(self._reading_since_ns.items())
            )

    def items(
        self, database: Database, prefix: bytes, skip_to: SkipTo | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the raw pairs whose keys start with ``prefix``, in key order.

        Uses one transaction per ``INDEX_SCAN_COUNT`` pairs. None is open while the caller runs.
        """
        start = prefix
        while True:
            found: list[tuple[bytes, bytes]] = []
            with self.reading() as txn, txn.cursor(self.databases[database]) as cursor:
                has_item = cursor.set_range(start) if start else cursor.first()
                while has_item and len(found) < INDEX_SCAN_COUNT:
                    key = bytes(cursor.key())
                    if not key.startswith(prefix):
                        break
                    if skip_to is not None and (next_key := skip_to(key)) is not None:
                        has_item = cursor.set_range(next_key)
                        continue
                    found.append((key, bytes(cursor.value())))
                    has_item = cursor.next()
            yield from found
            if len(found) < INDEX_SCAN_COUNT:
                return
            start = found[-1][0] + b"\0"

    # --- Statistics ---

    def used_bytes(self) -> int:
        """Return the size of the pages in use. LMDB reuses the file's other pages."""
        with self.reading() as txn:
            stats = [txn.stat(db) for db in (self._main_database, *self.databases.values())]
        pages = sum(s["branch_pages"] + s["leaf_pages"] + s["overflow_pages"] for s in stats)
        return (_META_PAGES + pages) * stats[0]["psize"]

    def file_bytes(self) -> int:
        """Return the size of the data file."""
        return (self.path / DATA_NAME).stat().st_size

    def release_dead_readers(self) -> int:
        """Release the reader table entries of dead processes and return their number."""
        return self._lmdb.reader_check()

    def oldest_reader_age_ns(self) -> int:
        """Return the age of the oldest active read transaction, or 0 if there is none."""
        with self._reopen_condition:
            if not self._reading_since_ns:
                return 0
            return self._clock.monotonic_ns() - min(self._reading_since_ns.values())

    # --- Internals ---

    def _open(self) -> None:
        data = self.path / DATA_NAME
        if data.exists() and data.stat().st_size:
            try:
                datafile.validate_data_file(data)
            except datafile.InvalidDataFile as error:
                raise unusable_path_error(data, str(error)) from error
        environment = lmdb.open(
            str(self.path),
            map_size=self.map_bytes,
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
            self._main_database = environment.open_db(None)
            self.databases = {
                name: environment.open_db(name.encode()) for name in get_args(Database)
            }
        except BaseException:
            environment.close()
            raise
        with self._reopen_condition:
            self._lmdb = environment
            self._is_lmdb_closed = False
            self._reopen_condition.notify_all()

    def _close_lmdb(self) -> None:
        with self._reopen_condition:
            self._reopen_condition.notify_all()
            if self._is_lmdb_closed:
                return
            self._is_lmdb_closed = True
            # Each read takes at most a second, and no new read can start.
            self._reopen_condition.wait_for(lambda: not self._reading_since_ns)
            self._lmdb.close()

    def _begin_read(self, token: int) -> Transaction:
        failed: lmdb.Environment | None = None
        while True:
            with self._reopen_condition:
                assert token not in self._reading_since_ns, "one read transaction per thread"
                environment = self._wait_until_open(failed)
                self._reading_since_ns[token] = self._clock.monotonic_ns()
            try:
                return environment.begin(buffers=True)
            except lmdb.PanicError:
                # A meta page write failed. The writer is about to reopen the store.
                failed = environment
                with self._reopen_condition:
                    del self._reading_since_ns[token]
                    self._reopen_condition.notify_all()

    def _wait_until_open(self, failed: lmdb.Environment | None) -> lmdb.Environment:
        """Wait for an open environment other than ``failed``. The caller holds ``_reopen_condition``."""

        def is_ready() -> bool:
            return self._is_closed or not (self._is_lmdb_closed or self._lmdb is failed)

        # Reopening takes milliseconds. On a full disk it is retried every second.
        if not self._reopen_condition.wait_for(is_ready, LOG_REOPEN_TIMEOUT_S):
            raise Unavailable(f"the log under {self.path} is being reopened")
        if self._is_closed:
            raise Closed(f"the log under {self.path} is closed")
        return self._lmdb

    def _translate_error(self, error: Exception, action: str, written: int = 0) -> SprawlError:
        """Map an LMDB or OS error to DiskFull, LogDamaged or DiskFailed.

        ``action`` names the operation in the message, and ``written`` is the attempted write's
        size.
        """
        number = error.errno if isinstance(error, OSError) else getattr(error, "code", 0)
        if isinstance(error, lmdb.MapFullError):
            return DiskFull(f"{action}: the map of {self.map_bytes} bytes is full")
        # LMDB reports a short write as EIO, and the write that fills a disk is short.
        if number in NO_SPACE_ERRNOS or (number == errno.EIO and self._is_out_of_space(written)):
            return DiskFull(f"{action}: no space left under {self.path}")
        if isinstance(error, _CORRUPTION_ERRORS):
            return LogDamaged(f"{action}: {error}")
        return DiskFailed(f"{action}: {error}")

    def _is_out_of_space(self, written: int) -> bool:
        """Return True if a probe shows that the data file cannot grow by ``written`` bytes."""
        probe = self.path / _SPACE_PROBE_FILE_NAME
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
            return error.errno in NO_SPACE_ERRNOS
        return False


class View:
    """A consistent view of one database. Its values are valid only inside the transaction."""

    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor

    def get(self, key: bytes) -> memoryview | None:
        """Return the value for ``key``, or None."""
        return self._cursor.value() if self._cursor.set_key(key) else None

    def has(self, key: bytes) -> bool:
        """Return whether ``key`` exists, without reading its value."""
        return bool(self._cursor.set_key(key))

    def keys(self, prefix: bytes) -> list[bytes]:
        """Return the sorted keys that start with ``prefix``, without reading their values."""
        cursor, found = self._cursor, list[bytes]()
        has_item = cursor.set_range(prefix)
        while has_item and (key := bytes(cursor.key())).startswith(prefix):
            found.append(key)
            has_item = cursor.next()
        return found

    def key_le(self, key: bytes, prefix: bytes = b"") -> bytes | None:
        """Return the greatest key <= ``key`` if it has ``prefix``, without reading its value."""
        return self._current_key(self._move_le(key), prefix)

    def key_ge(self, key: bytes, prefix: bytes) -> bytes | None:
        """Return the least key >= ``key`` if it has ``prefix``, without reading its value."""
        return self._current_key(self._cursor.set_range(key), prefix)

    def key_lt(self, key: bytes, prefix: bytes) -> bytes | None:
        """Return the greatest key < ``key`` if it has ``prefix``, without reading its value."""
        cursor = self._cursor
        return self._current_key(cursor.prev() if cursor.set_range(key) else cursor.last(), prefix)

    def _current_key(self, is_found: bool, prefix: bytes) -> bytes | None:
        return key if is_found and (key := bytes(self._cursor.key())).startswith(prefix) else None

    def seek_le(self, key: bytes, prefix: bytes = b"") -> tuple[bytes, memoryview] | None:
        """Return the entry with the greatest key <= ``key``, if it has ``prefix``."""
        return self._found(self._move_le(key), prefix)

    def _move_le(self, key: bytes) -> bool:
        cursor = self._cursor
        if cursor.set_range(key):
            return bool(bytes(cursor.key()) == key or cursor.prev())
        return bool(cursor.last())

    def seek_ge(self, key: bytes, prefix: bytes = b"") -> tuple[bytes, memoryview] | None:
        """Return the entry with the least key >= ``key``, if it has ``prefix``."""
        return self._found(self._cursor.set_range(key), prefix)

    def _found(self, is_found: bool, prefix: bytes) -> tuple[bytes, memoryview] | None:
        if not is_found or bytes(self._cursor.key()[: len(prefix)]) != prefix:
            return None
        return bytes(self._cursor.key()), self._cursor.value()


def read_closed[T](path: Path, database: Database, read: Callable[[Cursor], T]) -> T | None:
    """Run ``read`` on a closed log without modifying it. Return None if LMDB cannot read it."""
    try:
        datafile.validate_data_file(path / DATA_NAME)
        with lmdb.open(
            str(path), readonly=True, lock=False, create=False, max_dbs=3, max_spare_txns=0
        ) as environment:
            handle = environment.open_db(database.encode(), create=False)
            with environment.begin(buffers=True) as txn, txn.cursor(handle) as cursor:
                return read(cursor)
    except OSError, datafile.InvalidDataFile, lmdb.Error:
        return None


def delete_keys(cursor: Cursor, end: bytes, count_max: int) -> int:
    """Delete up to ``count_max`` keys below ``end`` without reading their values; count them."""
    count = 0
    has_item = cursor.first()
    while has_item and count < count_max and bytes(cursor.key()) < end:
        cursor.delete()
        count += 1
        has_item = bool(cursor.key())
    return count


def _check_directory(path: Path, *, is_new: bool) -> None:
    """Raise StartError if ``path`` holds a RocksDB database or an expected log is missing."""
    if is_rocksdb(path):
        raise unusable_path_error(
            path, "it is a RocksDB database, which this version does not read"
        )
    data = path / DATA_NAME
    try:
        size = data.stat().st_size
    except FileNotFoundError:
        size = 0
    except OSError as error:
        raise unusable_path_error(data, error.strerror or str(error)) from error
    if size == 0 and not is_new:
        raise unusable_path_error(data, "it is missing or empty, but there was a log")
