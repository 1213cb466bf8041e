"""When the maximum compaction lag evicts the memory tier. ``offsets_after`` reads only the disk."""

import json

import pytest

from sprawl.log.compaction.max_lag import MaxLagUploader
from tests.support.storage.local import Storage, directory
from tests.unit.log.publishing import offsets_after

__all__ = ["directory"]  # fixtures

LAG = {"max_compaction_lag_s": 100}


def open_storage(directory, kafka, **options):
    storage = Storage(directory, 1, **options)
    storage.open()
    storage.engine.topics.put("t", {"compaction": True, "kafka": kafka})
    return storage


async def publish(storage, topic="t"):
    """Publish two values of one key, and leave them in memory."""
    for value in "12":
        message = json.dumps({"key": "a", "payload": value * 500}).encode()
        storage.engine.publish_json(topic, message, storage.now_ns)
    storage.engine.end_tick(storage.now_ns)
    storage.tier.committer.wake()
    await storage.tier.synced.wait(storage.engine.head_lsn())


@pytest.mark.parametrize(
    "kafka",
    [LAG, {"hints": {"segment.ms": "99001"}}, LAG | {"hints": {"segment.ms": "600000"}}],
)
async def test_only_new_records_at_the_maximum_lag_cause_an_eviction(directory, kafka):
    storage = open_storage(directory, kafka)
    await publish(storage)
    assert await offsets_after(storage, 99) == []
    assert await offsets_after(storage, 1) == [1]
    tail_lsn = storage.engine.storage.tail_lsn()
    assert tail_lsn == storage.engine.head_lsn()

    storage.engine.topics.put("other", {})
    await publish(storage, "other")
    await offsets_after(storage, 1000)
    await publish(storage)
    assert await offsets_after(storage, 99) == [1]
    assert storage.engine.storage.tail_lsn() == tail_lsn
    assert await offsets_after(storage, 1) == [3]
    await storage.tier.stop()


@pytest.mark.parametrize(
    ("kafka", "change", "cloud_age_s"),
    [
        ({}, {}, None),
        ({"hints": {"segment.ms": "600001"}}, {}, None),
        ({"hints": {"segment.ms": "soon"}}, {}, None),
        ({"hints": {"segment.ms": "-5000"}}, {}, None),
        (LAG, {"cleanup_policy": "delete"}, None),
        (LAG, {}, 3600),
    ],
)
async def test_other_topics_stay_in_memory(directory, kafka, change, cloud_age_s):
    storage = open_storage(directory, kafka, cloud_age_s=cloud_age_s)
    await publish(storage)
    storage.engine.topics.put("t", change)
    tail_lsn = storage.engine.storage.tail_lsn()
    await offsets_after(storage, 1000)
    assert storage.engine.storage.tail_lsn() == tail_lsn
    await storage.tier.stop()


@pytest.mark.parametrize(
    ("kafka", "expected_s"),
    [
        (LAG, [100, 700]),
        ({"max_compaction_lag_s": 700}, [700]),
        ({"hints": {"segment.ms": "1000"}}, []),
    ],
)
async def test_the_maximum_lag_schedules_an_upload_at_most_every_ten_minutes(
    directory, kafka, expected_s
):
    storage = open_storage(directory, kafka, cloud_age_s=86_400)
    tier, uploads_s = storage.tier, []

    async def flush():
        await tier.evict_memory()
        uploads_s.append(elapsed_s)

    tier.compactor.uploader = MaxLagUploader(
        storage.engine, lambda: storage.now_ns, tier.windows, flush
    )
    for elapsed_s in range(100, 1400, 100):
        if elapsed_s <= 200:
            await publish(storage)
            await tier.evict_memory()
        await offsets_after(storage, 100)
    assert uploads_s == expected_s
    await tier.stop()
