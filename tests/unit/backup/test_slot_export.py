"""A backup of a live log: a node that starts from it has the source's messages and state."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random

import pytest
from msgspec import msgpack

from sprawl.backup.download import SlotDownload
from sprawl.backup.feature_level import CREATED_LEVEL_STATE, LEVEL_STATE
from sprawl.backup.protocol import BackupRequest
from sprawl.backup.server import BackupServer
from sprawl.common.features import BASE_FEATURE_LEVEL
from sprawl.errors import Conflict, NotFound, Unavailable
from sprawl.log.checkpoint.records import load_subscriptions
from tests.support.storage.backups import Hook, no_hook, restored
from tests.support.storage.copies import TOPICS, lived
from tests.support.storage.local import SECOND, Storage


@pytest.fixture
async def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A log with three windows of 50 messages, which is exported one window per page."""
    monkeypatch.setattr("sprawl.log.export.ranges.EXPORT_PAGE_WINDOWS_MAX", 1)
    (tmp_path / "source").mkdir()
    storage = Storage(tmp_path / "source", 1)
    storage.open()
    for _ in range(3):
        await storage.publish("t", 50)
        await storage.tier.evict_memory()
    yield storage
    await storage.tier.stop()


def before_first_batch(action: Callable[[], Awaitable[object]]) -> Hook:
    actions = [action]

    async def hook(request: BackupRequest) -> None:
        if request.database == "log" and actions:
            await actions.pop()()

    return hook


async def delete_oldest_window(storage: Storage) -> None:
    """Delete a window regardless of the backup, as a log does at its size limit."""
    tier = storage.tier
    await tier.maintenance.deleter.delete(tier.windows.all[0])


def described(storage: Storage) -> dict[str, object]:
    infos = {topic: storage.engine.topics.get(topic) for topic in TOPICS}
    topics = {
        topic: (info["topic_id"], info["config"], held["low_offset"], held["high_offset"])
        for topic, info in infos.items()
        if info and (held := storage.held(topic))
    }
    keys = [storage.engine.partitions.message_by_key(f"key-{number}") for number in range(5)]
    return {"topics": topics, "keys": keys, "records": load_subscriptions(storage.tier.store.state)}


@pytest.mark.medium
@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("seed", range(4))
async def test_backup_matches_the_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, is_full: bool
) -> None:
    """With ``is_full``, the oldest window is deleted before the export has read it."""
    rng = Random(seed)
    monkeypatch.setattr("sprawl.log.export.ranges.SNAPSHOT_PAGE_BYTES", rng.choice((1, 100_000)))
    (tmp_path / "source").mkdir()
    source = await lived(tmp_path / "source", rng)
    hook = before_first_batch(lambda: delete_oldest_window(source)) if is_full else no_hook
    twin = await restored(source, tmp_path / "backup", hook)
    assert described(twin) == described(source)
    topics = [topic for topic in TOPICS if source.engine.topics.get(topic)]
    assert await twin.messages(*topics) == await source.messages(*topics)
    await twin.assert_intact()
    await source.tier.stop()
    await twin.tier.stop()


async def test_backup_suspends_retention_and_omits_later_messages(source, tmp_path) -> None:
    expected = await source.messages("t")

    async def publish_and_clean() -> None:
        source.engine.topics.put("t", {"retention": {"count": 1}})
        await source.publish("t", 5)
        await source.tier.evict_memory()
        await source.tier.compact(60)

    twin = await restored(source, tmp_path / "backup", before_first_batch(publish_and_clean))
    assert await twin.messages("t") == expected
    await twin.tier.stop()


async def test_window_deleted_ahead_of_the_export_raises_the_start_offset(source, tmp_path) -> None:
    hook = before_first_batch(lambda: delete_oldest_window(source))
    twin = await restored(source, tmp_path / "backup", hook)
    assert twin.held("t")["low_offset"] == 50
    assert [offset for offset, _ in (await twin.messages("t"))["t"]] == [*range(50, 150)]
    await twin.tier.stop()


