"""An unsynced log is kept across process restarts and discarded after a reboot."""

from pathlib import Path

import pytest

from sprawl.errors import StartError
from sprawl.log.store.boot_records import BootHistory
from sprawl.log.store.volatile import (
    begin_volatile,
    find_volatile,
    has_volatile,
    record_volatile_start,
)


def test_log_survives_a_process_restart(tmp_path: Path) -> None:
    first = find_volatile(tmp_path, 5, was_clean=True, had_peers=False)
    assert (first.boots, first.is_lost) == (BootHistory(5, 0, was_clean=True), False)
    (first.path / "log").mkdir()
    record_volatile_start(first.path, 5)
    again = find_volatile(tmp_path, 6, was_clean=True, had_peers=True)
    assert (again.boots, again.is_lost) == (BootHistory(6, 5, was_clean=True), False)
    # Start 6 ended before it opened the log.
    third = find_volatile(tmp_path, 7, was_clean=True, had_peers=True)
    assert third.boots == BootHistory(7, 5, was_clean=False)
    assert (third.path / "log").exists()


@pytest.mark.parametrize("note", [None, "", "another-run 5\n"])
@pytest.mark.parametrize("had_peers", [True, False])
def test_log_from_before_a_reboot_is_deleted(
    tmp_path: Path, note: str | None, had_peers: bool
) -> None:
    path = tmp_path / "memory"
    (path / "log").mkdir(parents=True)
    if note is not None:
        (path / "machine").write_text(note)
    found = find_volatile(tmp_path, 6, was_clean=True, had_peers=had_peers)
    assert (found.boots, found.is_lost) == (BootHistory(6, 0, was_clean=True), had_peers)
    assert list(path.iterdir()) == []


def test_newly_prepared_log_is_not_considered_lost(tmp_path: Path) -> None:
    begin_volatile(tmp_path)
    found = find_volatile(tmp_path, 2, was_clean=True, had_peers=True)
    assert (found.boots, found.is_lost) == (BootHistory(2, 0, was_clean=True), False)


def test_existing_volatile_log_is_detected(tmp_path: Path) -> None:
    assert not has_volatile(tmp_path)
    begin_volatile(tmp_path)
    assert has_volatile(tmp_path)


def test_file_at_the_log_path_is_reported(tmp_path: Path) -> None:
    (tmp_path / "memory").touch()
    with pytest.raises(StartError, match=r"cannot use .*/memory: "):
        find_volatile(tmp_path, 1, was_clean=True, had_peers=False)
