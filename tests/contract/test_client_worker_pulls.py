"""How a Python worker divides its capacity when handlers finish during a pull."""

import asyncio
import uuid
from contextlib import suppress

import pytest

from sprawl.client import Client
from sprawl.client.subscription import Subscription
from sprawl.testing import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
async def client(node):
    async with Client(node.url) as client:
        yield client


@pytest.fixture
def pull_sizes(monkeypatch):
    """Make pulls slow, and record how many messages each returns."""
    sizes, pull = [], Subscription.ack_and_fetch

    async def slow_pull(*arguments):
        await asyncio.sleep(0.04)
        messages, expired = await pull(*arguments)
        sizes.append(len(messages))
        return messages, expired

    monkeypatch.setattr(Subscription, "ack_and_fetch", slow_pull)
    return sizes


async def create_queue(client, payload):
    name = uuid.uuid4().hex
    await client.subscriptions().put(name, topics=[name])
    await client.publish_batch(name, [payload] * 1_000)
    return name


@pytest.mark.medium
async def test_one_slow_job_does_not_split_all_later_pulls(client, pull_sizes):
    async def handle(message):
        if message.offset == 0:
            await asyncio.sleep(0.02)
        if len(pull_sizes) == 10:
            worker.stop()

    worker = client.worker(
        await create_queue(client, "job"), handle, concurrency=50, max_prefetch=0
    )
    await worker.run()
    assert sum(pull_sizes[:10]) >= 400, pull_sizes


@pytest.mark.medium
@pytest.mark.usefixtures("pull_sizes")
async def test_capacity_that_is_freed_during_a_pull_goes_to_the_highest_priority(client):
    started = []

    async def handle(message):
        started.append(message.data)
        if len(started) == 500:
            worker.stop()
        await asyncio.sleep(message.offset % 20 * 0.005)

    names = [await create_queue(client, payload) for payload in ("high", "low")]
    worker = client.worker(names, handle, concurrency=50)
    await worker.run()
    assert 0 < started[:500].count(b"low") <= 50
    backlogs = [(await client.subscriptions().get(name)).backlog for name in names]
    assert sum(backlogs) == 2_000 - len(started)


@pytest.mark.medium
async def test_acks_of_a_cancelled_pull_are_not_reported_as_expired(client, monkeypatch, caplog):
    request_page = Subscription._request_page

    async def cancel_after_ack(self, count, wait_s, ack_ids, **options):
        page = await request_page(self, count, wait_s, ack_ids, **options)
        if ack_ids:
            task.cancel()
            await asyncio.Event().wait()
        return page

    async def handle(_):
        pass

    monkeypatch.setattr(Subscription, "_request_page", cancel_after_ack)
    name = await create_queue(client, "job")
    task = asyncio.create_task(client.worker(name, handle).run())
    with suppress(asyncio.CancelledError):
        await task
    assert (await client.subscriptions().get(name)).backlog == 999
    assert "expired" not in caplog.text
