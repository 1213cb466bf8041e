"""Subscription changes that race with other requests while waiting for a sync."""

import asyncio

import httpx
import pytest

from sprawl.delivery.subscriptions.manager import Subscriptions
from tests.support.fakes.plain_node import PlainWatcher


@pytest.mark.parametrize("has_disk", [True])
async def test_put_followed_by_a_concurrent_delete_reports_unknown_outcome(
    client: httpx.AsyncClient, watcher: PlainWatcher, delivery: Subscriptions
) -> None:
    asked = asyncio.ensure_future(client.put("/v1/subscriptions/work", json={"topics": ["a.*"]}))
    async with asyncio.timeout(60):
        while not (watcher.unsynced or asked.done()):
            await asyncio.sleep(0)
    delivery.delete("work")
    ((_, synced),) = watcher.unsynced
    synced(True)
    response = await asked
    assert (response.status_code, response.json()["outcome"]) == (504, "unknown")
    assert "the change was stored" in response.json()["detail"]
