"""Platform-specific system calls. The macOS branches run against stand-ins for its kernel."""

import errno
import os
import re
import subprocess
import uuid
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from sprawl.log.store import environment, log_store
from sprawl.system import portable
from sprawl.system.clock import SystemClock

F_FULLFSYNC = 51


@pytest.fixture
def macos(monkeypatch):
    kernel = SimpleNamespace(
        platform="darwin",
        F_FULLFSYNC=F_FULLFSYNC,
        fcntl=Mock(),
        fsync=Mock(),
        fstat=os.fstat,
        pwrite=os.pwrite,
    )
    for module in ("sys", "fcntl", "os"):
        monkeypatch.setattr(portable, module, kernel)
    portable.boot_id.cache_clear()
    yield kernel
    portable.boot_id.cache_clear()


@pytest.mark.parametrize("sync", [portable.fsync, portable.fdatasync])
def test_macos_flushes_the_drive_cache(macos, sync):
    sync(7)
    macos.fcntl.assert_called_once_with(7, F_FULLFSYNC)
    macos.fsync.assert_not_called()


def test_macos_falls_back_to_fsync_only_if_full_sync_is_unsupported(macos):
    macos.fcntl.side_effect = [OSError(errno.EIO, "I/O error"), OSError(errno.ENOTSUP, "")]
    with pytest.raises(OSError, match="I/O error"):
        portable.fsync(7)
    portable.fsync(8)
    macos.fsync.assert_called_once_with(8)


def test_macos_preallocates_without_posix_fallocate(macos, tmp_path):
    with (tmp_path / "probe").open("wb") as file:
        portable.preallocate(file.fileno(), 2_500_000)
    assert (tmp_path / "probe").read_bytes() == bytes(2_500_000)


def test_macos_reads_the_boot_id_from_sysctl(macos, monkeypatch):
    failure = subprocess.CompletedProcess([], 1, "", "unknown oid")
    run = Mock(side_effect=[failure, subprocess.CompletedProcess([], 0, "AB-12\n", "")])
    monkeypatch.setattr(subprocess, "run", run)
    with pytest.raises(OSError, match=r"kern\.bootsessionuuid: unknown oid"):
        portable.boot_id()
    assert portable.boot_id() == "AB-12"


def test_the_boot_id_of_this_machine_is_a_uuid():
    assert str(uuid.UUID(portable.boot_id())) == portable.boot_id().lower()


def test_no_other_module_makes_these_calls_directly():
    direct = re.compile(r"\bos\.(fsync|fdatasync|posix_fallocate)\b")
    module = Path(portable.__file__)
    users = [path for path in module.parent.rglob("*.py") if direct.search(path.read_text())]
    assert users == [module]


@pytest.mark.parametrize(("platform", "syncs_count"), [("darwin", 1), ("linux", 0)])
def test_only_macos_syncs_again_after_an_lmdb_commit(monkeypatch, tmp_path, platform, syncs_count):
    monkeypatch.setattr(environment, "sys", SimpleNamespace(platform=platform))
    with log_store.LogStore(tmp_path, is_new=True, disk_bytes_max=0, clock=SystemClock()) as log:
        opened = log.environment._lmdb = Mock(wraps=log.environment._lmdb)
        log.state.put({b"key": b"value"})
        assert opened.sync.call_count == syncs_count
        assert log.state.get(b"key") == b"value"


def test_loading_a_file_into_the_cache_reads_all_of_it(tmp_path, monkeypatch):
    path, sent, sendfile = tmp_path / "file", [], os.sendfile
    with path.open("wb") as file:
        portable.preallocate(file.fileno(), 3 << 20)
    monkeypatch.setattr(os, "sendfile", lambda *args: sent.append(sendfile(*args)) or sent[-1])
    portable.load_into_cache(path)
    assert sum(sent) == (0 if portable.sys.platform == "darwin" else 3 << 20)
