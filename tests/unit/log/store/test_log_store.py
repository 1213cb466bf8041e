"""The store returns exactly what was committed and reports every absent range."""

import array
import errno
import os
import random
import resource
import shutil
import signal
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import lmdb
import pytest

from sprawl.errors import Closed, DiskFailed, DiskFull, LogDamaged, StartError
from sprawl.limits import DISK_VALUE_BYTES_MAX, GIB, LOG_SCAN_BYTES, MIB
from sprawl.log.store.index_store import Item
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import Corruption, LogBytes
from sprawl.log.store.state_store import encode_counter
from tests.support.fakes.clock import ManualClock
from tests.support.storage.local import open_store

ROOT = Path(__file__).resolve().parents[4]
FULL_BYTES = DISK_VALUE_BYTES_MAX - 16


def log_bytes(lsn: int, end_lsn: int) -> bytes:
    """Return the deterministic test data for a range of positions."""
    first, last = lsn // 4, (end_lsn + 3) // 4
    whole = array.array("I", range(first, last)).tobytes()
    return whole[lsn - 4 * first : end_lsn - 4 * first]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LogStore]:
    with open_store(tmp_path) as store:
        yield store


def append(store: LogStore, lsn: int, *lengths: int) -> None:
    """Append one extent of test data for each length."""
    for length in lengths:
        store.payloads.append(lsn, [log_bytes(lsn, lsn + length)])
        lsn += length


def grow_index(store: LogStore, first: int, count: int) -> None:
    """Add ``count`` full-sized values to LMDB's data file."""
    store.put_index([(b"x%05d" % n, bytes(FULL_BYTES)) for n in range(first, first + count)])


def index_value(store: LogStore, key: bytes) -> bytes | None:
    return dict(store.index.items(key)).get(key)


def raw(directory: Path, changes: dict[bytes, bytes | None], db: bytes = b"log") -> None:
    """Modify a closed log directly through LMDB."""
    with lmdb.open(str(directory / "log"), max_dbs=3, map_size=GIB) as environment:
        handle = environment.open_db(db)
        with environment.begin(write=True, db=handle) as txn:
            for key, value in changes.items():
                if value is None:
                    assert txn.delete(key)
                else:
                    txn.put(key, value)


# --- Round trip ---


