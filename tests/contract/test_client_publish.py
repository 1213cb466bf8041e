"""The Python client publishes while its node is killed and restarted."""

import asyncio
import gc
from itertools import count
from typing import Any, Final

import pytest

from sprawl.client import Client, Delivery
from tests.support.api.tiers import WAIT_S, Start

CRASHES: Final = 3


@pytest.mark.medium
async def test_messages_are_stored_once_and_in_order_across_crashes(
    start: Start,
) -> None:
    node = await asyncio.to_thread(start)
    unread: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unread.append(context))
    deliveries: list[Delivery] = []
    is_over = asyncio.Event()
    async with Client(node.url) as client:
        # Use small batches so that many are in flight at each crash.
        async with client.producer(max_batch_bytes=1_000, max_in_flight=2_000) as producer:

            async def publish() -> None:
                for number in count():
                    if is_over.is_set():
                        return
                    deliveries.append(await producer.publish("events", b"%d" % number))

            publishing = asyncio.create_task(publish())
            await asyncio.sleep(0)
            for _ in range(CRASHES):
                async with asyncio.timeout(WAIT_S):
                    await deliveries[-1]
                await asyncio.to_thread(node.kill)
                await asyncio.to_thread(node.start)
            async with asyncio.timeout(WAIT_S):
                await deliveries[-1]
            is_over.set()
            await publishing
        offsets = [delivery.result().offset for delivery in deliveries]
        stored = [message.data async for message in client.read("events", follow=False)]
    assert stored == [b"%d" % number for number in range(len(deliveries))]
    assert offsets == list(range(len(deliveries)))
    gc.collect()
    assert not unread, "some exceptions were never retrieved"
