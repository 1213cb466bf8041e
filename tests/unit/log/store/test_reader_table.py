"""LMDB's reader table is placed in memory, also after a crash or a directory copy."""

import shutil
from pathlib import Path

import lmdb
import pytest

from sprawl.limits import LOG_READERS_MAX
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.reader_table import TABLE_NAME, ReaderTable
from sprawl.system.clock import SystemClock


@pytest.fixture
def memory(tmp_path: Path) -> Path:
    """A stand-in for the memory file system."""
    path = tmp_path / "memory"
    path.mkdir()
    return path


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The folder of a log."""
    path = tmp_path / "log"
    path.mkdir()
    return path


def test_lmdb_uses_the_preallocated_table_without_resizing_it(folder: Path, memory: Path) -> None:
    table = ReaderTable(folder, memory)
    table.create()
    (file,) = memory.iterdir()
    assert (folder / TABLE_NAME).readlink() == file
    assert file.stat().st_mode & 0o777 == 0o600
    size = file.stat().st_size
    with lmdb.open(str(folder), max_readers=LOG_READERS_MAX) as environment:
        assert environment.info()["max_readers"] >= LOG_READERS_MAX
        # Any space that LMDB added would not be preallocated.
        assert file.stat().st_size == size
        assert any(file.read_bytes())
    table.remove()
    table.remove()
    assert not list(memory.iterdir())
    assert not (folder / TABLE_NAME).is_symlink()


def test_restart_after_a_crash_leaves_one_table(folder: Path, memory: Path) -> None:
    ReaderTable(folder, memory).create()
    (old,) = memory.iterdir()
    ReaderTable(folder, memory).create()
    (new,) = memory.iterdir()
    assert new != old
    assert (folder / TABLE_NAME).readlink() == new


def test_copied_folder_gets_its_own_table(folder: Path, memory: Path) -> None:
    ReaderTable(folder, memory).create()
    (original,) = memory.iterdir()
    copy = folder.with_name("copy")
    shutil.copytree(folder, copy, symlinks=True)
    table = ReaderTable(copy, memory)
    table.create()
    assert (copy / TABLE_NAME).readlink() != original
    table.remove()
    assert list(memory.iterdir()) == [original]


def test_table_falls_back_to_disk(
    folder: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (folder / TABLE_NAME).symlink_to(tmp_path / "gone" / "table")
    ReaderTable(folder, tmp_path / "none").create()
    assert "is on disk instead of in memory" in caplog.text
    with lmdb.open(str(folder)):
        assert (folder / TABLE_NAME).is_file()
        assert not (folder / TABLE_NAME).is_symlink()


def test_a_log_with_a_dangling_link_is_opened(tmp_path: Path) -> None:
    with LogStore(tmp_path, disk_bytes_max=0, is_new=True, clock=SystemClock()) as store:
        store.state.put({b"name": b"value"})
    (tmp_path / "log" / TABLE_NAME).symlink_to(tmp_path / "gone" / "table")
    with LogStore(tmp_path, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        assert store.state.get(b"name") == b"value"
