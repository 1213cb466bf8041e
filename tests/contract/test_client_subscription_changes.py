"""Consumers of both clients follow a seek or an edit of their subscription."""

import asyncio
import uuid

import pytest

from sprawl.client import Client, sync
from sprawl.errors import NotFound


@pytest.fixture
def name():
    return f"changes-{uuid.uuid4().hex}"


@pytest.fixture
async def client(node):
    async with asyncio.timeout(120), Client(node.url) as opened:
        yield opened


@pytest.fixture
async def ten_messages(client, name):
    await client.publish_batch(name, [str(n) for n in range(10)])
    await client.subscriptions().put(name, topics=[name], from_="earliest", lease_s=600)


async def take(jobs, count):
    messages = [await anext(jobs) for _ in range(count)]
    assert all(await asyncio.gather(*(message.ack() for message in messages)))
    return [(message.offset, message.attempt) for message in messages]


@pytest.mark.usefixtures("ten_messages")
@pytest.mark.parametrize("prefetch", [0, 3, 100])
@pytest.mark.parametrize("offset", [0, 8])
async def test_seek_discards_prefetched_messages(client, name, prefetch, offset):
    async with client.subscription(name, prefetch=prefetch) as jobs:
        unsettled = await anext(jobs)
        await client.subscriptions().seek(name, f"offset:{offset}")
        assert await take(jobs, 10 - offset) == [(n, 1) for n in range(offset, 10)]
        assert await unsettled.ack() is False
    assert (await client.subscriptions().get(name)).backlog == 0


@pytest.mark.usefixtures("ten_messages")
def test_seek_discards_prefetched_messages_of_the_blocking_client(node, name):
    with sync.Client(node.url) as client, client.subscription(name) as jobs:
        next(jobs).ack()
        client.subscriptions().seek(name, {(name, 0): 8})
        assert [next(jobs).offset for _ in range(2)] == [8, 9]


async def test_seek_keeps_the_messages_of_other_partitions(client, name):
    await client.topics().put(name, partitions=2)
    for n in range(10):
        await client.publish(name, "job", partition=n % 2)
    async with client.subscription(name, topics=[name], from_="earliest", lease_s=600) as jobs:
        await (await anext(jobs)).nack(untried=True)
        await client.subscriptions().seek(name, {(name, 0): 4})
        found = [await anext(jobs) for _ in range(6)]
    expected = [(0, 4, 1), *((1, n, 1) for n in range(5))]
    assert sorted((m.partition, m.offset, m.attempt) for m in found) == expected


@pytest.mark.usefixtures("ten_messages")
async def test_seek_by_another_client_is_noticed_at_the_next_ack(node, client, name):
    async with client.subscription(name) as jobs, Client(node.url) as other:
        first = await anext(jobs)
        await other.subscriptions().seek(name, "offset:8")
        assert await first.ack() is False
        assert await take(jobs, 2) == [(8, 1), (9, 1)]


@pytest.mark.usefixtures("ten_messages")
async def test_delete_discards_prefetched_messages(client, name):
    async with client.subscription(name) as jobs:
        await take(jobs, 1)
        await client.subscriptions().delete(name)
        with pytest.raises(NotFound):
            await anext(jobs)


@pytest.mark.medium
@pytest.mark.parametrize("ack", ["explicit", "auto"])
async def test_messages_name_their_topic_after_an_edit(client, name, ack):
    async with client.subscription(name, topics=[f"{name}.a"], ack=ack) as jobs:
        for pattern, topic in [("a", "a"), ("b", "b"), ("x.*", "x.c"), ("d", "d")]:
            topics = [f"{name}.{pattern}"]
            await client.subscriptions().put(name, topics=topics, ack=ack, replace=True)
            await client.publish(f"{name}.{topic}", topic)
            async with await anext(jobs) as message:
                assert (message.text, message.topic) == (topic, f"{name}.{topic}")
