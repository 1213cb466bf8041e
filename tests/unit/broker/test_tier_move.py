"""A move waits briefly for a topic that this node has not received yet."""

import asyncio
from unittest.mock import AsyncMock

from sprawl.broker.storage.maintenance import move_topic
from sprawl.cli.ctl.admin import tier_move
from tests.unit.native.many_topics import engine_with


async def test_the_node_waits_for_a_new_topic():
    engine, disk = engine_with([]), AsyncMock()
    asyncio.get_running_loop().call_soon(engine.topics.put, "new", {})
    await move_topic(engine, disk, None, "new", "disk", node_id="n")
    disk.evict_memory.assert_awaited_once()


async def test_the_command_waits_for_the_first_topic(monkeypatch):
    monkeypatch.setattr(tier_move, "_POLL_S", 0)
    client = AsyncMock()
    client.get.side_effect = [{"topics": []}, {"topics": [{"name": "new"}]}]
    assert await tier_move._first_topic(client) == "new"
