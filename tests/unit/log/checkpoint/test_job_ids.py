"""Job ids outlive their deduplication window in every tier, until their jobs are settled."""

import shutil
from pathlib import Path
from typing import Any

import orjson
import pytest

from sprawl.log.checkpoint.records import DEDUP_STATE
from tests.support.storage.local import SECOND, Storage

DAY = 86_400 * SECOND
GENERATED = "ffe5c16789abcdef012345670"


def opened(directory: Path) -> Storage:
    storage = Storage(directory, 1)
    storage.open()
    storage.engine.dedup.enable_key_checks()
    return storage


async def crashed(storage: Storage) -> Storage:
    copy = storage.directory.with_name(f"{storage.directory.name}-{storage.number + 1}")
    shutil.copytree(storage.directory, copy)
    assert await storage.tier.stop()
    restarted = Storage(copy, storage.number + 1, now_ns=storage.now_ns)
    restarted.open()
    return restarted


async def wait(storage: Storage, duration_ns: int) -> None:
    storage.now_ns += duration_ns
    storage.engine.sweep(storage.now_ns)
    await storage.tier.maintain()
    # Maintenance queues the checkpoint of the job ids without waiting for it.
    await storage.tier.committer.execute(lambda: None)
    # A restart counts the time since the last append as downtime.
    await storage.publish("other", 1)


async def put(
    storage: Storage, key: str, *, is_unsettled: bool = True, **fields: object
) -> dict[str, Any]:
    """Publish to ``jobs``, and respond to a key check as the broker would."""
    engine, line = storage.engine, orjson.dumps({"payload": "a", "idempotency_key": key, **fields})
    if engine.dedup.awaits_key_lookup("jobs", key, storage.now_ns):
        await storage.look_up_keys()
    result = orjson.loads(engine.publish_json("jobs", line, storage.now_ns)[0])
    for check in engine.dedup.begin_key_checks():
        found = engine.dedup.find_keys(*check[1:], storage.now_ns)
        assert found is not None
        matches = [(*match[:4], is_job and is_unsettled) for match, is_job in found[0]]
        engine.dedup.finish_key_check(check, matches, False, storage.now_ns)
        return {"duplicate": any(match[-1] for match in matches), "offset": matches[0][1]}
    await storage.publish("other", 1)
    return {"duplicate": False, **result}


def settle_below(storage: Storage, offset: int | None, *ranges: tuple[int, int]) -> None:
    report = None if offset is None else (offset, ranges, None, False)
    for partition, _ in storage.engine.dedup.partitions_with_job_ids(10):
        storage.engine.dedup.report_settled(partition, report, storage.now_ns)
    storage.engine.sweep(storage.now_ns)


def gauge(storage: Storage, name: str) -> int:
    return storage.engine.stats()["gauges"][name]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


@pytest.mark.medium
@pytest.mark.parametrize("sealed_on_day", [0, 10, None])
async def test_an_id_survives_a_month_and_crashes(
    directory: Path, sealed_on_day: int | None
) -> None:
    storage = opened(directory)
    first = await put(storage, "trial-42", delay_s=30 * 86_400)
    await put(storage, GENERATED)
    for day in (0, 10, 20):
        if day == sealed_on_day:
            await storage.tier.evict_memory()
        await wait(storage, 10 * DAY)
        settle_below(storage, 0)
        assert await put(storage, "trial-42") == {"duplicate": True, "offset": first["offset"]}
    for _ in range(2):
        storage = await crashed(storage)
        await wait(storage, SECOND)
        assert await put(storage, "trial-42") == {"duplicate": True, "offset": first["offset"]}
        assert (gauge(storage, "dedup_job_ids"), gauge(storage, "dedup_keys")) == (1, 0)
    lookups = storage.engine.stats()["counters"]["dedup_lookups"]
    assert not (await put(storage, "trial-43"))["duplicate"]
    assert not (await put(storage, GENERATED))["duplicate"]
    assert storage.engine.stats()["counters"]["dedup_lookups"] == lookups
    assert await storage.tier.stop()


@pytest.mark.medium
@pytest.mark.parametrize("settled_below", [2, None])
@pytest.mark.parametrize("is_sealed", [False, True])
async def test_settled_ids_are_forgotten(
    directory: Path, settled_below: int | None, *, is_sealed: bool
) -> None:
    storage = opened(directory)
    for key in ("a", "b"):
        await put(storage, key)
    if is_sealed:
        await storage.tier.evict_memory()
    await wait(storage, DAY)
    settle_below(storage, 1)
    assert (await put(storage, "b"))["duplicate"]
    settle_below(storage, settled_below)
    assert (gauge(storage, "dedup_job_ids"), gauge(storage, "dedup_keys")) == (0, 0)
    assert storage.engine.dedup.partitions_with_job_ids(10) == []
    await wait(storage, DAY)
    storage = await crashed(storage)
    assert gauge(storage, "dedup_job_ids") == 0
    assert not (await put(storage, "b"))["duplicate"]
    assert await storage.tier.stop()


async def test_a_cleaned_window_keeps_its_job_ids_until_they_are_settled(directory: Path) -> None:
    storage = opened(directory)
    storage.engine.topics.put("short", {"retention": {"age_s": 3_600}})
    await put(storage, "job")
    await storage.publish("short", 200)
    await storage.tier.evict_memory()
    await wait(storage, DAY)
    assert storage.tier.maintenance.cleaner.cleaned_windows == 1
    await wait(storage, DAY)
    storage = await crashed(storage)
    assert (await put(storage, "job"))["duplicate"]
    settle_below(storage, 1)
    await wait(storage, DAY)
    assert list(storage.tier.store.state.names(DEDUP_STATE)) == []
    assert await storage.tier.stop()


