"""What a change of a subscription answers when others come between it and its sync."""

import asyncio

import httpx

from sprawl.delivery.subscriptions import Subscriptions
from tests.models.plain_engine import PlainEngine
from tests.models.plain_node import PlainWatcher


async def test_a_change_that_was_stored_is_not_answered_as_if_it_was_not(
    client: httpx.AsyncClient, engine: PlainEngine, watcher: PlainWatcher, delivery: Subscriptions
) -> None:
    engine.mark_now = 3
    asked = asyncio.ensure_future(client.put("/v1/subscriptions/work", json={"topics": ["a.*"]}))
    async with asyncio.timeout(60):
        while not (watcher.unsynced or asked.done()):
            await asyncio.sleep(0)
    delivery.delete("work")
    ((_, synced),) = watcher.unsynced
    synced(True)
    answer = await asked
    assert (answer.status_code, answer.json()["outcome"]) == (504, "unknown")
    assert "it was stored" in answer.json()["detail"]
