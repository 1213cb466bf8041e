"""A kill or a full disk at any system call of the import, or of the move after it, loses nothing."""

import multiprocessing
import shutil
import signal
import subprocess
import sys
from itertools import count

import pytest

from sprawl.errors import DiskFull, StartError
from sprawl.limits import MIB
from sprawl.system.clock import SystemClock
from sprawl.upgrade.lmdb_log.importer import adopted_file, import_log
from tests.compat.cases import LARGE_LOG
from tests.compat.deployment import unpack
from tests.compat.old_logs import allocated_bytes, contents, old_contents, open_log, relocate

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.needs("strace")]

# The calls that change or sync files. strace counts each name separately, and skips unknown ones.
_CALLS = (
    "?mkdir,?mkdirat",
    "?symlink,?symlinkat",
    "?rename,?renameat,?renameat2",
    "?link,?linkat",
    "?unlink",
    "unlinkat",
    "?rmdir",
    "write",
    "writev",
    "pwrite64",
    "pwritev",
    "fallocate",
    "fsync",
    "fdatasync",
)
_NO_LINKS = ("-e", "inject=?link,?linkat:error=EPERM")
_NO_HOLES = ("-e", "inject=fallocate:error=EOPNOTSUPP")
_DISK_FULL_STATUS = 28


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    unpack(LARGE_LOG, folder := tmp_path_factory.mktemp("large"))
    return folder / "n0/log"


def _upgrade(folder, attached):
    attached.recv()
    try:
        import_log(folder, SystemClock())
        with open_log(folder) as store:
            relocate(store, 6 * MIB)
    except (StartError, DiskFull) as error:
        sys.exit(_DISK_FULL_STATUS if "space left" in error.detail else error.detail)


def _run_traced(folder, options):
    """Upgrade a log in another process. Return its exit status and its system calls."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    receiver, sender = context.Pipe(duplex=False)
    process, trace = (
        context.Process(target=_upgrade, args=(folder, receiver)),
        folder.parent / "calls",
    )
    process.start()
    command = ["strace", "-o", trace, "-e", f"trace={','.join(_CALLS)}", *options]
    with (
        receiver,
        sender,
        subprocess.Popen([*command, "-p", str(process.pid)], stderr=subprocess.PIPE) as strace,
    ):
        assert b"attached" in strace.stderr.readline()
        sender.send(None)
        process.join()
    return process.exitcode, trace.read_text()


def _assert_recovers(folder, expected, size_bytes):
    import_log(folder, SystemClock())
    with open_log(folder) as store:
        recovery = store.file_recovery()
        recovery.delete_spares()
        recovery.release_unused_space(has_losses=False)
        assert contents(store) == expected
        relocate(store, 16 * MIB)
        assert contents(store) == expected
    assert not adopted_file(folder).exists()
    assert not (folder / "import").exists()
    assert allocated_bytes(folder) <= size_bytes


@pytest.mark.parametrize("fault", ["signal=KILL", "error=ENOSPC"])
@pytest.mark.parametrize("has_links", [True, False])
def test_fault_at_each_system_call(original, tmp_path, fault, has_links):
    expected, old_file = old_contents(original), (original / "data.mdb").read_bytes()
    folder, faults_count = tmp_path / "log", 0
    # Without hard links, only the calls around the renames differ.
    for calls in _CALLS if has_links else (_CALLS[2], "fsync"):
        for nth in count(1):
            shutil.rmtree(folder, ignore_errors=True)
            shutil.copytree(original, folder)
            options = [
                "-e",
                f"inject={calls}:{fault}:when={nth}",
                *(() if has_links else _NO_LINKS),
            ]
            status, trace = _run_traced(folder, options)
            if status == 0 and "ENOSPC" not in trace:
                break
            faults_count += 1
            assert status in (0, _DISK_FULL_STATUS, -signal.SIGKILL), trace
            if status == _DISK_FULL_STATUS and not (folder / "files").exists():
                assert (folder / "data.mdb").read_bytes() == old_file, trace
            _assert_recovers(folder, expected, allocated_bytes(original))
    assert faults_count >= (40 if has_links else 10)


def test_file_system_without_hole_punching(original, tmp_path):
    folder = shutil.copytree(original, tmp_path / "log")
    status, trace = _run_traced(folder, _NO_HOLES)
    assert status == 0
    assert "PUNCH_HOLE" in trace
    assert not adopted_file(folder).exists()
    _assert_recovers(folder, old_contents(original), allocated_bytes(original))
