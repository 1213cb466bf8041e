"""Retention continues without an unavailable slot, unless that slot may hide a hold."""

import pytest

from tests.unit.delivery.shard_calls import WORK, A, B, publish, seek


@pytest.fixture
async def limited(log):
    log.nodes["b"].engine.topics.put("jobs.b", {"retention": {"count": 1}})
    await log.settle()
    return log


def lose_leader(log, slot):
    for node in log.nodes.values():
        node.led -= {slot}
        node.ownership.suspend_retention()
        node.ownership.lead(node.led)
        node.replicas.rest([(slot, log._epoch + 1)], log.now_ns)
    log.led = {name: led & ~(1 << slot) for name, led in log.led.items()} | {None: 1 << slot}


async def kept_after(log, seconds):
    await log.settle(seconds)
    log.run_retention(*log.partitioned)
    return [node.kept("jobs.b") for node in log.nodes.values()]


async def test_retention_resumes_despite_a_leaderless_slot(limited):
    lose_leader(limited, A)
    await publish(limited, "b1", "b2", "b3")
    assert await kept_after(limited, 1) == [3, 3, 3]
    assert await kept_after(limited, 10) == [1, 1, 1]


async def test_replica_that_missed_a_hold_keeps_its_messages(limited):
    limited.partitioned.add("ac")
    await limited.subscribe("jobs.b", hold_retention=True)
    lose_leader(limited, WORK)
    limited.partitioned.clear()
    await publish(limited, "b1", "b2", "b3")
    assert await kept_after(limited, 11) == [3, 3, 3]
    assert not limited.nodes["c"].all.registry


async def test_replica_that_missed_a_backward_seek_keeps_its_messages(log):
    log.nodes["b"].engine.topics.put("jobs.b", {"retention": {"age_s": 10}})
    await log.subscribe("jobs.b", hold_retention=True)
    await publish(log, "b1", "b2")
    await log.ack(*await log.pull())
    await log.settle()
    log.partitioned.add("bc")
    await seek(log, "earliest")
    lose_leader(log, B)
    log.partitioned.clear()
    assert await kept_after(log, 20) == [2, 2, 2]