async def test_backup_fails_if_the_client_misses_the_newer_start_offsets(
    source, tmp_path, monkeypatch
) -> None:
    copy_states, passes = SlotDownload._copy_states, [True, False]
    monkeypatch.setattr(
        SlotDownload, "_copy_states", lambda *args: passes.pop(0) and copy_states(*args)
    )
    hook = before_first_batch(lambda: delete_oldest_window(source))
    with pytest.raises(Unavailable, match="cleaned or truncated"):
        await restored(source, tmp_path / "backup", hook)


async def test_backup_fails_if_a_window_is_cleaned_ahead_of_the_export(source, tmp_path) -> None:
    await source.publish("quiet", 1)
    await source.publish("t", 50)
    await source.tier.evict_memory()

    async def clean() -> None:
        source.tier.pins.is_backup_running = lambda: False
        source.engine.topics.put("t", {"retention": {"count": 1}})
        await source.publish("t", 1)
        await source.tier.compact(60)
        assert source.tier.stats().cleaned_windows

    with pytest.raises(Unavailable, match="cleaned or truncated"):
        await restored(source, tmp_path / "failed", before_first_batch(clean))
    twin = await restored(source, tmp_path / "backup")
    assert await twin.messages("t", "quiet") == await source.messages("t", "quiet")
    await twin.tier.stop()


async def test_topic_purged_with_a_deleted_window_is_not_restored(source, tmp_path) -> None:
    async def purge() -> None:
        await delete_oldest_window(source)
        source.engine.topics.delete("t", source.now_ns)
        source.now_ns += 30 * 86_400 * SECOND
        source.engine.end_tick(source.now_ns)
        while source.engine.sweep(source.now_ns):
            pass

    with pytest.raises(Unavailable, match="cleaned or truncated"):
        await restored(source, tmp_path / "backup", before_first_batch(purge))


async def test_a_backup_has_the_level_of_the_directory_after_its_last_record(source) -> None:
    server, level = BackupServer(source.engine, source.tier, None), BASE_FEATURE_LEVEL
    server.leader.levels = lambda: (level, 11)
    for step in ("pause", "begin", "seal", "keep_alive"):
        await server.advance(BackupRequest(step, "session", node="n"))
    level += 1
    page = msgpack.decode(await server.advance(BackupRequest("entries", "session", node="n")))
    assert dict(page[-2:]) == {LEVEL_STATE: b"%d" % level, CREATED_LEVEL_STATE: b"11"}
    await server.advance(BackupRequest("abort", "session", node="n"))


async def test_a_cluster_that_reports_no_level_is_not_backed_up(source, tmp_path, monkeypatch):
    monkeypatch.setattr("sprawl.backup.slot_export.level_states", lambda *_: {})
    with pytest.raises(Conflict, match="the sprawlctl of its own version"):
        await restored(source, tmp_path / "backup")
    assert not (tmp_path / "backup/archive").exists()


@pytest.mark.parametrize("step", ["begin", "entries"])
async def test_step_without_a_session_is_rejected(source, step) -> None:
    server = BackupServer(source.engine, source.tier, None)
    for node in ("", "n"):
        with pytest.raises(NotFound, match="backup session"):
            await server.advance(BackupRequest(step, "session", node=node))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
async def test_a_chain_of_incremental_backups_matches_the_source(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("sprawl.backup.merged_log.MIB", 50_000)
    monkeypatch.setattr("sprawl.backup.range_comparison._STEP_S", 0)
    monkeypatch.setattr("sprawl.backup.client.OFFERED_RANGES_MAX", 1)
    monkeypatch.setattr("sprawl.log.export.ranges.EXPORT_PAGE_WINDOWS_MAX", 1)
    rng, base = Random(seed), None
    (tmp_path / "source").mkdir()
    source = await lived(tmp_path / "source", rng)
    for day in range(4):
        for topic in rng.sample(TOPICS, len(TOPICS)):
            await source.publish(topic, rng.randrange(1, 40))
        source.now_ns += 40 * SECOND
        await source.tier.evict_memory()
        await source.tier.compact(60)
        hook = before_first_batch(lambda: delete_oldest_window(source)) if day == 2 else no_hook
        twin = await restored(source, tmp_path / str(day), hook, base=base)
        assert described(twin) == described(source)
        assert await twin.messages(*TOPICS) == await source.messages(*TOPICS)
        await twin.assert_intact()
        await twin.tier.stop()
        base = tmp_path / str(day)
    await source.tier.stop()
