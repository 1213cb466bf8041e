"""The Raft journal keeps synced data through any crash, and rejects corruption."""

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.cluster.control.journal import JOURNAL_NAME, SYNCED_NAME, Journal
from sprawl.errors import DiskFailed, DiskFull, StartError
from tests.unit.cluster.control.cluster import Killed


def _filled(folder: Path, count: int = 60) -> Journal:
    journal = Journal(folder, ("a", "b"))
    for index in range(1, count + 1):
        journal.add(b"command %d" % index, index, 1)
        if index % 7 == 0:
            journal.setCurrentTerm(index, "a")
        journal.sync()
    return journal


def _reopened(folder: Path) -> Journal:
    journal = Journal(folder)
    journal.close()
    return journal


def test_committed_entries_cannot_be_truncated(tmp_path: Path) -> None:
    """A backup from when the node ran alone has committed entries that the cluster never saw."""
    journal = _filled(tmp_path)
    newest = journal[-1][1] + 1
    journal.add(b"agreed with itself", newest, journal[-1][2])
    journal.setRaftCommitIndex(newest)
    journal.sync()
    journal.close()
    again = Journal(tmp_path)
    with pytest.raises(StartError, match=f"diverged from the cluster at Raft entry {newest}"):
        again.deleteEntriesFrom(len(again) - 1)
    assert again[-1][1] == newest
    again.close()


def test_synced_changes_survive_reopening(tmp_path: Path) -> None:
    journal = _filled(tmp_path)
    journal.deleteEntriesFrom(50)
    journal.add(b"another", 51, 70)
    journal.setRaftCommitIndex(49)
    journal.setCurrentTerm(71, "b")
    journal.sync()
    journal.add(b"never synced", 52, 71)
    journal.close()
    again = _reopened(tmp_path)
    assert again[:] == journal[:-1]
    assert again[-1] == (b"another", 51, 70)
    assert (again.getCurrentTerm(), again.getVotedForNodeId()) == (71, "b")
    assert again.getRaftCommitIndex() == 49
    assert again.voters == ("a", "b")


def test_torn_vote_is_dropped_only_if_it_was_not_synced(tmp_path: Path) -> None:
    journal = Journal(tmp_path, ("a",))
    journal.setCurrentTerm(3, "a")
    journal.sync()
    name, synced = tmp_path / JOURNAL_NAME, (tmp_path / SYNCED_NAME).read_bytes()
    before = name.stat().st_size
    journal.setCurrentTerm(4, "b")
    journal.sync()
    journal.close()
    data, after = name.read_bytes(), (tmp_path / SYNCED_NAME).read_bytes()
    for end in range(before, len(data)):
        for torn in (data[:end], data[:end] + bytes(len(data) - end)):
            if torn == data:
                continue
            # The write was in progress, so the vote was never sent.
            name.write_bytes(torn)
            (tmp_path / SYNCED_NAME).write_bytes(synced)
            assert _reopened(tmp_path).getVotedForNodeId() == "a"
            # The vote may have been sent, so it must not be forgotten.
            name.write_bytes(torn)
            (tmp_path / SYNCED_NAME).write_bytes(after)
            with pytest.raises(StartError, match="bytes were synced, but only"):
                Journal(tmp_path)


@pytest.mark.parametrize("name", [JOURNAL_NAME, SYNCED_NAME])
def test_corruption_is_rejected(tmp_path: Path, name: str) -> None:
    _filled(tmp_path, 9).close()
    file = tmp_path / name
    data = file.read_bytes()
    for place in range(len(data)):
        flipped = bytearray(data)
        flipped[place] ^= 1
        file.write_bytes(flipped)
        with pytest.raises(StartError):
            Journal(tmp_path)
    for size in {0, len(data) // 2, len(data) - 1}:
        file.write_bytes(data[:size])
        with pytest.raises(StartError):
            Journal(tmp_path)
    file.unlink()
    with pytest.raises(StartError, match="the file is missing"):
        Journal(tmp_path)
    file.write_bytes(data)
    assert len(_reopened(tmp_path)) == 9


def test_outdated_journal_file_is_rejected(tmp_path: Path) -> None:
    journal = _filled(tmp_path)
    old = (tmp_path / JOURNAL_NAME).read_bytes()
    journal.deleteEntriesTo(50)
    journal.close()
    (tmp_path / JOURNAL_NAME).write_bytes(old)
    with pytest.raises(StartError, match="old copy"):
        Journal(tmp_path)


def _kill_at(monkeypatch: pytest.MonkeyPatch, point: int) -> Callable[[], int]:
    """Simulate a crash before or after the disk operation selected by ``point``."""
    calls = 0

    def wrap(function: Callable[..., object]) -> Callable[..., object]:
        def counted(*given: object, **named: object) -> object:
            nonlocal calls
            calls += 1
            if calls == 2 * point:
                raise Killed
            result = function(*given, **named)
            if calls == 2 * point - 1:
                raise Killed
            calls += 1
            return result

        return counted

    for name in ("pwrite", "fdatasync", "fsync"):
        monkeypatch.setattr(os, name, wrap(getattr(os, name)))
    monkeypatch.setattr(Path, "replace", wrap(Path.replace))
    return lambda: calls


def test_a_kill_midway_through_compaction_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for point in range(1, 30):
        folder = tmp_path / str(point)
        folder.mkdir()
        journal = _filled(folder)
        whole = journal[:]
        with monkeypatch.context() as patch:
            _kill_at(patch, point)
            try:
                journal.deleteEntriesTo(20)
                is_done = True
            except Killed:
                is_done = False
        journal.close()
        again = _reopened(folder)
        assert again[:] in (whole, whole[20:])
        assert (again.getCurrentTerm(), again.getVotedForNodeId()) == (56, "a")
        if is_done:
            assert point > 5
            return
    pytest.fail("the compaction never completed")


def test_sync_can_be_retried_after_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = _filled(tmp_path, 5)
    pwrite = os.pwrite

    def full(handle: int, data: memoryview, position: int) -> int:
        if len(data) > 40:
            return pwrite(handle, data[:20], position)
        raise OSError(errno.ENOSPC, "No space left on device")

    journal.add(b"x" * 50, 6, 1)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", full)
        for _ in range(2):
            with pytest.raises(DiskFull):
                journal.sync()
    journal.sync()
    journal.close()
    assert _reopened(tmp_path)[-1] == (b"x" * 50, 6, 1)


def test_fsync_error_raises_disk_failed(tmp_path: Path) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with pytest.raises(DiskFailed):
        Journal(tmp_path, sync_file=fail)


@given(data=st.binary(max_size=300))
def test_random_bytes_are_rejected(tmp_path_factory: pytest.TempPathFactory, data: bytes) -> None:
    folder = tmp_path_factory.mktemp("any")
    (folder / JOURNAL_NAME).write_bytes(data)
    with pytest.raises(StartError):
        Journal(folder)
