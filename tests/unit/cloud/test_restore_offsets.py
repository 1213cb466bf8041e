"""A restored group offset matches the restored output, wherever the recovery point falls."""

import asyncio
from itertools import permutations

import pytest
from msgspec import msgpack

from sprawl.cloud.commit.slot_scans import load_bucket_records
from sprawl.cloud.store.transaction_index import BuildTransactions, PartitionCommit
from sprawl.cloud.tools.restore_offsets import read_offset_history, rewind_offsets
from sprawl.cloud.tools.restore_transactions import find_partial_transactions
from sprawl.log.checkpoint.offset_history import HISTORY_KEY, ReplacedOffset, obsolete_history_keys
from sprawl.log.checkpoint.records import subscription_states
from tests.support.storage.local import Storage, open_store
from tests.unit.cloud.tiering import cancel_tasks, new_cloud_tier, until, write

PREFIX, DIGEST, COUNT = b"/\0\0", bytes(16), 4
OFFSET_KEY = PREFIX + b"o" + DIGEST


@pytest.mark.parametrize("bumps_epoch", [False, True])
@pytest.mark.parametrize(("group_delay", "partition_delay"), list(permutations([1, 2])))
def test_offset_counts_the_restored_transactions(
    tmp_path, bumps_epoch, group_delay, partition_delay
):
    records, index = {OFFSET_KEY: bytes([COUNT])}, BuildTransactions()
    for number in range(COUNT):
        at_ns = 3 * number + 1
        identity = (1, number, 0) if bumps_epoch else (1, 0, at_ns)
        key = PREFIX + HISTORY_KEY.pack(b"U", DIGEST, at_ns + group_delay)
        records[key] = msgpack.encode(ReplacedOffset(*identity, {b"o": bytes([number])}))
        rows = [(number, number + 1)]
        index.commits.append(PartitionCommit(9, 0, 0, *identity, at_ns + partition_delay, rows))
    with open_store(tmp_path) as store:
        store.state.put(subscription_states(records))
        for point_ns in range(1, 3 * COUNT + 1):
            obsolete = dict.fromkeys(obsolete_history_keys(store.state, [0], point_ns), b"")
            store.state.put({}, subscription_states(obsolete))
            at_point = load_bucket_records(store, [0], point_ns)
            (commits,) = read_offset_history(at_point).values()
            hidden = find_partial_transactions(
                {"build": 0}, lambda builds: [index] * len(builds), point_ns, commits
            )
            restored, _ = rewind_offsets(at_point | {OFFSET_KEY: b"newer"}, at_point, hidden)
            assert restored == {OFFSET_KEY: bytes([COUNT - hidden.records_count])}
            assert rewind_offsets({}, at_point, hidden) == ({}, 0)
        assert len(store.state.names(b"sub:" + PREFIX + b"U")) == 1


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["folder"])
async def test_history_is_deleted_once_the_recovery_point_has_passed_it(worker, place, tmp_path):
    (directory := tmp_path / "data").mkdir()
    storage = Storage(directory, 1, cloud_age_s=3_600)
    storage.open()
    cloud = new_cloud_tier(storage, worker, place)
    await cloud.open()
    writing = asyncio.ensure_future(write(storage))
    await storage.publish("topic", 1)
    times = [*range(storage.now_ns - 2_500, storage.now_ns), 2 * storage.now_ns]
    records = {PREFIX + HISTORY_KEY.pack(b"U", DIGEST, at_ns): b"replaced" for at_ns in times}
    storage.engine.record_subscriptions(0, [*records.items()], storage.now_ns)
    await storage.tier.evict_memory()
    running, kept = asyncio.ensure_future(cloud.run()), [*subscription_states(records)][-2:]
    await cloud.flush()
    await until(lambda: storage.tier.store.state.names(b"sub:" + PREFIX + b"U") == kept)
    await cancel_tasks(running, writing)
    await cloud.stop()
    await storage.tier.stop()
