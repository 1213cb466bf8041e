"""Copy of a live log, as for a backup: a node that starts from the copy has the sender's state."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from sprawl._native import Replicas
from sprawl.clock import SystemClock
from sprawl.errors import LogDamaged, Unavailable
from sprawl.log.backup import log_copy as send_module
from sprawl.log.index.checkpoint import TOPIC_STATE, load_subscriptions
from sprawl.log.recovery import staged_log as receive_module
from sprawl.log.recovery.staged_log import LogCopy, install_copy, quarantine_log
from sprawl.log.store.log_store import REPLICA_STATE
from tests.support.storage.copies import TOPICS, copied, feed, lived, nothing
from tests.support.storage.corruption import LOST_OFFSETS
from tests.support.storage.local import Storage


def ends(storage: Storage) -> dict[str, int]:
    """Return end offsets without crash jumps, which a copy shows only after the next append."""
    infos = {topic: storage.engine.topic_get(topic) for topic in TOPICS}
    return {
        name: info["partitions"][0]["high_offset"] % LOST_OFFSETS
        for name, info in infos.items()
        if info
    }


def known(storage: Storage) -> dict[str, object]:
    """Return a log's topic, slot and deduplication state."""
    stands = {slot: end for slot, _, _, end, _, _ in Replicas(storage.engine).positions()}
    infos = {topic: storage.engine.topic_get(topic) for topic in TOPICS}
    topics = {
        topic: info
        and [
            info["topic_id"],
            info["config"],
            [part["low_offset"] for part in info["partitions"]],
        ]
        for topic, info in infos.items()
    }
    keys = [storage.engine.message_by_key(f"key-{number}") for number in range(5)]
    return {"stands": stands, "topics": topics, "ends": ends(storage), "keys": keys}


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_copy_matches_the_source_and_continues_replicating(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, is_full: bool
) -> None:
    """With ``is_full``, the oldest windows are deleted throughout the transfer."""
    rng = Random(seed)
    monkeypatch.setattr(send_module, "SNAPSHOT_PAGE_BYTES", rng.choice((1, 3_000, 100_000)))
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()

    async def live() -> None:
        storage = await lived(first, rng)
        asked = dropped = 0
        newest = storage.tier.windows.all[-1]

        async def between() -> None:
            nonlocal asked, dropped
            asked += 1
            if is_full and asked % 30 == 2 and storage.tier.windows.all[0] != newest:
                oldest = storage.tier.windows.all[0]
                await storage.tier.maintenance._drop(oldest, storage.engine.discard_value)
                dropped += 1
            if asked % 50 == 3:
                # Publishes, retention and cleaning continue during the transfer.
                await storage.publish(rng.choice(TOPICS), 3)
                await storage.tier.evict_memory()
                await storage.tier.compact(60)

        await copied(storage, second, between)
        assert (dropped > 0) == is_full
        install_copy(second)
        twin = Storage(second, 2, storage.now_ns)
        twin.open()
        assert twin.tier.store.state_get(REPLICA_STATE) is not None
        # Normal replication delivers whatever was appended after the end of the copy.
        replicas = Replicas(twin.engine)
        slots = [(slot, 1) for slot in range(4096)]
        replicas.follow(slots, 0, twin.now_ns)
        Replicas(storage.engine).lead(slots, [(0, True)], storage.now_ns)
        await feed(storage, twin)
        while twin.tier.windows.all[0].first_lsn < storage.tier.windows.all[0].first_lsn:
            # The sender deleted this window after it was copied.
            await twin.tier.maintenance._drop(twin.tier.windows.all[0], twin.engine.discard_value)
        assert ends(twin) == ends(storage)
        for one in (storage, twin):
            await one.tier.evict_memory()
            await one.tier.compact(60)
        # The leader proposes the start offsets, and both nodes apply them after the commit.
        storage.engine.sweep(storage.now_ns)
        storage.engine.end_tick(storage.now_ns)
        storage.tier.committer.wake()
        await storage.tier.synced.wait(storage.engine.head_lsn())
        replicas.lose_peer(0)
        await feed(storage, twin)
        for one in (storage, twin):
            one.engine.end_tick(one.now_ns)
            await one.tier.compact(60)
        assert known(twin) == known(storage)
        topics = [topic for topic in TOPICS if storage.engine.topic_get(topic)]
        assert await twin.messages(*topics) == await storage.messages(*topics)
        records = [load_subscriptions(one.tier.store) for one in (twin, storage)]
        assert records[0] == records[1]
        await twin.assert_intact()
        await storage.tier.stop()
        await twin.tier.stop()

    asyncio.run(live())


async def with_windows(directory: Path, count: int) -> Storage:
    """Create a log with ``count`` windows."""
    storage = Storage(directory, 1)
    storage.open()
    for _ in range(count):
        await storage.publish("t", 50)
        await storage.tier.evict_memory()
    return storage