def test_commit_survives_reopening(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        append(store, 0, 100, 50)
        store.put_index([(b"k", b"v")], state={b"s": b"t"})
        append(store, 150, FULL_BYTES)
    with open_store(tmp_path) as store:
        assert store.payloads.bounds() == (0, 150 + FULL_BYTES)
        assert store.payloads.read(0, 150 + FULL_BYTES) == log_bytes(0, 150 + FULL_BYTES)
        assert index_value(store, b"k") == b"v"
        assert store.state.get(b"s") == b"t"


def test_values_may_be_memory_views(store: LogStore) -> None:
    store.payloads.append(0, [memoryview(log_bytes(0, 100)), memoryview(log_bytes(100, 150))])
    store.put_index([(b"k", memoryview(b"v"))], state={b"s": b"t"})
    assert store.payloads.read(0, 150) == log_bytes(0, 150)
    assert index_value(store, b"k") == b"v"


def test_appends_continue_after_reopening(tmp_path: Path) -> None:
    for start in range(0, 500, 100):
        with open_store(tmp_path) as store:
            append(store, start, 60, 40)
    with open_store(tmp_path) as store:
        assert store.payloads.read(0, 500) == log_bytes(0, 500)


@pytest.mark.medium
def test_reads_work_across_any_extent_boundaries(store: LogStore) -> None:
    rng = random.Random(7)
    lsn = 1_000
    while lsn < 300_000:
        lengths = [rng.choice([1, 7, 300, FULL_BYTES]) for _ in range(5)]
        append(store, lsn, *lengths)
        lsn += sum(lengths)
    ranges = []
    for _ in range(300):
        start, end = sorted(rng.randrange(1_000, lsn + 1) for _ in range(2))
        ranges.append((start, end - start))
    for (start, length), found in zip(ranges, store.payloads.read_ranges(ranges), strict=True):
        assert found == log_bytes(start, start + length)


def test_an_empty_log_has_nothing_to_read(store: LogStore) -> None:
    assert store.payloads.bounds() == (0, 0)
    assert list(store.payloads.iter_range(0)) == []
    assert store.index.seek_le(b"x") is None
    assert store.index.seek_ge(b"x") is None
    assert list(store.index.items()) == []
    assert store.payloads.read(5, 0) == b""
    with pytest.raises(LogDamaged):
        store.payloads.read(0, 1)


def test_full_scan_is_chunked(store: LogStore) -> None:
    count = 2 * LOG_SCAN_BYTES // FULL_BYTES + 3
    append(store, 0, FULL_BYTES * count)
    end = count * FULL_BYTES
    at = 5
    stretches = list(store.payloads.iter_range(at))
    assert len(stretches) == 3
    for stretch in stretches:
        assert isinstance(stretch, LogBytes)
        assert stretch.lsn == at
        assert stretch.data == log_bytes(at, at + len(stretch.data))
        at += len(stretch.data)
    assert at == end


def test_iterators_hold_no_transaction_between_chunks(store: LogStore) -> None:
    append(store, 0, FULL_BYTES * (LOG_SCAN_BYTES // FULL_BYTES + 9))
    reading = store.payloads.iter_range(0)
    next(reading)
    assert store.environment.oldest_reader_age_ns() == 0
    entries = store.index.items()
    store.put_index([(b"a", b""), (b"b", b"")])
    next(entries)
    assert store.environment.oldest_reader_age_ns() == 0


def test_identical_existing_extent_is_skipped(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        append(store, 0, 10, 10)
    with open_store(tmp_path) as store:
        append(store, 0, 10, 10, 10)
        assert store.payloads.read(0, 30) == log_bytes(0, 30)


def test_existing_bytes_are_never_overwritten(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        append(store, 0, 10, 10)
    with open_store(tmp_path) as store:
        with pytest.raises(LogDamaged, match="log position 10 is below the end"):
            store.payloads.append(10, [b"x" * 10])
        assert store.payloads.read(0, 20) == log_bytes(0, 20)


# --- Index ---


def test_index_seeks_in_both_directions(store: LogStore) -> None:
    store.put_index([(key, key.upper()) for key in (b"a1", b"a3", b"b2")])
    assert store.index.seek_le(b"a3") == (b"a3", b"A3")
    assert store.index.seek_le(b"a4") == (b"a3", b"A3")
    assert store.index.seek_le(b"zz") == (b"b2", b"B2")
    assert store.index.seek_le(b"a0") is None
    assert store.index.seek_le(b"b1", prefix=b"b") is None
    assert store.index.seek_ge(b"a2") == (b"a3", b"A3")
    assert store.index.seek_ge(b"a4", prefix=b"a") is None
    assert [key for key, _ in store.index.items(b"a")] == [b"a1", b"a3"]


def test_large_index_is_iterated_in_order(store: LogStore) -> None:
    keys = [b"p" + struct.pack(">H", n) for n in range(1_000)]
    store.put_index([(key, b"") for key in reversed(keys)] + [(b"o", b""), (b"q", b"")])
    assert [key for key, _ in store.index.items(b"p")] == keys
    store.put_index(deletes=keys[1:])
    assert [key for key, _ in store.index.items()] == [b"o", keys[0], b"q"]


# --- Windows ---


def window_entry(window: int, number: int) -> Item:
    return struct.pack(">QBQ", window, 1, number), b"x"


@pytest.fixture
def small_deletes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sprawl.log.store.log_store.LOG_DELETES_MAX", 8)


@pytest.mark.usefixtures("small_deletes")
def test_deleting_a_window_keeps_the_others(store: LogStore) -> None:
    count = 10
    append(store, 0, *[100] * (2 * count))
    store.put_index([window_entry(window, n) for window in (0, 100 * count) for n in range(count)])
    steps = list(store.drop_window(0, 100 * count))
    assert len(steps) == 3
    assert store.start_lsn() == 100 * count
    assert store.payloads.bounds() == (100 * count, 200 * count)
    assert store.payloads.read(100 * count, 100) == log_bytes(100 * count, 100 * count + 100)
    assert len(list(store.index.items())) == count
    assert list(store.drop_window(0, 100 * count)) == []


def test_extent_that_crosses_into_the_next_window_is_kept(store: LogStore) -> None:
    append(store, 0, 100, 100, 100)
    list(store.drop_window(0, 150))
    assert store.start_lsn() == 150
    assert store.payloads.bounds() == (100, 300)
    assert store.payloads.read(150, 150) == log_bytes(150, 300)


@pytest.mark.usefixtures("small_deletes")
def test_interrupted_deletion_is_completed_by_the_next(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        append(store, 0, *[500] * 12)
        store.put_index([window_entry(0, 1)])
        next(store.drop_window(0, 5_000))
        assert store.start_lsn() == 5_000
        assert 0 < store.payloads.bounds()[0] < 5_000
    with open_store(tmp_path) as store:
        list(store.drop_window(0, 5_000))
        assert store.payloads.bounds() == (5_000, 6_000)
        assert list(store.index.items()) == []


def test_used_bytes_counts_pages_in_use(store: LogStore) -> None:
    before = store.used_bytes()
    assert before < 65_536
    append(store, 0, FULL_BYTES * 64)
    assert store.used_bytes() == pytest.approx(4 * MIB, rel=0.03)
    list(store.drop_window(0, 64 * FULL_BYTES))
    assert store.used_bytes() < before + 65_536


# --- Corruption ---


def key(lsn: int) -> bytes:
    return struct.pack(">Q", lsn)


@pytest.mark.parametrize("value", [None, b"", b"SPLX" + bytes(60)])
def test_corrupt_extent_record_is_reported_and_the_rest_is_readable(
    tmp_path: Path, value: bytes | None
) -> None:
    why = "no valid extent covers it"
    with open_store(tmp_path) as store:
        append(store, 0, 200, 100, 200)
    raw(tmp_path, {key(200): value})
    with open_store(tmp_path) as store:
        assert list(store.payloads.iter_range(0)) == [
            LogBytes(0, log_bytes(0, 200)),
            Corruption(200, 300, why),
            LogBytes(300, log_bytes(300, 500)),
        ]
        assert store.payloads.read(150, 50) == log_bytes(150, 200)
        assert store.payloads.read(300, 200) == log_bytes(300, 500)
        with pytest.raises(LogDamaged, match=f"log positions 200 to 260: {why}") as caught:
            store.payloads.read(190, 70)
        assert caught.value.members == {"lsn": 200, "end_lsn": 260}
        found = store.payloads.read_ranges([(250, 10), (310, 10), (199, 2)])
        assert found == [Corruption(250, 260, why), log_bytes(310, 320), Corruption(200, 201, why)]


def test_positions_outside_the_extents_are_corruption(store: LogStore) -> None:
    append(store, 1_000, 100)
    assert store.payloads.read_ranges([(900, 150), (1_000, 150)]) == [
        Corruption(900, 1_000, "no valid extent covers it"),
        Corruption(1_100, 1_150, "no valid extent covers it"),
    ]


# --- Opening ---


def startup_error(directory: Path, **options: Any) -> str:
    with pytest.raises(StartError) as caught:
        open_store(directory, **options)
    assert caught.value.code == "directory_unreadable"
    assert "\n" not in caught.value.detail
    return caught.value.detail


@pytest.mark.parametrize("what", ["folder", "file", "bytes"])
def test_missing_log_is_detected(tmp_path: Path, what: str) -> None:
    with open_store(tmp_path) as store:
        append(store, 0, 100)
    data = tmp_path / "log/data.mdb"
    if what == "bytes":
        os.truncate(data, 0)
    else:
        data.unlink()
    if what == "folder":
        shutil.rmtree(tmp_path / "log")
    assert "it is missing or empty, but there was a log" in startup_error(tmp_path, is_new=False)
    assert not data.exists() or data.stat().st_size == 0


def test_interrupted_first_boot_can_create_the_log(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    (tmp_path / "log/data.mdb").touch()
    with open_store(tmp_path, is_new=True) as store:
        append(store, 0, 10)


def test_truncated_file_is_rejected_before_it_is_mapped(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        grow_index(store, 0, 20)
        length = store.environment.file_bytes()
    data = tmp_path / "log/data.mdb"
    for size in (length - 1, length - 4_096, length // 2, 8_192, 8_191, 5_000, 100, 1):
        os.truncate(data, size)
        before = data.read_bytes()
        detail = startup_error(tmp_path)
        assert "missing" in detail or "ends inside a meta page" in detail, size
        assert data.read_bytes() == before


def test_trailing_free_pages_may_be_missing(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        append(store, 0, 100)
        store.put_index([(b"x%05d" % n, bytes(65_520)) for n in range(700)])
        store.put_index(deletes=[b"x%05d" % n for n in range(700)])
        # Further transactions move the remaining live pages away from the end of the file.
        for n in range(8):
            store.put_index([(b"y", b"%d" % n)])
        length = store.environment.file_bytes()
    data = tmp_path / "log/data.mdb"
    os.truncate(data, length - 400 * 65_536)
    with open_store(tmp_path) as store:
        assert store.payloads.read(0, 100) == log_bytes(0, 100)
        grow_index(store, 0, 600)
        assert index_value(store, b"x00599") == bytes(FULL_BYTES)


@pytest.mark.parametrize("at", [16, 20, 4_096 + 16])
def test_corrupt_meta_page_is_rejected(tmp_path: Path, at: int) -> None:
    open_store(tmp_path).close()
    data = tmp_path / "log/data.mdb"
    content = bytearray(data.read_bytes())
    content[at] ^= 0x40
    data.write_bytes(content)
    detail = startup_error(tmp_path)
    assert "meta page is corrupt" in detail or "LMDB data format 65" in detail
    assert data.read_bytes() == content


@pytest.mark.parametrize("content", [bytes(12_288), b"SQLite format 3\0" * 1_000])
def test_non_lmdb_file_is_rejected(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "log").mkdir()
    (tmp_path / "log/data.mdb").write_bytes(content)
    assert "not an LMDB file" in startup_error(tmp_path, is_new=True)
    assert (tmp_path / "log/data.mdb").read_bytes() == content


def test_newer_lmdb_format_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    with lmdb.open(str(tmp_path / "log"), lib_version=1):
        pass
    assert "LMDB data format 3; this version reads 1" in startup_error(tmp_path)


@pytest.mark.parametrize("number", [0, 9])
def test_unsupported_log_format_is_rejected(tmp_path: Path, number: int) -> None:
    with open_store(tmp_path) as store:
        store.state.put({b"format": encode_counter(number)})
    before = (tmp_path / "log/data.mdb").read_bytes()
    assert f"log format {number}; this version reads 1 to 8" in startup_error(tmp_path)
    assert (tmp_path / "log/data.mdb").read_bytes() == before


def test_log_without_a_valid_checkpoint_is_rejected(tmp_path: Path) -> None:
    open_store(tmp_path).close()
    for value in (bytes(44), None):
        raw(tmp_path, {b"files": value})
        assert "its list of log files is corrupt" in startup_error(tmp_path)


@pytest.mark.parametrize("value", [b"", b"abc", encode_counter(7), encode_counter(7) + bytes(4)])
def test_state_checksum_mismatch_is_corruption(tmp_path: Path, value: bytes) -> None:
    with open_store(tmp_path) as store:
        store.state.put({b"good": b""})
    raw(tmp_path, {b"bad": value}, db=b"state")
    with open_store(tmp_path) as store:
        assert store.state.get(b"good") == b""
        with pytest.raises(LogDamaged, match="state bad of the log has a checksum mismatch"):
            store.state.get(b"bad")
        with pytest.raises(LogDamaged):
            list(store.state.items())


def test_rocksdb_database_is_identified(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    (tmp_path / "log/CURRENT").touch()
    (tmp_path / "log/MANIFEST-000001").touch()
    assert "it is a RocksDB database" in startup_error(tmp_path, is_new=True)
    assert not (tmp_path / "log/data.mdb").exists()


def test_log_cannot_be_opened_twice_through_a_symlink(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "alias").symlink_to("real")
    with open_store(tmp_path / "real") as store:
        assert "this process has it open already" in startup_error(tmp_path / "alias")
        append(store, 0, 10)
    with open_store(tmp_path / "alias") as store:
        assert store.payloads.bounds() == (0, 10)


def test_rejected_log_can_be_opened_after_repair(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        append(store, 0, FULL_BYTES)
    data = tmp_path / "log/data.mdb"
    content = data.read_bytes()
    os.truncate(data, 8_192)
    startup_error(tmp_path)
    data.write_bytes(content)
    with open_store(tmp_path) as store:
        assert store.payloads.bounds() == (0, FULL_BYTES)


def test_closed_log_raises_closed(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    store.close()
    store.close()
    with pytest.raises(Closed):
        store.payloads.bounds()


def test_data_file_is_not_preallocated(tmp_path: Path) -> None:
    with open_store(tmp_path, disk_bytes_max=100 * GIB) as store:
        assert store.environment.file_bytes() < MIB
        assert store.environment._lmdb.info()["map_size"] == 200 * GIB
    assert (tmp_path / "log/data.mdb").stat().st_mode & 0o077 == 0


# --- Readers ---


def test_oldest_read_age_is_reported(tmp_path: Path) -> None:
    clock = ManualClock()
    with open_store(tmp_path, clock=clock) as store:
        assert store.environment.oldest_reader_age_ns() == 0
        with store.environment.reading():
            clock.advance(700)
            assert store.environment.oldest_reader_age_ns() == 700
        assert store.environment.oldest_reader_age_ns() == 0


@pytest.mark.parametrize(
    "read",
    [
        lambda store: store.state.get(b"s"),
        lambda store: index_value(store, b"k"),
        lambda store: dict(store.state.items(b"s"))[b"s"],
    ],
)
def test_read_racing_a_reopen_uses_the_new_environment(
    store: LogStore, monkeypatch: pytest.MonkeyPatch, read: Callable[[LogStore], bytes]
) -> None:
    append(store, 0, 100)
    store.put_index([(b"k", b"v")], state={b"s": b"v"})
    begin = store.environment._begin_read

    def begin_late(token: int) -> Any:
        store.environment.reopen()
        return begin(token)

    monkeypatch.setattr(store.environment, "_begin_read", begin_late)
    assert read(store) == b"v"


def test_reopening_waits_for_reads_and_reads_wait_for_it(store: LogStore) -> None:
    append(store, 0, FULL_BYTES * 16)
    wanted = log_bytes(0, 16 * FULL_BYTES)
    is_over = threading.Event()
    failures: list[str] = []

    def read() -> None:
        while not is_over.is_set():
            if store.payloads.read(0, 16 * FULL_BYTES) != wanted:
                failures.append("other bytes")

    threads = [threading.Thread(target=read) for _ in range(3)]
    for thread in threads:
        thread.start()
    for _ in range(30):
        store.environment.reopen()
    is_over.set()
    for thread in threads:
        thread.join()
    assert failures == []


def test_entry_of_a_killed_reader_is_released(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        code = (
            "import lmdb, os, signal, sys\n"
            "environment = lmdb.open(sys.argv[1], max_dbs=3)\n"
            "reader = environment.begin()\n"
            "os.kill(os.getpid(), signal.SIGKILL)\n"
        )
        killed = subprocess.run([sys.executable, "-c", code, str(store.path)], check=False)
        assert killed.returncode == -signal.SIGKILL
        assert store.environment.release_dead_readers() == 1
        assert store.environment.release_dead_readers() == 0


# --- Failures ---


def lmdb_error(kind: type[lmdb.Error], code: int) -> lmdb.Error:
    """Build an error like those that lmdb raises."""
    error = kind("mdb_txn_commit")
    error.code = code  # type: ignore[misc]
    return error


class FailingTransaction:
    """A write transaction that aborts and raises instead of committing."""

    def __init__(self, transaction: Any, error: Exception) -> None:
        self._transaction, self._error = transaction, error

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transaction, name)

    def __enter__(self) -> Any:
        return self._transaction

    def __exit__(self, *_: object) -> None:
        self._transaction.abort()
        raise self._error


class FailingEnvironment:
    """An environment whose next write transactions fail with ``errors``."""

    errors: list[Exception]

    def __init__(self, environment: Any, errors: list[Exception]) -> None:
        self._environment, self.errors = environment, errors

    def __getattr__(self, name: str) -> Any:
        return getattr(self._environment, name)

    def begin(self, *arguments: Any, **options: Any) -> Any:
        transaction = self._environment.begin(*arguments, **options)
        if options.get("write") and self.errors:
            return FailingTransaction(transaction, self.errors.pop(0))
        return transaction


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (lmdb_error(lmdb.DiskError, errno.ENOSPC), DiskFull),
        (lmdb_error(lmdb.Error, errno.EDQUOT), DiskFull),
        (lmdb_error(lmdb.Error, errno.EFBIG), DiskFull),
        (lmdb_error(lmdb.MapFullError, -30792), DiskFull),
        (lmdb_error(lmdb.Error, errno.EIO), DiskFailed),
        (lmdb_error(lmdb.Error, errno.EROFS), DiskFailed),
        (lmdb_error(lmdb.PanicError, -30795), DiskFailed),
        (lmdb_error(lmdb.CorruptedError, -30796), LogDamaged),
        (OSError(errno.EIO, "Input/output error"), DiskFailed),
    ],
)
def test_commit_errors_are_classified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, kind: type[Exception]
) -> None:
    errors: list[Exception] = []
    original_open = lmdb.open
    monkeypatch.setattr(
        lmdb, "open", lambda *a, **o: FailingEnvironment(original_open(*a, **o), errors)
    )
    with open_store(tmp_path) as store:
        append(store, 0, 100)
        errors.append(error)
        with pytest.raises(kind) as caught:
            append(store, 100, 100)
        assert type(caught.value) is kind
        assert caught.value.__cause__ is error
        errors.append(error)
        with pytest.raises(kind):
            store.put_index([(b"k", b"v")], state={b"s": b"t"})
        assert store.state.get(b"s") is None
        assert store.payloads.bounds() == (0, 100)
        assert index_value(store, b"k") is None


def fill(store: LogStore, lsn: int, count: int) -> int:
    """Commit ``count`` times ``FULL_BYTES`` at a time until the disk is full. Return the log's end."""
    for _ in range(1_000):
        try:
            append(store, lsn, FULL_BYTES * count)
        except DiskFull:
            return lsn
        lsn += count * FULL_BYTES
    raise AssertionError("the disk never filled")


def test_commit_succeeds_after_the_file_size_limit_is_raised(tmp_path: Path) -> None:
    with open_store(tmp_path) as store:
        append(store, 0, FULL_BYTES * 4)
        soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(
            resource.RLIMIT_FSIZE, (store.environment.file_bytes() + 3 * MIB + 100, hard)
        )
        try:
            lsn = 4 * FULL_BYTES
            lsn = fill(store, lsn, 7)
            assert lsn > 4 * FULL_BYTES
            assert store.payloads.read(0, lsn) == log_bytes(0, lsn)
            with pytest.raises(DiskFull):
                append(store, lsn, FULL_BYTES * 7)
            assert store.payloads.bounds() == (0, lsn)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        append(store, lsn, FULL_BYTES * 7)
        assert store.payloads.read(0, lsn + 7 * FULL_BYTES) == log_bytes(0, lsn + 7 * FULL_BYTES)


@pytest.mark.needs("small-mount")
def test_full_file_system_rejects_writes_serves_reads_and_recovers(tmp_path: Path) -> None:
    mount = ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(tmp_path)]
    subprocess.run(mount, check=True)
    try:
        with open_store(tmp_path) as store:
            append(store, 0, 100)
            filler = tmp_path / "filler"
            filler.write_bytes(bytes(4 * MIB + 1_000))
            lsn = fill(store, 100, 5)
            assert store.payloads.read(0, lsn) == log_bytes(0, lsn)
            filler.unlink()
            append(store, lsn, FULL_BYTES * 5)
            assert store.payloads.read(0, lsn + 5 * FULL_BYTES) == log_bytes(
                0, lsn + 5 * FULL_BYTES
            )
    finally:
        subprocess.run(["umount", "-l", str(tmp_path)], check=True)


INJECTED = """
import sys
from pathlib import Path
from sprawl.system.clock import SystemClock
from sprawl.errors import SprawlError
from sprawl.log.store.log_store import LogStore
store = LogStore(Path(sys.argv[1]), disk_bytes_max=0, is_new=True, clock=SystemClock())
lsn = 0
for _ in range(12):
    try:
        store.payloads.append(lsn, [bytes(60_000)])
        lsn += 60_000
    except SprawlError as error:
        print(type(error).__name__, store.payloads.bounds() == (0, lsn), flush=True)
        if type(error).__name__ == "DiskFailed":
            break
print(store.payloads.bounds()[1] == lsn, len(store.payloads.read(0, lsn)) == lsn)
"""


@pytest.mark.needs("strace")
@pytest.mark.parametrize(
    ("call", "error", "reported"),
    [
        ("fdatasync", "EIO", "DiskFailed True"),
        ("fdatasync", "ENOSPC", "DiskFull True"),
        ("pwrite64", "ENOSPC", "DiskFull True"),
        ("pwritev", "ENOSPC", "DiskFull True"),
    ],
)
@pytest.mark.medium
@pytest.mark.parametrize("when", [10, 11, 12])
def test_failed_system_call_stores_nothing(
    tmp_path: Path, call: str, error: str, reported: str, when: int
) -> None:
    """The failures hit the log file, and both the data pages and the meta pages of LMDB."""
    inject = f"inject={call}:error={error}:when={when}"
    command = ["strace", "-f", "-o", str(tmp_path / "trace"), "-e", f"trace={call}", "-e", inject]
    command += [sys.executable, "-c", INJECTED, str(tmp_path)]
    ended = subprocess.run(command, check=True, capture_output=True, text=True, cwd=ROOT)
    assert "(INJECTED)" in (tmp_path / "trace").read_text()
    assert ended.stdout.splitlines() == [reported, "True True"], ended.stderr


WRITER = """
import os
import sys
from pathlib import Path
sys.path.insert(0, sys.argv[3])
from sprawl.system.clock import SystemClock
from sprawl.log.store.log_store import LogStore
store = LogStore(Path(sys.argv[1]), disk_bytes_max=0, is_new=sys.argv[2] == "0", clock=SystemClock())
lsn = store.payloads.bounds()[1]
while True:
    parts = [bytes(length) for length in (1, 5_000, 65_504, 65_504, 77)]
    store.payloads.append(lsn, parts)
    lsn += sum(map(len, parts))
    store.put_index([(b"%020d" % lsn, b"")], state={b"end": b"%020d" % lsn})
    os.write(1, b"%d\\n" % lsn)
"""


@pytest.mark.medium
def test_commits_are_durable_and_atomic_under_sigkill(
    tmp_path: Path,
) -> None:
    rng = random.Random(4)
    commit_bytes = 1 + 5_000 + 2 * 65_504 + 77
    reported = 0
    for turn in range(6):
        arguments = [sys.executable, "-c", WRITER, str(tmp_path), str(turn), str(ROOT)]
        with subprocess.Popen(arguments, stdout=subprocess.PIPE) as writer:
            assert writer.stdout is not None
            for _ in range(rng.randrange(3, 40)):
                reported = int(writer.stdout.readline())
            writer.kill()
            for line in writer.stdout:
                if line.endswith(b"\n"):
                    reported = int(line)
        with open_store(tmp_path) as store:
            first, end = store.payloads.bounds()
            assert first == 0
            assert reported <= end
            assert end % commit_bytes == 0
            assert end - reported in (0, commit_bytes)
            # The index and the state record are one transaction, which follows the append.
            indexed = [key for key, _ in store.index.items()]
            assert store.state.get(b"end") == indexed[-1]
            assert reported <= int(indexed[-1]) <= end
            assert all(isinstance(part, LogBytes) for part in store.payloads.iter_range(0))


def test_map_growth_does_not_disturb_readers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sprawl.log.store.environment.LOG_MAP_BYTES_MIN", MIB)
    reads: list[int] = []
    wrong: list[object] = []
    stop = threading.Event()

    def read(store: LogStore, seed: int) -> None:
        draw, count = random.Random(seed), 0
        # Yield the GIL to the writer, which reacquires it for every page.
        while not stop.wait(0.002):
            _, end = store.payloads.bounds()
            lsn = draw.randrange(end)
            length = min(end - lsn, draw.randrange(1, 4 * FULL_BYTES))
            try:
                if store.payloads.read(lsn, length) != log_bytes(lsn, lsn + length):
                    wrong.append((lsn, length))
            except Exception as error:  # noqa: BLE001 - reported by the main thread
                wrong.append(error)
            count += 1
        reads.append(count)

    with open_store(tmp_path) as store:
        assert store.environment.map_bytes == MIB
        append(store, 0, FULL_BYTES)
        readers = [threading.Thread(target=read, args=(store, seed)) for seed in range(2)]
        for reader in readers:
            reader.start()
        count = rejected = 0
        while store.environment.map_bytes < 16 * MIB:
            try:
                grow_index(store, count, 5)
                count += 5
            except DiskFull:
                rejected += 1
                store.environment.grow_map()
        stop.set()
        for reader in readers:
            reader.join(60)
        assert not wrong, wrong[:3]
        assert rejected == 4 and len(reads) == 2 and min(reads) > 0
        while not store.environment.is_map_nearly_full():
            grow_index(store, count, 1)
            count += 1
    with open_store(tmp_path) as store:
        # Write immediately after opening, as recovery does.
        grow_index(store, count, 80)
        assert len(list(store.index.items())) == count + 80
