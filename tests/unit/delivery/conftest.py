"""Fixtures for a cluster in which node b leads `jobs.b`, c leads `jobs.c` and a all the rest."""

import asyncio

import pytest

from sprawl.delivery.subscriptions.loader import SubscriptionLoader
from tests.unit.delivery.sharded_log import ShardedLog
from tests.unit.delivery.shared_log import remote_slot


@pytest.fixture
async def start(monkeypatch: pytest.MonkeyPatch):
    logs: list[ShardedLog] = []

    async def started(*, is_sharded: bool = True) -> ShardedLog:
        """Start the nodes. Without ``is_sharded``, subscriptions stay as on a standalone node."""
        log = ShardedLog({remote_slot(f"jobs.{name}"): name for name in "bc"})
        if not is_sharded:
            log.can_shard = False
            monkeypatch.setattr(SubscriptionLoader, "can_shard", property(lambda _: log.can_shard))
        logs.append(log)
        monkeypatch.setattr(asyncio.get_running_loop(), "time", log.time)
        await log.start()
        return log

    yield started
    for log in logs:
        await log.stop()


@pytest.fixture
async def log(start) -> ShardedLog:
    return await start()
