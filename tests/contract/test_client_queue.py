"""The Python client consumes subscriptions from a real node, including across crashes."""

import asyncio
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest

from sprawl.client import Client, LeasedMessage
from sprawl.client import sync as threads
from tests.support.api.tiers import WAIT_S, Start, publish_lines
from tests.support.polling import until

KEYS = 10
MANY = 300


@pytest.mark.medium
async def test_every_message_is_handled_across_a_crash(start: Start) -> None:
    node = await asyncio.to_thread(start)
    handled: defaultdict[str, list[int]] = defaultdict(list)
    news = asyncio.Condition()

    async def until_handled(count: int) -> None:
        async with asyncio.timeout(4 * WAIT_S), news:
            await news.wait_for(lambda: sum(map(len, map(set, handled.values()))) >= count)

    async with Client(node.url) as client:
        async with client.subscription("work", topics=["jobs"], prefetch=20) as jobs:
            lines = [{"payload": f"{n}", "key": f"{n % KEYS}"} for n in range(MANY)]
            await asyncio.to_thread(publish_lines, node, "jobs", lines)

            async def handle() -> None:
                async for message in jobs:
                    async with message:
                        assert message.key is not None
                        handled[message.key.decode()].append(int(message.text))
                        async with news:
                            news.notify_all()

            async with asyncio.TaskGroup() as handlers:
                for _ in range(4):
                    handlers.create_task(handle())
                for count in (MANY // 4, MANY // 2):
                    await until_handled(count)
                    await asyncio.to_thread(node.kill)
                    await asyncio.to_thread(node.start)
                await until_handled(MANY)
                await jobs.drain()
        left = await client.subscriptions().get("work")
    assert left.backlog == 0
    for key, numbers in handled.items():
        first = list(dict.fromkeys(numbers))
        assert first == list(range(int(key), MANY, KEYS)), "first deliveries must be in order"


async def test_released_messages_are_redelivered_immediately(start: Start) -> None:
    node = await asyncio.to_thread(start)
    async with Client(node.url) as client:
        # No lease expires during this test.
        asked = client.subscription("work", topics=["jobs"], order="none", lease_s=3_600)
        async with asked as jobs:
            await asyncio.to_thread(publish_lines, node, "jobs", [{"payload": "x"}] * 50)
            done = [await anext(jobs) for _ in range(10)]
            assert all(await asyncio.gather(*(message.ack() for message in done)))
            begun = await anext(jobs)
        async with client.subscription("work") as jobs:
            rest: list[LeasedMessage] = []
            while len(rest) < 40:
                rest += await jobs.fetch(40)
            assert {message.offset for message in rest} == set(range(10, 50))
            tried = [message.offset for message in rest if message.attempt == 2]
            assert tried == [begun.offset], "unstarted messages must not use an attempt"


@pytest.mark.medium
async def test_shortened_lease_does_not_revoke_held_message(
    start: Start,
) -> None:
    node = await asyncio.to_thread(start)
    async with (
        Client(node.url) as client,
        client.subscription("work", topics=["jobs"], lease_s=3_600) as jobs,
    ):
        await client.subscriptions().put("work", topics=["jobs"], lease_s=0.1, replace=True)
        await client.publish("jobs", "x")
        (message,) = await jobs.fetch(1)
        async with client.subscription("work") as others:
            assert await others.fetch(1, wait_s=1) == []
        assert await message.ack()


def test_consumer_is_notified_of_dropped_messages(start: Start) -> None:
    node = start()
    with threads.Client(node.url) as client:
        asked = client.subscription("work", topics=["jobs"], max_in_flight=1, on_full="drop_oldest")
        with asked as jobs:
            publish_lines(node, "jobs", [{"payload": f"{number}"} for number in range(3)])
            assert [message.text for message in jobs.fetch(3)] == ["2"]
            assert jobs.gaps_count == 1
        found = client.subscriptions().get("work")
        assert (found.dropped, found.disconnected, found.lost) == (2, 0, 0)


def test_failing_message_is_dead_lettered(start: Start) -> None:
    node = start()
    with threads.Client(node.url) as client:
        with client.subscription("work", topics=["jobs"], retry=[0], max_attempts=2) as jobs:
            client.publish("jobs", "poison", key="a")
            for message in jobs:
                try:
                    with message:
                        raise ValueError("no such item")
                except ValueError:
                    if message.attempt == 2:
                        break
        until(
            lambda: "work.dead" in {t.name for t in client.topics().list()},
            "the dead letter topic exists",
        )
        until(lambda: any(client.read("work.dead", follow=False)), "the dead letter is stored")
        (letter,) = client.read("work.dead", follow=False)
        assert (letter.text, letter.headers["dead-letter-attempts"]) == ("poison", "2")
        assert letter.headers["dead-letter-reason"] == "ValueError: no such item"
        with client.subscription("work") as jobs:
            client.publish("jobs", "no order", key="a")
            assert next(jobs).term("no such order")
        until(
            lambda: len(list(client.read("work.dead", follow=False))) == 2,
            "both dead letters are stored",
        )
        *_, letter = client.read("work.dead", follow=False)
        assert letter.headers["dead-letter-cause"] == "terminated"
        assert letter.headers["dead-letter-reason"] == "no such order"
        client.subscriptions().seek("work", {("jobs", 0): 1})
        with client.subscription("work") as jobs:
            assert next(jobs).text == "no order"
        client.subscriptions().delete("work")
        assert list(client.subscriptions().list()) == []


@pytest.mark.medium
def test_threads_handle_every_message_across_a_crash(start: Start) -> None:
    node = start()
    handled: set[int] = set()

    def handle(jobs: threads.Subscription) -> None:
        for message in jobs:
            with message:
                handled.add(int(message.text))

    with (
        threads.Client(node.url) as client,
        ThreadPoolExecutor(2) as pool,
        client.subscription("work", topics=["jobs"], order="none", prefetch=20) as jobs,
    ):
        handling = [pool.submit(handle, jobs) for _ in range(2)]
        for count in (MANY // 2, MANY):
            lines = [{"payload": f"{n}"} for n in range(count - MANY // 2, count)]
            publish_lines(node, "jobs", lines)
            node.kill()
            node.start()
        until(lambda: len(handled) == MANY, "all messages are handled")
        jobs.drain()
        for each in handling:
            each.result(WAIT_S)
