"""The history that the outcome writer stores after a subscription has closed."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from sprawl.broker.outcomes.writer import OutcomeWriter
from tests.support.fakes.delivery import DeliveryHarness


@pytest.mark.parametrize(("change", "batches_count"), [("delete", 1), ("move", 0)])
async def test_the_last_history_is_stored_only_if_no_other_node_takes_it_over(
    change, batches_count
):
    broker, tasks = DeliveryHarness(), []

    def spawn(_name, work):
        tasks.append(asyncio.create_task(work))
        return tasks[-1]

    history = SimpleNamespace(name="history", awaits_commit=True, store=AsyncMock())
    writer = OutcomeWriter(broker.engine, AsyncMock(), AsyncMock(), spawn)
    writer.add(history)
    broker.put("work", history=True)
    broker.publish("jobs", {"payload": "job"})
    (job,) = await broker.pull("work")
    live = broker.all.table.get("work")
    await writer.flush(live)
    assert await broker.all.acks.apply("work", "ack", [job["ack_id"]]) == ["ok"]

    if change == "delete":
        broker.all.delete("work")
    else:
        broker.all.loader.unload({live.slot})
    await asyncio.gather(*tasks)
    assert history.store.await_count == batches_count
