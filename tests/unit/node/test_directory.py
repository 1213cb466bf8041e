"""Selection, locking and validation of the data directory."""

import dataclasses
import json
import os
import shutil
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import ANY

import pytest

from sprawl.common.features import BASE_FEATURE_LEVEL, SUPPORTED_FEATURE_LEVEL
from sprawl.common.model import start_of
from sprawl.errors import StartError
from sprawl.node.data.directory import Directory, inspect_directory, new_directory, open_directory
from sprawl.system.clock import SystemClock


def opened(path: Path, bind_port: int = 7946, node_id: str = "") -> Directory:
    return open_directory(str(path), bind_port, node_id, "0.1.0", lambda: f"made-{bind_port}")


def identity(path: Path) -> dict[str, object]:
    fields: dict[str, object] = json.loads((path / "node.json").read_text())
    return fields


def started(directory: Directory) -> tuple[int, int]:
    """Return the ordinals of this boot and of the last boot that used the log."""
    identity = directory.identity
    return start_of(identity.boot_counter), start_of(identity.log_start)


def open_error(path: Path, bind_port: int = 7946) -> StartError:
    with pytest.raises(StartError) as caught:
        opened(path, bind_port)
    assert "\n" not in caught.value.detail
    return caught.value


def test_new_directory_gets_a_persistent_identity(tmp_path: Path) -> None:
    path = tmp_path / "a/b"
    with opened(path) as first:
        assert (first.path, first.warnings) == (path, ())
        number = first.identity.boot_counter
        assert start_of(number) == 1
        assert identity(path) == {
            "check": ANY,
            "cluster_id": ANY,
            "broker_ids": {},
            "told_starts": [number],
            "format": 3,
            "feature_level": SUPPORTED_FEATURE_LEVEL,
            "created_level": SUPPORTED_FEATURE_LEVEL,
            "has_authentication": False,
            "node_id": "made-7946",
            "bind_port": 7946,
            "boot_counter": number,
            "version": "0.1.0",
            "clean": False,
            "log_start": 0,
        }
    with open_directory(str(path), 7946, "", "0.1.0", lambda: "another") as second:
        assert (second.identity.node_id, second.identity.boot_counter) == (
            "made-7946",
            number + 1,
        )
    assert not (path / "node.json.new").exists()


def test_stale_copy_does_not_recognize_later_boots(tmp_path: Path) -> None:
    path, copy = tmp_path / "node", tmp_path / "copy"
    with opened(path) as new:
        first = new.identity.boot_counter
    shutil.copytree(path, copy)
    with opened(path) as second:
        second.record_start(last_log_boot=True)
        assert second.may_have_announced(first)
        second.record_announcement(known=first)
    with opened(path) as third:
        # The directory cannot know whether the cluster committed the second boot.
        assert [third.may_have_announced(first + more) for more in range(3)] == [True, True, False]
    for _ in range(3):
        with opened(copy) as old:
            old.record_start(last_log_boot=True)
            assert not old.may_have_announced(first + 1)


def test_directory_without_boot_tracking_accepts_any_boot(
    tmp_path: Path,
) -> None:
    opened(tmp_path).release()
    fields = {
        name: value
        for name, value in identity(tmp_path).items()
        if name not in {"check", "told_starts"}
    }
    data = json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()
    (tmp_path / "node.json").write_text(json.dumps(fields | {"check": zlib.crc32(data)}))
    with opened(tmp_path) as directory:
        assert directory.may_have_announced(7)
        directory.record_announcement()
        assert directory.may_have_announced(7)
        directory.record_announcement(known=7)
        assert not directory.may_have_announced(6)


@pytest.mark.parametrize("name", ["LOCK", "lost+found", "node.json.new"])
def test_volume_and_startup_leftovers_count_as_empty(tmp_path: Path, name: str) -> None:
    (tmp_path / name).touch()
    with opened(tmp_path) as directory:
        assert directory.path == tmp_path


def test_per_port_subdirectory_takes_precedence(tmp_path: Path) -> None:
    (tmp_path / "7950").mkdir()
    with opened(tmp_path, 7950) as directory:
        assert directory.path == tmp_path / "7950"
        assert directory.warnings == ()