def test_transfer_fails_if_copied_data_changes(tmp_path: Path) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()

    async def live() -> None:
        storage = Storage(first, 1)
        storage.open()
        storage.engine.topic_put("t", {"retention": {"count": 1}})
        asked = 0

        async def between() -> None:
            nonlocal asked
            asked += 1
            if asked == 4:
                # Simulate usage above 80% of the size limit.
                storage.tier.maintenance._is_pinned = lambda: False
                await storage.tier.compact(60)

        await storage.publish("t", 50)
        await storage.tier.evict_memory()
        await storage.publish("t", 50)
        await storage.tier.evict_memory()
        with pytest.raises(Unavailable, match="cleaned or truncated"):
            await copied(storage, second, between)
        install_copy(second)
        assert list(second.iterdir()) == []
        # A failed transfer does not block the next one.
        await copied(storage, second, nothing)
        with pytest.raises(Unavailable, match="no snapshot transfer"):
            await storage.tier.backups._snapshots.entries("log", b"")
        await storage.tier.stop()

    asyncio.run(live())


def test_transfer_fails_if_the_receiver_misses_deleted_windows(tmp_path: Path) -> None:
    """A receiver misses them if it skips the final pass over the state records."""

    async def live() -> None:
        storage = await with_windows(tmp_path, 3)
        sender, maintenance = storage.tier.backups._snapshots, storage.tier.maintenance
        for is_told in (True, False):
            await sender.begin()
            await sender.seal()
            await maintenance._drop(storage.tier.windows.all[0], storage.engine.discard_value)
            if is_told:
                assert await sender.entries("state", b"")
                await sender.end()
            else:
                with pytest.raises(Unavailable, match="cleaned or truncated"):
                    await sender.end()
        await storage.tier.stop()

    asyncio.run(live())


def test_copy_start_is_frozen_at_the_final_state_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the copy could miss cloud manifests stored under keys that were already passed."""
    monkeypatch.setattr(send_module, "SNAPSHOT_PAGE_BYTES", 1)

    async def live() -> None:
        storage = await with_windows(tmp_path, 4)
        sender, maintenance = storage.tier.backups._snapshots, storage.tier.maintenance
        await sender.begin()
        await sender.seal()
        await maintenance._drop(storage.tier.windows.all[0], storage.engine.discard_value)
        (cut,) = storage.tier.store.entries("state", b"cu", 1)
        told, after = dict[bytes, bytes](), b""
        while found := await sender.entries("state", after):
            if not told:
                await maintenance._drop(storage.tier.windows.all[0], storage.engine.discard_value)
            told.update(found)
            after = found[-1][0]
        assert (cut[0], told[b"cut"]) == (b"cut", cut[1])
        assert storage.tier.store.entries("state", b"cu", 1) != [cut]
        await sender.end()
        await storage.tier.stop()

    asyncio.run(live())


def test_topic_purged_during_a_transfer_is_not_resurrected(tmp_path: Path) -> None:
    """Its deletion record may have been deleted with the oldest windows."""

    async def live() -> None:
        storage = await with_windows(tmp_path, 3)
        sender, maintenance = storage.tier.backups._snapshots, storage.tier.maintenance
        await maintenance._drop(storage.tier.windows.all[0], storage.engine.discard_value)
        (name,) = storage.tier.store.state_names(TOPIC_STATE)
        await sender.begin()
        await sender.seal()
        await maintenance.put_states({}, [name])
        await maintenance._drop(storage.tier.windows.all[0], storage.engine.discard_value)
        with pytest.raises(Unavailable, match="cleaned or truncated"):
            await sender.entries("state", b"")
        await storage.tier.stop()

    asyncio.run(live())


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
        monkeypatch.setattr(receive_module, "install_copy", lambda _: None)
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
        data = bytearray((second / "log/data.mdb").read_bytes())
        at = data.index(b"2....")
        data[at] ^= 1
        (second / "log/data.mdb").write_bytes(data)
        for number in (2, 3):
            # The state survives restarts.
            twin = Storage(second, number)
            twin.open()
            assert (twin.tier.replica.is_lost, twin.engine.head_lsn()) == (True, 0)
            assert (second / "log.damaged/data.mdb").read_bytes() == data
            await twin.tier.stop()
        storage = Storage(first, 2)
        storage.open()
        # The leader, here the only replica, commits the unsealed tail.
        Replicas(storage.engine).lead([(slot, 1) for slot in range(4096)], [], storage.now_ns)
        storage.engine.end_tick(storage.now_ns)
        storage.tier.committer.wake()
        await copied(storage, second, nothing, 3)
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
        data = (tmp_path / "log/data.mdb").read_bytes()
        (tmp_path / "log/data.mdb").write_bytes(data.replace(b"2....", b"3...."))
        with pytest.raises(LogDamaged):
            Storage(tmp_path, 2).open()

    asyncio.run(live())
    assert [path.name for path in tmp_path.iterdir()] == ["log"]


def test_copy_grows_its_memory_map(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sprawl.log.store.log_store.LOG_MAP_BYTES_MIN", 1 << 20)
    copy = LogCopy(tmp_path, 1, SystemClock())
    for number in range(60):
        copy.put("log", [(number.to_bytes(8, "big"), bytes(100_000))])
    copy.close()
