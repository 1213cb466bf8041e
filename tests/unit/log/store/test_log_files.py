"""Log files are rewritten, recycled and returned to the file system without disturbing readers."""

import errno
import os
import shutil
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path

import pytest

from sprawl.errors import LogDamaged, Unavailable
from sprawl.limits import GIB, LOG_FILE_BYTES_MIN, LOG_OPEN_FILES_MAX, LOG_RECLAIM_DELAY_S, MIB
from sprawl.log.store.files.layout import read_file_header
from sprawl.log.store.files.space import FileSpace
from sprawl.log.store.payloads import Cleaned, Corruption, Pruned
from sprawl.system import portable
from sprawl.system.clock import SECOND_NS
from tests.models.log import envelopes
from tests.support.fakes.clock import ManualClock
from tests.support.storage.local import open_store
from tests.support.storage.payloads import corrupt_ranges, extent_at, flip_byte

VALUE = b"v" * 10_000
SIZE = len(envelopes(1, 0, VALUE)[0])
PER_EXTENT = 20


class Log:
    """A store with the smallest files, whose background work the test does itself."""

    def __init__(self, directory: Path) -> None:
        self.clock = ManualClock()
        self.store = open_store(directory, disk_bytes_max=MIB, clock=self.clock)
        self.payloads, self.space = self.store.payloads, self.store.files.space
        self.entries: list[bytes] = []

    @property
    def end_lsn(self) -> int:
        return len(self.entries) * SIZE

    def append(self, extents: int = 1) -> None:
        for _ in range(extents):
            self.space.prepare_append_file()
            entries = envelopes(PER_EXTENT, len(self.entries), VALUE)
            self.payloads.append(self.end_lsn, entries)
            self.entries += entries

    def drop(self, end_lsn: int) -> None:
        list(self.store.drop_window(0, end_lsn))

    def inodes(self) -> set[int]:
        return {path.stat().st_ino for path in self.space.folder.iterdir()}

    def allocated_bytes(self) -> int:
        return sum(path.stat().st_blocks * 512 for path in self.space.folder.iterdir())

    def read(self, number: int) -> object:
        return self.payloads.read_ranges([(number * SIZE, SIZE)])[0]


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    log = Log(tmp_path)
    yield log
    log.store.close()


@pytest.fixture
def busy_log(log: Log, monkeypatch: pytest.MonkeyPatch) -> Log:
    """A log that keeps released space for reuse, as that of a running node does."""
    monkeypatch.setattr(FileSpace, "_run", lambda _: None)
    log.space.start()
    log.store.limit_reclaimable_bytes(GIB)
    return log


def ranges_of(numbers: range) -> list[tuple[int, int]]:
    return [(number * SIZE, (number + 1) * SIZE) for number in numbers]


# --- Space ---


def test_files_are_recycled_while_retention_deletes(busy_log: Log) -> None:
    log = busy_log
    log.append(20)
    inodes: list[set[int]] = []
    for _ in range(8):
        log.drop(log.end_lsn - 10 * PER_EXTENT * SIZE)
        log.append(5)
        inodes.append(log.inodes())
    assert inodes[-1] == inodes[0]
    first = log.store.start_lsn()
    assert log.payloads.read(first, log.end_lsn - first) == b"".join(log.entries)[first:]
    assert corrupt_ranges(log.payloads, first, log.end_lsn) == []