def test_a_second_node_with_the_same_path_gets_its_own_folder(tmp_path: Path) -> None:
    with opened(tmp_path, 7946), opened(tmp_path, 7947) as second:
        assert second.path == tmp_path / "7947"
        (warning,) = second.warnings
        assert "made-7946 with bindPort 7946" in warning
        assert "bindPort 7947 uses" in warning
        assert "run only one node, with -bindPort=7946" in warning
        assert "another -diskStoragePath" in warning
    with opened(tmp_path, 7947) as again:
        assert (start_of(again.identity.boot_counter), again.warnings) == (2, ())


def test_concurrent_starts_select_distinct_directories(tmp_path: Path) -> None:
    path = tmp_path / "shared"
    with ThreadPoolExecutor(8) as pool:
        directories = list(pool.map(lambda port: opened(path, port), range(7946, 7954)))
    chosen = [directory.path for directory in directories]
    assert len(set(chosen)) == 8
    assert chosen.count(path) == 1
    for directory in directories:
        directory.release()


def test_foreign_directory_is_rejected_and_unchanged(tmp_path: Path) -> None:
    for name in ("notes.txt", "thesis.txt", "lost+found", "LOCK"):
        (tmp_path / name).write_text("x")
    before = sorted(tmp_path.rglob("*"))
    error = open_error(tmp_path)
    assert error.code == "directory_unreadable"
    assert error.detail == (
        f"cannot use data directory {tmp_path}: it holds notes.txt and 1 more and no node "
        "data; name an empty or a new directory with -diskStoragePath"
    )
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("is_started", [True, False], ids=["started", "made for one"])
def test_base_path_of_other_nodes_gets_a_new_subdirectory(tmp_path: Path, is_started: bool) -> None:
    (tmp_path / "notes.txt").touch()
    (tmp_path / "7950").mkdir()
    if is_started:
        opened(tmp_path, 7950).release()
    with opened(tmp_path) as directory:
        assert directory.path == tmp_path / "7946"
        assert "holds directories of other nodes" in directory.warnings[0]


def test_inspection_matches_open_and_changes_nothing(tmp_path: Path) -> None:
    with inspect_directory(str(tmp_path / "new"), 7946) as found:
        assert found == (tmp_path / "new", "")
    assert not (tmp_path / "new").exists()
    with opened(tmp_path, 7946) as first:
        first.record_start(last_log_boot=False)
        with (
            pytest.raises(StartError, match="in use by process"),
            inspect_directory(str(tmp_path), 7946),
        ):
            pytest.fail("it is held")
    before = {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in tmp_path.iterdir()}
    with inspect_directory(str(tmp_path), 7946) as found:
        assert found == (tmp_path, first.identity.cluster_id)
        assert open_error(tmp_path).code == "directory_locked"
    with inspect_directory(str(tmp_path), 7947) as found:
        assert found == (tmp_path / "7947", "")
    after = {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in tmp_path.iterdir()}
    assert after == before


def test_lock_conflict_names_the_owning_process(tmp_path: Path) -> None:
    with opened(tmp_path):
        error = open_error(tmp_path)
    assert error.code == "directory_locked"
    assert f"in use by process {os.getpid()};" in error.detail
    opened(tmp_path).release()


def test_the_lock_ends_with_its_process(tmp_path: Path) -> None:
    code = (
        "import os, sys; from sprawl.node.data.directory import open_directory\n"
        "open_directory(sys.argv[1], 7946, '', '0.1.0', lambda: 'x'); os._exit(9)"
    )
    ended = subprocess.run([sys.executable, "-c", code, str(tmp_path)], check=False)
    assert ended.returncode == 9
    with opened(tmp_path) as directory:
        assert start_of(directory.identity.boot_counter) == 2


def test_rejected_second_start_leaves_the_identity_unchanged(tmp_path: Path) -> None:
    with opened(tmp_path):
        before = (tmp_path / "node.json").read_bytes()
        open_error(tmp_path)
        assert (tmp_path / "node.json").read_bytes() == before


OLD = {"format": 1, "node_id": "n", "bind_port": 7946, "boot_counter": 1, "version": "0.1.0"}
GOOD = OLD | {"format": 2, "clean": True, "log_start": 1}


