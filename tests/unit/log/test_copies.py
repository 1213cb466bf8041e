"""Copy of a live log, as for a backup: a node that starts from the copy has the sender's state."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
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
from tests.unit.log.test_cleaning import SECOND, House
from tests.unit.log.test_recovery import LOST_OFFSETS

TOPICS = ("busy", "quiet", "gone", "short", "shown")


async def lived(directory: Path, rng: Random) -> House:
    """Create a log with advanced start offsets, cleaned windows and offset jumps from crashes."""
    number = 0
    for number in range(1, rng.randrange(2, 4)):
        house = House(directory, number)
        house.open()
        house.engine.topic_put("busy", {"retention": {"count": 5}})
        house.engine.topic_put("gone", {"retention": {"age_s": 100}})
        house.engine.topic_put("short", {"ttl_s": 60})
        house.engine.topic_put("shown", {"durability": "memory"})
        for _ in range(rng.randrange(2, 5)):
            for topic in rng.sample(TOPICS, 3):
                await house.publish(topic, rng.randrange(1, 60))
            house.engine.record_subscriptions(
                rng.randrange(4096), [(b"abc", rng.randbytes(9))], house.now_ns
            )
            key = f"key-{house.engine.head_lsn() % 5}"
            house.engine.publish_json(
                "busy", b'{"payload":"a","idempotency_key":"%s"}' % key.encode(), house.now_ns
            )
            await house.publish("busy", 80)
            await house.tier.evict_memory()
            await house.tier.compact(60)
        await house.tier.committer.stop()
        house.tier.store.close()
    house = House(directory, number + 1, house.now_ns + 400 * SECOND)
    house.open()
    await house.tier.compact(60)
    return house


def ends(house: House) -> dict[str, int]:
    """Return end offsets without crash jumps, which a copy shows only after the next append."""
    infos = {topic: house.engine.topic_get(topic) for topic in TOPICS}
    return {
        name: info["partitions"][0]["high_offset"] % LOST_OFFSETS
        for name, info in infos.items()
        if info
    }


def known(house: House) -> dict[str, object]:
    """Return a log's topic, slot and deduplication state."""
    stands = {slot: end for slot, _, _, end, _, _ in Replicas(house.engine).positions()}
    infos = {topic: house.engine.topic_get(topic) for topic in TOPICS}
    topics = {
        topic: info
        and [
            info["topic_id"],
            info["config"],
            [part["low_offset"] for part in info["partitions"]],
        ]
        for topic, info in infos.items()
    }
    keys = [house.engine.message_by_key(f"key-{number}") for number in range(5)]
    return {"stands": stands, "topics": topics, "ends": ends(house), "keys": keys}


async def copied(
    house: House,
    directory: Path,
    between: Callable[[], Awaitable[None]],
    start: int = 1,
) -> None:
    """Copy a log, calling ``between`` before each response."""
    copy, sender = LogCopy(directory, start, house.tier.clock), house.tier.backups._snapshots

    async def ask(step, *arguments):
        await between()
        return await step(*arguments)

    async def download(database):
        after = b""
        while page := await ask(sender.entries, database, after):
            copy.put(database, page)
            after = page[-1][0]

    try:
        house.tier.backups._session = "b"
        settled_lsn = await ask(sender.begin)
        await download("state")
        end_lsn = await ask(sender.seal)
        for database in ("index", "log", "state"):
            await download(database)
        copy.finish(settled_lsn, end_lsn, await ask(sender.end))
    finally:
        copy.close()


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
        house = await lived(first, rng)
        asked = dropped = 0
        newest = house.tier.windows.all[-1]

        async def between() -> None:
            nonlocal asked, dropped
            asked += 1
            if is_full and asked % 30 == 2 and house.tier.windows.all[0] != newest:
                oldest = house.tier.windows.all[0]
                await house.tier.maintenance._drop(oldest, house.engine.discard_value)
                dropped += 1
            if asked % 50 == 3:
                # Publishes, retention and cleaning continue during the transfer.
                await house.publish(rng.choice(TOPICS), 3)
                await house.tier.evict_memory()
                await house.tier.compact(60)

        await copied(house, second, between)
        assert (dropped > 0) == is_full
        install_copy(second)
        twin = House(second, 2, house.now_ns)
        twin.open()
        assert twin.tier.store.state_get(REPLICA_STATE) is not None
        # Normal replication delivers whatever was appended after the end of the copy.
        replicas = Replicas(twin.engine)
        slots = [(slot, 1) for slot in range(4096)]
        replicas.follow(slots, 0, twin.now_ns)
        Replicas(house.engine).lead(slots, [(0, True)], house.now_ns)
        await feed(house, twin)
        while twin.tier.windows.all[0].first_lsn < house.tier.windows.all[0].first_lsn:
            # The sender deleted this window after it was copied.
            await twin.tier.maintenance._drop(twin.tier.windows.all[0], twin.engine.discard_value)
        assert ends(twin) == ends(house)
        for one in (house, twin):
            await one.tier.evict_memory()
            await one.tier.compact(60)
        # The leader proposes the start offsets, and both nodes apply them after the commit.
        house.engine.sweep(house.now_ns)
        house.engine.end_tick(house.now_ns)
        house.tier.committer.wake()
        await house.tier.synced.wait(house.engine.head_lsn())
        replicas.lose_peer(0)
        await feed(house, twin)
        for one in (house, twin):
            one.engine.end_tick(one.now_ns)
            await one.tier.compact(60)
        assert known(twin) == known(house)
        topics = [topic for topic in TOPICS if house.engine.topic_get(topic)]
        assert await twin.messages(*topics) == await house.messages(*topics)
        records = [load_subscriptions(one.tier.store) for one in (twin, house)]
        assert records[0] == records[1]
        await twin.assert_intact()
        await house.tier.stop()
        await twin.tier.stop()

    asyncio.run(live())