def test_files_that_are_released_together_share_the_sync_before_their_reuse(
    busy_log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = busy_log
    log.append(25)
    log.drop(log.end_lsn)
    before = {path.stat().st_ino: read_file_header(path) for path in log.space.folder.iterdir()}
    reused_at_sync: list[int] = []

    def record_sync(folder: Path) -> None:
        headers = {path.stat().st_ino: read_file_header(path) for path in folder.iterdir()}
        reused_at_sync.append(sum(headers[inode] != old for inode, old in before.items()))

    monkeypatch.setattr("sprawl.log.store.files.space.sync_folder", record_sync)
    log.append(15)
    # One sync precedes the first new header, and one makes each new name durable.
    assert reused_at_sync == [0, 1, 2, 3]


def test_a_log_at_its_limit_keeps_the_files_that_it_releases(busy_log: Log) -> None:
    log = busy_log
    log.append(20)
    log.store.limit_reclaimable_bytes(log.space.usage.reclaimable_bytes() + LOG_FILE_BYTES_MIN // 2)
    inodes = log.inodes()
    log.drop(log.end_lsn)
    log.space.reclaimer.reclaim(keeps_recent=True)
    assert log.inodes() == inodes


@pytest.mark.parametrize("cause", ["delay", "limit", "close"])
def test_deleted_data_leaves_the_file_system(busy_log: Log, cause: str) -> None:
    log = busy_log
    log.append(20)
    log.drop(log.end_lsn)
    # The newest extent goes into a recycled file.
    log.append(6)
    log.drop(log.end_lsn)
    log.space.reclaimer.reclaim(keeps_recent=True)
    assert log.space.usage.used_bytes == 0
    assert log.allocated_bytes() > 2 * LOG_FILE_BYTES_MIN
    if cause == "delay":
        log.clock.advance(LOG_RECLAIM_DELAY_S * SECOND_NS)
    elif cause == "limit":
        log.store.limit_reclaimable_bytes(0)
    else:
        log.store.close()
    log.space.reclaimer.reclaim(keeps_recent=True)
    assert log.allocated_bytes() <= 16_384
    assert not any(VALUE[:100] in path.read_bytes() for path in log.space.folder.iterdir())


def test_hard_linked_copy_is_neither_punched_nor_recycled(busy_log: Log, tmp_path: Path) -> None:
    log, copy = busy_log, tmp_path / "copy"
    log.append(5)
    shutil.copytree(log.space.folder, copy, copy_function=os.link)
    oldest = min(copy.iterdir())
    before = oldest.read_bytes()
    log.drop(PER_EXTENT * SIZE)
    log.space.reclaimer.reclaim()
    log.append(10)
    log.drop(log.end_lsn)
    log.append(10)
    assert oldest.read_bytes() == before


def test_restart_reclaims_what_a_crash_left_but_no_foreign_file(
    busy_log: Log, tmp_path: Path
) -> None:
    log, crashed = busy_log, tmp_path / "crashed"
    log.append(12)
    log.drop(7 * PER_EXTENT * SIZE)
    staged = log.payloads.stage_relocation((log.store.start_lsn(), log.end_lsn))
    assert staged is not None
    shutil.copytree(log.store.path, crashed / "log")

    def recover() -> int:
        with open_store(crashed) as store:
            recovery = store.file_recovery()
            recovery.delete_spares()
            recovery.release_unused_space(has_losses=False)
            assert store.payloads.read(log.end_lsn - SIZE, SIZE) == log.entries[-1]
        return sum(path.stat().st_blocks * 512 for path in (crashed / "log/files").iterdir())

    assert recover() < 1.1 * 5 * PER_EXTENT * SIZE
    foreign = crashed / "log/files" / f"{99:020}"
    foreign.write_bytes(b"not a log file")
    recover()
    assert foreign.exists()


def test_open_descriptors_are_bounded(log: Log) -> None:
    log.append(4)
    before = len(list(Path("/dev/fd").iterdir()))
    for number in range(LOG_OPEN_FILES_MAX + 10):
        log.store.rewrite(
            log.payloads.stage_cleaning(
                (number * SIZE, (number + 1) * SIZE), [], {number * SIZE: log.entries[number]}
            )
        )
    assert log.payloads.read(0, log.end_lsn) == b"".join(log.entries)
    assert len(log.space.numbers()) > LOG_OPEN_FILES_MAX
    assert len(list(Path("/dev/fd").iterdir())) <= before + LOG_OPEN_FILES_MAX


# --- Readers ---


@pytest.mark.parametrize("change", ["drop", "relocate"])
def test_read_is_repeated_if_its_file_is_reused_meanwhile(busy_log: Log, change: str) -> None:
    log, results = busy_log, list[object]()
    log.append(6)
    assert log.read(0) == log.entries[0]

    def read(reader) -> object:
        if not results:
            if change == "drop":
                log.drop(log.end_lsn)
            else:
                log.store.rewrite(log.payloads.stage_relocation((0, log.end_lsn)))
            log.append(10)
        results.append(reader.read([(0, SIZE)])[0])
        return results[-1]

    found = log.payloads.with_extents([(0, SIZE)], read)
    assert len(results) == 2
    assert (found == log.entries[0]) if change == "relocate" else not isinstance(found, bytes)


@pytest.mark.parametrize("fault", ["missing", "truncated", "swapped"])
def test_unreadable_file_is_corruption_and_only_repair_gives_it_up(log: Log, fault: str) -> None:
    log.append(10)
    path, other = (
        log.space.path(extent_at(log.store, at).file_number) for at in (0, log.end_lsn - 1)
    )
    if fault == "missing":
        path.unlink()
    elif fault == "truncated":
        os.truncate(path, 8_192)
    else:
        shutil.copy(other, path)
    assert isinstance(log.read(1), Corruption)
    assert corrupt_ranges(log.payloads, 0, log.end_lsn)[0][0] == 0
    with pytest.raises(LogDamaged, match="cannot be read"):
        log.payloads.stage_relocation((0, SIZE))
    log.store.overwrite({SIZE: log.entries[1]})
    assert log.read(1) == log.entries[1]
    assert isinstance(log.read(2), Corruption)
    assert corrupt_ranges(log.payloads, 0, 3 * SIZE) == [(0, SIZE), (2 * SIZE, 3 * SIZE)]


# --- Rewrites ---


def test_pruned_entries_are_refilled_at_their_positions(log: Log) -> None:
    log.append(3)
    whole, gone, used = (0, log.end_lsn), range(1, 60, 2), log.space.usage.used_bytes
    log.store.rewrite(log.payloads.stage_cleaning(whole, ranges_of(range(1, 2)), {}))
    removal = log.payloads.stage_removal(whole, ranges_of(gone))
    log.store.rewrite(removal)
    assert removal.pruned_bytes == (len(gone) - 1) * SIZE
    assert log.space.usage.used_bytes < 0.55 * used
    assert [log.read(number) for number in range(1, 4)] == [
        Cleaned(SIZE, 2 * SIZE),
        log.entries[2],
        Pruned(3 * SIZE, 4 * SIZE),
    ]
    assert log.payloads.stage_removal(whole, ranges_of(gone)) is None
    with pytest.raises(LogDamaged, match="nothing was pruned"):
        log.payloads.stage_refill(whole, [(0, log.entries[0])])
    refill = log.payloads.stage_refill(whole, [(n * SIZE, log.entries[n]) for n in gone[1:]])
    log.store.rewrite(refill)
    assert refill.pruned_bytes == -removal.pruned_bytes
    assert log.payloads.read(2 * SIZE, log.end_lsn - 2 * SIZE) == b"".join(log.entries[2:])
    assert corrupt_ranges(log.payloads, *whole) == []


def test_rewrite_splits_extents_that_have_too_many_spans(log: Log) -> None:
    entries = envelopes(3_000)
    lsns = [0, *accumulate(map(len, entries))]
    log.payloads.append(0, entries)
    dead = [(lsns[number], lsns[number + 1]) for number in range(0, 3_000, 2)]
    log.store.rewrite(log.payloads.stage_removal((0, lsns[-1]), dead))
    found = log.payloads.read_ranges(
        [(lsn, len(one)) for lsn, one in zip(lsns, entries, strict=False)]
    )
    assert found[1::2] == entries[1::2]
    assert found[::2] == [Pruned(*one) for one in dead]
    assert corrupt_ranges(log.payloads, 0, lsns[-1]) == []


def test_rewrite_neither_hides_nor_spreads_corruption(log: Log) -> None:
    log.append()
    flip_byte(log.store, 4 * SIZE + 500)
    log.store.rewrite(log.payloads.stage_removal((0, log.end_lsn), ranges_of(range(2, 3))))
    assert corrupt_ranges(log.payloads, 0, log.end_lsn) == [(4 * SIZE, 5 * SIZE)]


def test_overtaken_rewrite_is_rejected_and_its_file_deleted(log: Log) -> None:
    log.append()
    whole = 0, log.end_lsn
    first, second = (log.payloads.stage_removal(whole, ranges_of(range(n, n + 1))) for n in (1, 2))
    log.store.rewrite(first)
    count = len(log.space.numbers())
    with pytest.raises(Unavailable, match="changed during a rewrite"):
        log.store.rewrite(second, {b"state": b""})
    assert len(log.space.numbers()) == count - 1
    assert (log.read(2), log.store.state.get(b"state")) == (log.entries[2], None)


def test_closed_store_needs_no_recovery_to_be_read(tmp_path: Path) -> None:
    log = Log(tmp_path)
    log.append(8)
    log.store.close()
    with open_store(tmp_path) as store:
        assert store.payloads.read(0, log.end_lsn) == b"".join(log.entries)
        assert store.used_bytes() == pytest.approx(log.end_lsn, rel=0.05)


def test_a_failed_preallocation_keeps_no_space(busy_log: Log, monkeypatch) -> None:
    sizes, preallocate = [], portable.preallocate

    def fail_halfway(handle: int, size_bytes: int) -> None:
        sizes.append(size_bytes)
        preallocate(handle, size_bytes // 2)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(portable, "preallocate", fail_halfway)
    while not sizes:
        busy_log.append()
    assert busy_log.allocated_bytes() < busy_log.end_lsn + sizes[0] // 4