def with_checksum(fields: dict[str, object]) -> bytes:
    """Encode ``node.json`` with a valid checksum."""
    text = json.dumps(fields, sort_keys=True, separators=(",", ":"))
    return json.dumps(fields | {"check": zlib.crc32(text.encode())}).encode()


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "not JSON"),
        (b"{", "not JSON"),
        (b"\xff\xfe", "not JSON"),
        (b"[]", "no format number"),
        (b"{}", "no format number"),
        (with_checksum(GOOD | {"format": 4}), "format 4, this version reads 2 and 3"),
        (with_checksum(GOOD | {"format": 3}), "feature_level is not an integer above 11"),
        (with_checksum(GOOD | {"format": 3, "feature_level": 99}), "it has feature level 99"),
        (with_checksum(OLD), "format 1, this version reads 2"),
        (with_checksum(OLD | {"format": 2}), "clean or log_start is missing"),
        (with_checksum(GOOD | {"clean": 1}), "clean is not true or false"),
        (with_checksum(GOOD | {"log_start": None}), "log_start is not between 0 and boot_counter"),
        (with_checksum(GOOD | {"log_start": 2}), "log_start is not between 0 and boot_counter"),
        (with_checksum(GOOD | {"format": True}), "no format number"),
        (with_checksum(GOOD | {"node_id": ""}), "node_id is not"),
        (with_checksum(GOOD | {"bind_port": "7946"}), "bind_port is not"),
        (with_checksum(GOOD | {"boot_counter": 0}), "boot_counter is not"),
        (with_checksum(GOOD | {"version": 1}), "version is not"),
        (json.dumps(GOOD).encode(), "checksum mismatch"),
        (with_checksum(GOOD).replace(b"7946", b"7942"), "checksum mismatch"),
        (b" " * 70_000, "more than node_file_bytes_max 65536"),
    ],
)
def test_invalid_identity_is_rejected_and_unchanged(
    tmp_path: Path, content: bytes, why: str
) -> None:
    (tmp_path / "node.json").write_bytes(content)
    error = open_error(tmp_path)
    assert error.code == "directory_unreadable"
    assert f"{tmp_path}/node.json: {why}" in error.detail
    assert (tmp_path / "node.json").read_bytes() == content


@pytest.mark.parametrize("old", [GOOD, GOOD | {"format": 3, "feature_level": 12}], ids=["11", "12"])
def test_an_old_level_is_raised_to_the_base_level_without_counting_a_boot(tmp_path, old) -> None:
    (tmp_path / "node.json").write_bytes(with_checksum(old))
    with opened(tmp_path) as directory:
        assert directory.feature_level == BASE_FEATURE_LEVEL
        assert directory.created_level == old.get("feature_level", 11)
        assert (tmp_path / "node.json").read_bytes() == with_checksum(old)
        directory.raise_to_base_level()
    raised = GOOD | {"format": 3, "feature_level": BASE_FEATURE_LEVEL}
    assert {name: identity(tmp_path)[name] for name in raised} == raised


def test_a_new_directory_with_seeds_stays_at_the_base_level(tmp_path):
    for _ in range(2):
        with open_directory(str(tmp_path), 7946, "n", "1", str, has_seeds=True) as directory:
            directory.raise_to_base_level()
            assert directory.feature_level == directory.created_level == BASE_FEATURE_LEVEL


@pytest.mark.parametrize("created_level", [11, 12])
def test_only_a_restore_of_an_older_cluster_is_backfilled(tmp_path, created_level):
    levels = {"feature_level": 12, "created_level": created_level}
    with new_directory(str(tmp_path), 7946, "n", "1", str, cluster_id="a" * 32, **levels) as new:
        new.record_start(last_log_boot=True)
    stored = identity(tmp_path)
    assert (stored["feature_level"], stored["created_level"]) == (BASE_FEATURE_LEVEL, created_level)
    before_ns = SystemClock().now_ns()
    with opened(tmp_path) as directory:
        if created_level == 11:
            assert before_ns <= directory.backfill_before_ns <= SystemClock().now_ns()
        else:
            assert directory.backfill_before_ns == 0


