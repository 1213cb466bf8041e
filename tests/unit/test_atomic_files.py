"""Replacing a file atomically."""

import stat

import pytest

from sprawl.atomic_files import write_atomically


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_failed_write_leaves_only_the_old_file(tmp_path, monkeypatch, is_shared):
    def fail(_):
        raise OSError(28, "No space left on device")

    path = tmp_path / "file"
    write_atomically(path, b"old", is_shared=is_shared)
    monkeypatch.setattr("sprawl.portable.fsync", fail)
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
