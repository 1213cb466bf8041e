"""Leader discovery in the Python client."""

import asyncio

import pytest

from sprawl.client import Client
from tests.support.api.calls import DEADLINE_S, loads, payloads
from tests.support.nodes.cluster import Nodes


@pytest.mark.long
async def test_publishes_go_directly_to_the_leader_and_fail_over(
    nodes: Nodes,
) -> None:
    first = await asyncio.to_thread(nodes.start, "one")
    second = await asyncio.to_thread(nodes.start, "two", first)

    def forwarded() -> int:
        passed: int = loads(second)[1]["requests_forwarded"]
        return passed

    sent = 0
    async with (
        Client(second.url, timeout_s=DEADLINE_S, tries_max=1_000) as client,
        asyncio.timeout(DEADLINE_S),
    ):

        async def publish(count: int) -> int:
            """Publish messages and return how many the second node forwarded."""
            nonlocal sent
            before = await asyncio.to_thread(forwarded)
            for _ in range(count):
                await client.publish("straight", str(sent))
                sent += 1
            return await asyncio.to_thread(forwarded) - before

        assert await publish(10) == 10
        while await publish(10):
            pass
        async with client.producer() as producer:
            await producer.publish("straight", str(sent).encode())
            sent += 1
        await asyncio.to_thread(first.kill)
        again = asyncio.create_task(client.publish("straight", str(sent)))
        await asyncio.to_thread(first.start)
        await again
    assert payloads(second, "straight") == [str(number) for number in range(sent + 1)]
