"""A scenario in which the Python worker learns of a cancellation, for one node and for a cluster."""

import asyncio
import time

from sprawl.client import Client

# The guarantee is two seconds. The rest allows for a busy test machine.
NOTICE_S_MAX = 4


async def cancel_busy_handlers(worker_url, admin_url, name):
    """All handlers are busy, so the worker has no pull waiting, and its leases last an hour."""
    started, stopped = asyncio.Queue(), asyncio.Queue()

    async def handle(job):
        started.put_nowait(job.id)
        await job.progress({"key": job.key.decode()})
        try:
            await asyncio.sleep(600)
        finally:
            stopped.put_nowait((job.id, job.stop_reason))

    async with Client(worker_url) as client, Client(admin_url) as admin, asyncio.timeout(60):
        await admin.topics().put(name, partitions=4)
        await admin.subscriptions().put(name, topics=[name], lease_s=3600, retry=[0])
        keys = {(await admin.publish(name, "job", key=key)).id: key for key in "abcdef"}
        worker = client.worker(name, handle, concurrency=len(keys))
        running = asyncio.create_task(worker.run(handle_signals=False))
        assert {await started.get() for _ in keys} == keys.keys()
        for message_id, key in keys.items():
            while (await _explain(admin, message_id)).progress != {"key": key}:
                await asyncio.sleep(0.05)
        for message_id in keys:
            assert (await admin.cancel(message_id)).stopping
        cancelled_s = time.monotonic()
        assert {await stopped.get() for _ in keys} == {(one, "cancelled") for one in keys}
        assert time.monotonic() - cancelled_s < NOTICE_S_MAX
        worker.stop()
        await running
        assert {(await _explain(admin, one)).state for one in keys} == {"cancelled"}
        assert started.empty()


async def _explain(client, message_id):
    return (await client.explain(message_id)).subscriptions[0]
