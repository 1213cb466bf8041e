"""File system detection and data directory checks."""

from pathlib import Path

import pytest

from sprawl.log.store.filesystem import (
    file_system_of,
    file_system_warning,
    is_rocksdb,
    require_writable,
)

MOUNTS = """\
22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw
23 22 0:21 / /run rw,nosuid - tmpfs tmpfs rw,size=1k
24 22 0:22 / /mnt/with\\040blank rw master:1 - nfs4 server:/x rw
25 22 0:23 / /mnt rw - xfs /dev/vdb rw
26 25 0:24 / /mnt/deep rw shared:3 master:2 - fuse.sshfs there:/ rw
27 22 0:25 / /twice rw - tmpfs tmpfs rw
29 22 0:27 / /odd rw - vboxsf shared rw
28 22 0:26 / /twice rw - btrfs /dev/vdc rw
a line that is cut
"""


@pytest.fixture
def mounts(tmp_path: Path) -> Path:
    path = tmp_path / "mountinfo"
    path.write_text(MOUNTS)
    return path


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/data", "ext4"),
        ("/running", "ext4"),
        ("/run/a", "tmpfs"),
        ("/mnt/a", "xfs"),
        ("/mnt/deep", "fuse.sshfs"),
        ("/mnt/deeper", "xfs"),
        ("/mnt/with blank/x", "nfs4"),
        ("/twice", "btrfs"),
    ],
)
def test_the_deepest_and_latest_mount_decides(mounts: Path, path: str, kind: str) -> None:
    assert file_system_of(Path(path), mounts) == kind


@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("/run/d", "/run/d is on tmpfs, which keeps files in memory"),
        ("/mnt/with blank", "is on nfs4, which does not keep memory maps"),
        ("/mnt/deep/d", "is on fuse.sshfs, which runs in user space"),
        ("/odd/d", "is on vboxsf, whose durability is unknown"),
    ],
)
def test_unsafe_file_system_causes_a_warning(mounts: Path, path: str, words: str) -> None:
    warning = file_system_warning(Path(path), mounts)
    assert words in warning
    assert "\n" not in warning


def test_safe_or_undetectable_file_system_causes_no_warning(mounts: Path) -> None:
    assert file_system_warning(Path("/mnt/data"), mounts) == ""
    assert file_system_warning(Path("/run/d"), mounts.parent / "absent") == ""


def test_symlinks_are_resolved(mounts: Path, tmp_path: Path) -> None:
    (tmp_path / "data").symlink_to("/run/elsewhere")
    assert file_system_of(tmp_path / "data", mounts) == "tmpfs"


@pytest.mark.parametrize(
    ("names", "is_it"),
    [
        (("CURRENT", "MANIFEST-000001"), True),
        (("CURRENT", "IDENTITY", "LOCK"), True),
        (("CURRENT",), False),
        (("MANIFEST-000001",), False),
        ((), False),
    ],
)
def test_rocksdb_is_detected_by_its_files(
    tmp_path: Path, names: tuple[str, ...], is_it: bool
) -> None:
    for name in names:
        (tmp_path / name).touch()
    assert is_rocksdb(tmp_path) == is_it
    assert not is_rocksdb(tmp_path / "absent")


def test_writability_check_creates_nothing(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    require_writable(tmp_path)
    require_writable(tmp_path / "a/b")
    with pytest.raises(NotADirectoryError):
        require_writable(tmp_path / "file/a")
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