async def publish_for_a_day(storage: Storage, topic: str, keys: list[str]) -> int:
    """Publish jobs that no worker pulls, and return how many were stored."""
    lines = (orjson.dumps({"payload": "a", "idempotency_key": key}) for key in keys)
    results = (storage.engine.publish_json(topic, line, storage.now_ns)[0] for line in lines)
    count = sum(b'"offset"' in result for result in results)
    await storage.publish("other", 1)
    await storage.tier.evict_memory()
    await wait(storage, DAY)
    return count


@pytest.mark.medium
@pytest.mark.parametrize("remedy", ["settle", "no-window"])
async def test_at_capacity_a_topic_keeps_its_ids_and_rejects_new_ones(
    directory: Path, remedy: str
) -> None:
    storage = opened(directory)
    for turn in range(100):
        if not await publish_for_a_day(storage, "jobs", [f"{turn}-{at}" for at in range(80)]):
            break
    assert gauge(storage, "dedup_job_ids") == 1_778
    assert gauge(storage, "dedup_capacity_used_percent") == 88
    storage = await crashed(storage)
    settle_below(storage, 0)
    assert await put(storage, "0-0") == {"duplicate": True, "offset": 0}
    assert "1778 ids of unsettled jobs" in str(await put(storage, "new"))
    assert await publish_for_a_day(storage, "smaller", ["new"]) == 1
    if remedy == "no-window":
        storage.engine.topics.put("jobs", {"dedup_window_s": 0})
    settle_below(storage, 2_000 if remedy == "settle" else 0)
    assert await publish_for_a_day(storage, "jobs", ["new"]) == 1
    assert await storage.tier.stop()


@pytest.mark.medium
@pytest.mark.parametrize("tier", ["memory", "window", "checkpoint"])
async def test_waiting_jobs_keep_only_their_own_ids(directory: Path, tier: str) -> None:
    """Each turn leaves one job waiting. Together they publish more ids than the capacity."""
    storage, settled, numbers = opened(directory), [], iter(range(10))
    storage.engine.topics.put("short", {"retention": {"age_s": 3_600}})
    turns, count = (4, 40) if tier == "memory" else (30, 70)
    for turn in range(turns):
        for at in range(count):
            line = orjson.dumps({"payload": "a", "idempotency_key": f"{turn}-{at}"})
            assert b'"offset"' in storage.engine.publish_json("jobs", line, storage.now_ns)[0]
        if tier == "checkpoint":
            await storage.publish("short", 200)
        if tier != "memory":
            await storage.tier.evict_memory()
        await wait(storage, DAY)
        settled += (turn * count, turn * count + 5), (turn * count + 6, (turn + 1) * count)
        settle_below(storage, 5, *settled)
        await wait(storage, SECOND)
    assert (storage.tier.maintenance.cleaner.cleaned_windows > 0) == (tier == "checkpoint")
    for _ in range(2):
        assert gauge(storage, "dedup_job_ids") + gauge(storage, "dedup_keys") == turns
        for turn in range(turns):
            assert await put(storage, f"{turn}-5") == {
                "duplicate": True,
                "offset": turn * count + 5,
            }
        storage = await crashed(storage)
        assert gauge(storage, "dedup_capacity_used_percent") == 0
        settle_below(storage, 5, *settled)
        for _ in range(5):
            assert "offset" in await put(storage, f"{GENERATED}{next(numbers)}")
            await wait(storage, SECOND)
        await wait(storage, DAY)
    assert not (await put(storage, "1-6"))["duplicate"]
    assert await storage.tier.stop()


async def test_a_later_report_keeps_the_ids_of_jobs_that_wait_again(directory: Path) -> None:
    storage = opened(directory)
    await publish_for_a_day(storage, "jobs", list("abcdefgh"))
    settle_below(storage, 0, (1, 8))
    settle_below(storage, 0, (1, 7))
    await wait(storage, SECOND)
    assert gauge(storage, "dedup_job_ids") == 2
    assert [(await put(storage, key))["duplicate"] for key in "ahb"] == [True, True, False]
    assert await storage.tier.stop()


async def test_a_seek_during_a_reload_keeps_the_ids_of_jobs_that_wait_again(
    directory: Path,
) -> None:
    storage = opened(directory)
    await publish_for_a_day(storage, "jobs", list("abcdefgh"))
    settle_below(storage, 0, (1, 8))
    reload = storage.engine.dedup.begin_job_id_reload(storage.now_ns)
    assert reload is not None
    storage.tier.key_sources.reload(reload)
    settle_below(storage, 0, (1, 7))
    storage.engine.dedup.finish_job_id_reload(reload)
    assert (await put(storage, "h"))["duplicate"]
    assert await storage.tier.stop()


@pytest.mark.medium
async def test_ids_that_resemble_generated_keys_are_never_evicted(directory: Path) -> None:
    storage, accepted = opened(directory), 0
    for turn in range(7):
        keys = [f"abcdef{turn:018}{at:x}" for at in range(80)]
        accepted += await publish_for_a_day(storage, "jobs", keys)
    assert accepted < 7 * 80
    storage = await crashed(storage)
    assert gauge(storage, "dedup_job_ids") == accepted
    assert (await put(storage, f"abcdef{0:018}0"))["duplicate"]
    assert await storage.tier.stop()