async def feed(house: House, twin: House) -> None:
    """Replicate all missing entries to ``twin`` through the replication protocol."""
    leader, follower = Replicas(house.engine), Replicas(twin.engine)
    while (have := follower.build_position_report(0)) is not None:
        leader.handle_message(0, have, house.now_ns)
        while bodies := [body async for body in said(house)]:
            for body in bodies:
                _, _, _, faults = follower.handle_message(0, body, twin.now_ns)
                assert faults == []
    twin.engine.end_tick(twin.now_ns)
    twin.tier.committer.wake()
    await twin.tier.synced.wait(twin.engine.head_lsn())
    if (took := follower.build_ack(0)) is not None:
        leader.handle_message(0, took, house.now_ns)
    if (committed := leader.committed(0)) is not None:
        follower.handle_message(0, committed, twin.now_ns)


async def said(house: House) -> AsyncIterator[bytes]:
    """Yield the leader's next replication messages, from memory and from disk."""
    leader = Replicas(house.engine)
    if (body := leader.feed(0, 1 << 18)) is not None:
        yield body
    for want in leader.take_wants(0):
        found = await house.tier.lookups.read_stream(*want, 1 << 18)
        assert found is not None, f"{want} has gone"
        if (stored := leader.feed_stored(0, want, *found)) is not None:
            yield stored


async def nothing() -> None:
    """Do nothing."""


async def with_windows(directory: Path, count: int) -> House:
    """Create a log with ``count`` windows."""
    house = House(directory, 1)
    house.open()
    for _ in range(count):
        await house.publish("t", 50)
        await house.tier.evict_memory()
    return house


def test_transfer_fails_if_copied_data_changes(tmp_path: Path) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    second.mkdir()

    async def live() -> None:
        house = House(first, 1)
        house.open()
        house.engine.topic_put("t", {"retention": {"count": 1}})
        asked = 0

        async def between() -> None:
            nonlocal asked
            asked += 1
            if asked == 4:
                # Simulate usage above 80% of the size limit.
                house.tier.maintenance._is_pinned = lambda: False
                await house.tier.compact(60)

        await house.publish("t", 50)
        await house.tier.evict_memory()
        await house.publish("t", 50)
        await house.tier.evict_memory()
        with pytest.raises(Unavailable, match="cleaned or truncated"):
            await copied(house, second, between)
        install_copy(second)
        assert list(second.iterdir()) == []
        # A failed transfer does not block the next one.
        await copied(house, second, nothing)
        with pytest.raises(Unavailable, match="no snapshot transfer"):
            await house.tier.backups._snapshots.entries("log", b"")
        await house.tier.stop()

    asyncio.run(live())