def test_a_member_trusts_no_message_until_every_member_records_holds(tmp_path):
    (tmp_path / "node.json").write_bytes(with_checksum(GOOD))
    (tmp_path / "raft").mkdir()
    with opened(tmp_path) as first:
        first.record_start(last_log_boot=True)
        first.record_lowest_member_level(11)
        assert (first.holds_since_ns, first.backfill_before_ns) == (0, 2**63 - 1)
    with opened(tmp_path) as second:
        before_ns = SystemClock().now_ns()
        second.record_lowest_member_level(12)
        since_ns = second.backfill_before_ns
        assert before_ns <= since_ns <= SystemClock().now_ns()
    with opened(tmp_path) as third:
        third.record_lowest_member_level(12)
        assert third.holds_since_ns == third.backfill_before_ns == since_ns


def test_clean_flag_is_set_only_between_graceful_stop_and_next_start(tmp_path: Path) -> None:
    with opened(tmp_path) as first:
        assert first.was_clean
        assert identity(tmp_path)["clean"] is False
    with opened(tmp_path) as second:
        assert not second.was_clean
        second.record_start(last_log_boot=False)
        second.record_clean_stop()
        assert identity(tmp_path)["clean"] is True
    with opened(tmp_path) as third:
        assert third.was_clean
        assert identity(tmp_path)["clean"] is True, "nothing is written before record_start"
        third.record_start(last_log_boot=False)
        assert identity(tmp_path)["clean"] is False
        assert start_of(third.identity.boot_counter) == 3


def test_last_boot_with_a_log_is_persisted(tmp_path: Path) -> None:
    with opened(tmp_path) as first:
        assert first.identity.log_start == 0
        first.record_start(last_log_boot=True)
        recorded = json.loads(json.dumps(dataclasses.asdict(first.identity)))
        assert recorded.pop("resync") is recorded.pop("holds_since_ns") is None
        assert identity(tmp_path) == {"check": ANY, "format": 3, **recorded}
        first.record_clean_stop()
    with opened(tmp_path) as second:
        assert started(second) == (2, 1)
        assert second.was_clean
        second.record_start(last_log_boot=False)
    with opened(tmp_path) as third:
        third.record_start(last_log_boot=True)
        assert started(third) == (3, 3)


def test_failure_to_record_a_clean_stop_raises(tmp_path: Path) -> None:
    with opened(tmp_path) as directory:
        (tmp_path / "node.json.new").mkdir()
        with pytest.raises(StartError, match="Is a directory"):
            directory.record_clean_stop()
        assert not directory.identity.clean


@pytest.mark.parametrize("beside", ["MANIFEST-000004", "IDENTITY"])
@pytest.mark.parametrize("folder", ["", "7946"])
def test_a_rocksdb_database_is_named_and_left_alone(
    tmp_path: Path, folder: str, beside: str
) -> None:
    path = tmp_path / folder
    path.mkdir(exist_ok=True)
    for name in ("CURRENT", "LOCK", "000007.sst", beside):
        (path / name).touch()
    before = sorted(tmp_path.rglob("*"))
    error = open_error(tmp_path)
    assert error.code == "directory_unreadable"
    assert f"{path}: it is a RocksDB database" in error.detail
    assert sorted(tmp_path.rglob("*")) == before


def test_rejected_subdirectory_is_unchanged(tmp_path: Path) -> None:
    own = tmp_path / "7946"
    own.mkdir()
    (own / "thesis.txt").touch()
    assert "it holds files but no node.json" in open_error(tmp_path).detail
    assert [entry.name for entry in own.iterdir()] == ["thesis.txt"]


def test_lock_applies_through_a_symlink(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "alias").symlink_to("real")
    with opened(tmp_path / "real"):
        error = open_error(tmp_path / "alias")
    assert error.code == "directory_locked"
    assert f"in use by process {os.getpid()};" in error.detail


@pytest.fixture
def closed_path() -> Iterator[Path]:
    """Yield a directory that everyone can read and only root can write."""
    with tempfile.TemporaryDirectory(prefix="sprawl-closed-") as name:
        Path(name).chmod(0o555)
        yield Path(name)


