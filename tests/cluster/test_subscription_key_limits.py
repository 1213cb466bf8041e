"""Workers at every node keep each tenant within its limit, on one node and on four."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from sprawl.client import Client, Outgoing
from tests.support.nodes.sharded import start_sharded

TOPICS = [f"jobs.{name}" for name in "abcdef"]
LIMITS = {"free": 2, "paid": 5, "paused": 2}
JOBS_COUNT = 4 * len(TOPICS)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("node_count", [1, 4])
async def test_workers_reach_the_limit_of_each_key_and_never_exceed_it(nodes, node_count):
    cluster = start_sharded(nodes, node_count, SPRAWL_ENABLE_AI="false")
    running, peaks, finished = Counter(), Counter(), Counter()
    is_at_limit = {key: asyncio.Event() for key in LIMITS}

    async def handle(job):
        key = job.key.decode()
        running[key] += 1
        peaks[key] = max(peaks[key], running[key])
        if running[key] == LIMITS[key]:
            is_at_limit[key].set()
        await is_at_limit[key].wait()
        await asyncio.sleep(0.05)
        running[key] -= 1
        finished[key] += 1

    async def finish(*keys):
        async with asyncio.timeout(120):
            while any(finished[key] < JOBS_COUNT for key in keys):
                await asyncio.sleep(0.05)

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(node.url)) for node in cluster]
        subscriptions = clients[-1].subscriptions()
        await subscriptions.put("work", topics=TOPICS, max_in_flight_per_key=2, lease_s=300)
        await subscriptions.set_key("work", "paid", max_in_flight=5)
        await subscriptions.set_key("work", "paused", paused=True)
        for topic in TOPICS:
            jobs = [Outgoing(data=b"job", key=key.encode()) for key in LIMITS] * 4
            await clients[0].publish_batch(topic, jobs)
        assert (await subscriptions.get("work")).backlog == len(LIMITS) * JOBS_COUNT
        workers = [client.worker("work", handle, concurrency=12) for client in clients]
        async with asyncio.TaskGroup() as group:
            for worker in workers:
                group.create_task(worker.run(handle_signals=False))
            await finish("free", "paid")
            assert "paused" not in peaks
            await subscriptions.reset_key("work", "paused")
            await finish("paused")
            for worker in workers:
                worker.stop()
    assert (peaks, finished) == (LIMITS, dict.fromkeys(LIMITS, JOBS_COUNT))
