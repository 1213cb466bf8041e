"""Quarantine of a corrupt log, and the installation of its replacement."""

import asyncio
from pathlib import Path

import pytest

from sprawl.errors import LogDamaged
from sprawl.log.recovery import staged_log
from sprawl.log.recovery.staged_log import install_copy, quarantine_log
from sprawl.system.clock import SystemClock
from tests.support.storage.copies import copy_log
from tests.support.storage.local import Storage
from tests.support.storage.payloads import flip_text


@pytest.mark.parametrize("left", ["copied/log", "log.old", "copied"])
def test_interrupted_installation_is_completed(tmp_path: Path, left: str) -> None:
    """``left`` is the directory that the interrupted installation left behind."""
    (tmp_path / "copied/log").mkdir(parents=True)
    (tmp_path / "copied/log/new").touch()
    (tmp_path / "copy").mkdir()
    (tmp_path / "log").mkdir()
    if left == "log.old":
        (tmp_path / "log").rename(tmp_path / left)
    elif left == "copied":
        (tmp_path / "log").rename(tmp_path / "log.old")
        (tmp_path / "copied/log").rename(tmp_path / "log")
    install_copy(tmp_path)
    assert [str(path.relative_to(tmp_path)) for path in sorted(tmp_path.rglob("*"))] == [
        "log",
        "log/new",
    ]


@pytest.mark.parametrize("is_killed", [False, True])
def test_corrupt_log_is_quarantined_even_after_a_crash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_killed: bool
) -> None:
    (tmp_path / "log").mkdir()
    (tmp_path / "log/old").touch()
    if is_killed:
        monkeypatch.setattr(staged_log, "install_copy", lambda _: None)
    quarantine_log(tmp_path, 1, SystemClock(), {})
    install_copy(tmp_path)
    assert (tmp_path / "log.damaged/old").exists()
    assert (tmp_path / "log/data.mdb").exists()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["log", "log.damaged"]


def test_corrupt_replica_stays_empty_until_a_snapshot_arrives(tmp_path: Path) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()

    async def live() -> None:
        storage, twin = Storage(first, 1), Storage(second, 1)
        for one in (storage, twin):
            one.open()
            await one.tier.replica.become_replica()
            await one.tier.replica.set_shared(is_shared=True)
            await one.publish("t", 3)
            await one.tier.committer.stop()
            one.tier.store.close()
        flip_text(second, b"2....")
        (path,) = (second / "log/files").iterdir()
        data = path.read_bytes()
        for number in (2, 3):
            # The state survives restarts.
            twin = Storage(second, number)
            twin.open()
            assert (twin.tier.replica.is_lost, twin.engine.head_lsn()) == (True, 0)
            assert (second / "log.damaged/files" / path.name).read_bytes() == data
            await twin.tier.stop()
        storage = Storage(first, 2)
        storage.open()
        # The leader, here the only replica, commits the unsealed tail.
        storage.engine.replicas.lead([(slot, 1) for slot in range(4096)], [], storage.now_ns)
        storage.engine.end_tick(storage.now_ns)
        storage.tier.committer.wake()
        await copy_log(storage, second / "copied", 3)
        twin = Storage(second, 4)
        twin.open()
        assert (twin.tier.replica.is_lost, twin.tier.replica.is_replica) == (False, True)
        assert not (second / "log.damaged").exists()
        assert await twin.messages("t") == await storage.messages("t")
        await storage.tier.stop()
        await twin.tier.stop()

    asyncio.run(live())


def test_corrupt_log_without_other_copies_is_not_replaced(tmp_path: Path) -> None:
    async def live() -> None:
        storage = Storage(tmp_path, 1)
        storage.open()
        await storage.tier.replica.become_replica()
        await storage.tier.replica.set_shared(is_shared=True)
        await storage.publish("t", 3)
        # The other nodes have left.
        await storage.tier.replica.set_shared(is_shared=False)
        await storage.tier.committer.stop()
        storage.tier.store.close()
        flip_text(tmp_path, b"2....")
        with pytest.raises(LogDamaged):
            Storage(tmp_path, 2).open()

    asyncio.run(live())
    assert [path.name for path in tmp_path.iterdir()] == ["log"]