def test_transfer_fails_if_the_receiver_misses_deleted_windows(tmp_path: Path) -> None:
    """A receiver misses them if it skips the final pass over the state records."""

    async def live() -> None:
        house = await with_windows(tmp_path, 3)
        sender, maintenance = house.tier.backups._snapshots, house.tier.maintenance
        for is_told in (True, False):
            await sender.begin()
            await sender.seal()
            await maintenance._drop(house.tier.windows.all[0], house.engine.discard_value)
            if is_told:
                assert await sender.entries("state", b"")
                await sender.end()
            else:
                with pytest.raises(Unavailable, match="cleaned or truncated"):
                    await sender.end()
        await house.tier.stop()

    asyncio.run(live())


def test_copy_start_is_frozen_at_the_final_state_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the copy could miss cloud manifests stored under keys that were already passed."""
    monkeypatch.setattr(send_module, "SNAPSHOT_PAGE_BYTES", 1)

    async def live() -> None:
        house = await with_windows(tmp_path, 4)
        sender, maintenance = house.tier.backups._snapshots, house.tier.maintenance
        await sender.begin()
        await sender.seal()
        await maintenance._drop(house.tier.windows.all[0], house.engine.discard_value)
        (cut,) = house.tier.store.entries("state", b"cu", 1)
        told, after = dict[bytes, bytes](), b""
        while found := await sender.entries("state", after):
            if not told:
                await maintenance._drop(house.tier.windows.all[0], house.engine.discard_value)
            told.update(found)
            after = found[-1][0]
        assert (cut[0], told[b"cut"]) == (b"cut", cut[1])
        assert house.tier.store.entries("state", b"cu", 1) != [cut]
        await sender.end()
        await house.tier.stop()

    asyncio.run(live())


def test_topic_purged_during_a_transfer_is_not_resurrected(tmp_path: Path) -> None:
    """Its deletion record may have been deleted with the oldest windows."""

    async def live() -> None:
        house = await with_windows(tmp_path, 3)
        sender, maintenance = house.tier.backups._snapshots, house.tier.maintenance
        await maintenance._drop(house.tier.windows.all[0], house.engine.discard_value)
        (name,) = house.tier.store.state_names(TOPIC_STATE)
        await sender.begin()
        await sender.seal()
        await maintenance.put_states({}, [name])
        await maintenance._drop(house.tier.windows.all[0], house.engine.discard_value)
        with pytest.raises(Unavailable, match="cleaned or truncated"):
            await sender.entries("state", b"")
        await house.tier.stop()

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
        house, twin = House(first, 1), House(second, 1)
        for one in (house, twin):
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
            twin = House(second, number)
            twin.open()
            assert (twin.tier.replica.is_lost, twin.engine.head_lsn()) == (True, 0)
            assert (second / "log.damaged/data.mdb").read_bytes() == data
            await twin.tier.stop()
        house = House(first, 2)
        house.open()
        # The leader, here the only replica, commits the unsealed tail.
        Replicas(house.engine).lead([(slot, 1) for slot in range(4096)], [], house.now_ns)
        house.engine.end_tick(house.now_ns)
        house.tier.committer.wake()
        await copied(house, second, nothing, 3)
        twin = House(second, 4)
        twin.open()
        assert (twin.tier.replica.is_lost, twin.tier.replica.is_replica) == (False, True)
        assert not (second / "log.damaged").exists()
        assert await twin.messages("t") == await house.messages("t")
        await house.tier.stop()
        await twin.tier.stop()

    asyncio.run(live())


def test_corrupt_log_without_other_copies_is_not_replaced(tmp_path: Path) -> None:
    async def live() -> None:
        house = House(tmp_path, 1)
        house.open()
        await house.tier.replica.become_replica()
        await house.tier.replica.set_shared(is_shared=True)
        await house.publish("t", 3)
        # The other nodes have left.
        await house.tier.replica.set_shared(is_shared=False)
        await house.tier.committer.stop()
        house.tier.store.close()
        data = (tmp_path / "log/data.mdb").read_bytes()
        (tmp_path / "log/data.mdb").write_bytes(data.replace(b"2....", b"3...."))
        with pytest.raises(LogDamaged):
            House(tmp_path, 2).open()

    asyncio.run(live())
    assert [path.name for path in tmp_path.iterdir()] == ["log"]


def test_copy_grows_its_memory_map(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sprawl.log.store.log_store.LOG_MAP_BYTES_MIN", 1 << 20)
    copy = LogCopy(tmp_path, 1, SystemClock())
    for number in range(60):
        copy.put("log", [(number.to_bytes(8, "big"), bytes(100_000))])
    copy.close()