def test_read_only_directory_is_rejected(closed_path: Path) -> None:
    code = (
        "import os, sys\n"
        "from sprawl.errors import StartError\n"
        "from sprawl.node.data.directory import open_directory\n"
        "if os.getuid() == 0: os.setuid(65534)\n"
        "try: open_directory(sys.argv[1], 7946, '', '0.1.0', lambda: 'x')\n"
        "except StartError as error: print(error.detail)\n"
    )
    ended = subprocess.run(
        [sys.executable, "-c", code, str(closed_path)], check=True, capture_output=True, text=True
    )
    why = f"cannot use data directory {closed_path}/LOCK: Permission denied\n"
    assert ended.stdout == why
    assert list(closed_path.iterdir()) == []


def test_subdirectory_without_identity_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "7946/log").mkdir(parents=True)
    assert "it holds files but no node.json" in open_error(tmp_path).detail


@pytest.mark.parametrize("file", ["log/data.mdb", "log/journal"])
@pytest.mark.parametrize("folder", ["", "7946"])
def test_log_without_identity_is_rejected(tmp_path: Path, folder: str, file: str) -> None:
    path = tmp_path / folder
    (path / "log").mkdir(parents=True)
    (path / file).write_bytes(b"messages")
    before = sorted(tmp_path.rglob("*"))
    error = open_error(tmp_path)
    assert error.code == "directory_unreadable"
    assert f"{path}: it holds a log ({file}) but no node.json; put node.json back" in error.detail
    assert sorted(tmp_path.rglob("*")) == before


def test_log_of_another_node_does_not_block_startup(tmp_path: Path) -> None:
    with opened(tmp_path, 7946):
        (tmp_path / "log").mkdir()
        (tmp_path / "log/data.mdb").touch()
        with opened(tmp_path, 7947) as second:
            assert second.path == tmp_path / "7947"


def test_a_file_in_the_way_is_named(tmp_path: Path) -> None:
    (tmp_path / "f").touch()
    assert (
        f"cannot use data directory {tmp_path}/f: it is a file" in open_error(tmp_path / "f").detail
    )
    assert f"{tmp_path}/f/x: Not a directory" in open_error(tmp_path / "f/x").detail


def test_uncreatable_directory_is_rejected() -> None:
    error = open_error(Path("/proc/sprawl/data"))
    assert error.code == "directory_unreadable"
    assert error.detail.startswith("cannot use data directory /proc/")


def test_node_id_is_persisted_and_a_change_warns(tmp_path: Path) -> None:
    with opened(tmp_path, node_id="node1") as first:
        assert (first.identity.node_id, first.warnings) == ("node1", ())
    with opened(tmp_path) as kept:
        assert kept.identity.node_id == "node1"
    with opened(tmp_path, node_id="node2") as changed:
        assert changed.warnings == (f"node id of {tmp_path} changed from node1 to node2",)


def test_resync_archives_only_log_and_raft_state(
    tmp_path: Path,
) -> None:
    # A boot of a directory created while the clock was far ahead.
    later = 4_000_000_000_000_000_002
    with opened(tmp_path) as old:
        for name in ("log", "raft", "old.1", "7947"):
            (tmp_path / name).mkdir()
        assert old.has_missed(later)
        assert not old.has_missed(old.identity.boot_counter - 1)
        assert old.schedule_resync(later, ["a:1"]) == tmp_path / "old.2"
    with inspect_directory(str(tmp_path), 7946) as (_, cluster_id):
        assert cluster_id == ""
    with opened(tmp_path) as new:
        assert {path.name for path in tmp_path.iterdir()} == {
            "LOCK",
            "node.json",
            "old.1",
            "old.2",
            "7947",
        }
        assert (new.identity.node_id, started(new)) == (old.identity.node_id, (1, 0))
        assert new.identity.boot_counter > later
    with opened(tmp_path) as again:
        assert (again.replaces, again.seeds(["b:1", "a:1"])) == (later, ("a:1", "b:1"))
        again.finish_resync()
        assert (again.replaces, again.seeds([])) == (0, ())
    assert "resync" not in identity(tmp_path)
    with opened(tmp_path / "old.2") as kept:
        assert (kept.identity.boot_counter, kept.replaces) == (old.identity.boot_counter + 1, 0)
