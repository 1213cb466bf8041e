"""Replacing a file atomically."""

import os
import stat

import pytest

from sprawl.system.atomic_files import write_atomically


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_failed_write_leaves_only_the_old_file(tmp_path, monkeypatch, is_shared):
    def fail(_):
        raise OSError(28, "No space left on device")

    path = tmp_path / "file"
    write_atomically(path, b"old", is_shared=is_shared)
    monkeypatch.setattr("sprawl.system.portable.fsync", fail)
    with pytest.raises(OSError, match="No space"):
        write_atomically(path, b"new", is_shared=is_shared)
    assert {one.name: one.read_bytes() for one in tmp_path.iterdir()} == {"file": b"old"}


def test_a_leftover_of_a_crash_affects_neither_contents_nor_mode(tmp_path):
    path, leftover = tmp_path / "file", tmp_path / "file.new"
    leftover.write_bytes(b"a longer text")
    leftover.chmod(0o666)
    write_atomically(path, b"secret", mode=0o600)
    assert (path.read_bytes(), stat.S_IMODE(path.stat().st_mode)) == (b"secret", 0o600)
    assert not leftover.exists()


@pytest.fixture
def foreign_file(tmp_path, monkeypatch):
    """A file that appears to belong to another user and group."""
    path, real_stat = tmp_path / "file", type(tmp_path).stat
    path.write_bytes(b"old")

    def foreign_stat(self, **options):
        real = real_stat(self, **options)
        owner = (real.st_uid + 1, real.st_gid + 1)
        return os.stat_result((*real[:4], *owner, *real[6:])) if self == path else real

    monkeypatch.setattr(type(path), "stat", foreign_stat)
    return path


def test_a_secret_is_private_until_it_has_its_group(foreign_file, monkeypatch):
    modes = []
    monkeypatch.setattr(os, "fchown", lambda file, *_: modes.append(os.fstat(file).st_mode & 0o777))
    write_atomically(foreign_file, b"secret", mode=0o640, is_shared=True, keeps_owner=True)
    assert modes == [0o600]
    assert stat.S_IMODE(foreign_file.stat().st_mode) == 0o640


def test_only_keeping_the_owner_needs_the_right_to_change_it(foreign_file, monkeypatch):
    def reject(*_):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "fchown", reject)
    with pytest.raises(PermissionError):
        write_atomically(foreign_file, b"new", mode=0o600, is_shared=True, keeps_owner=True)
    write_atomically(foreign_file, b"new", mode=0o600, is_shared=True)
    assert foreign_file.read_bytes() == b"new"
