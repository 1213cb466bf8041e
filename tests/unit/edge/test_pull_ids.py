"""The table of leased batches stays within its limit, and keeps those that may be asked for."""

import asyncio

from sprawl.broker.subscriptions import pull_ids
from sprawl.broker.subscriptions.pull_ids import PullIds, PullKey
from sprawl.delivery.subscriptions.consumer import PulledBatch

LIMIT = 100_000
BATCH = PulledBatch(bytes(2_000), 1)


def add(table, credential, consumer, number, batch=BATCH):
    key = PullKey(credential, 1, b"%d-%d" % (consumer, number))
    table.add(key, batch, ("jobs",), consumer)
    assert table.size <= LIMIT
    return key


async def test_busy_worker_does_not_evict_the_latest_batch_of_another():
    table = PullIds(LIMIT)
    stalled = add(table, "team", 1, 0)
    busy = [add(table, "team", 2, number) for number in range(1_000)]
    assert [key in table for key in (stalled, busy[0], busy[-2], busy[-1])] == [
        True,
        False,
        True,
        True,
    ]


async def test_largest_credential_is_evicted_first():
    table = PullIds(LIMIT)
    small = [add(table, "small", 1, number) for number in range(5)]
    large = [add(table, "large", consumer, 0) for consumer in range(1_000)]
    assert all(key in table for key in small)
    assert large[0] not in table and large[-1] in table


async def test_oversized_batch_evicts_nothing():
    table = PullIds(LIMIT)
    kept = add(table, "team", 1, 0)
    assert add(table, "team", 1, 1, PulledBatch(bytes(LIMIT), 1)) not in table
    assert kept in table


async def test_batches_expire_without_further_pulls(monkeypatch):
    monkeypatch.setattr(pull_ids, "BATCH_KEPT_S", 0.01)
    table = PullIds(LIMIT)
    keys = [add(table, "team", 1, number) for number in (0, 1, 1)]
    async with asyncio.timeout(60):
        while table.size:
            await asyncio.sleep(0.005)
    assert not any(key in table for key in keys)
