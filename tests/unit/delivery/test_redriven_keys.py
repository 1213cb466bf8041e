"""A redriven copy never runs beside a job with its key, on one node or across partition leaders."""

import asyncio
import json

import pytest

from sprawl._native import slot_of
from sprawl.delivery.state.redrive_topics import redrive_topics
from tests.unit.delivery.sharded_log import ShardedLog, messages_of, texts


@pytest.fixture(params=["a", "b"], ids=["at the owner", "at another node"])
async def log(request, monkeypatch):
    cluster = ShardedLog({slot_of("jobs", 0): request.param})
    monkeypatch.setattr(asyncio.get_running_loop(), "time", cluster.time)
    await cluster.start()
    await publish(cluster, "x", "first")
    await cluster.subscribe("jobs", order="key")
    await cluster.ack(*await cluster.pull())
    yield cluster
    await cluster.stop()


async def publish(log, key, payload):
    engine = log.nodes[log.leads[slot_of("jobs", 0)]].engine
    body = json.dumps({"key": key, "payload": payload}).encode()
    assert b'"offset"' in engine.publish_json("jobs", body, log.now_ns)[0]
    await log.settle()


async def redrive(log, key, payload):
    live = log.owner.all.table.get("work")
    topic = redrive_topics(live.slot, live.number).copies
    body = json.dumps({"key": key, "payload": payload}).encode()
    assert b'"offset"' in log.owner.engine.publish_json(topic, body, log.now_ns)[0]
    await log.settle()


async def test_a_copy_waits_for_the_lease_of_its_key_and_then_holds_the_key(log):
    await publish(log, "k", "running")
    (running,) = await log.pull()
    await publish(log, "k", "next")
    await redrive(log, "k", "copy")
    await redrive(log, "other", "free copy")
    assert texts(await log.pull()) == ["free copy"]
    assert not await log.pull()

    waiting = await log.waiting()
    await log.ack(running)
    (copy,) = messages_of(await log.done(waiting))
    assert texts([copy]) == ["copy"]
    await publish(log, "unrelated", "job")
    assert texts(await log.pull()) == ["job"]
    assert not await log.pull()

    waiting = await log.waiting()
    await log.ack(copy)
    assert texts(messages_of(await log.done(waiting))) == ["next"]


async def test_a_leased_copy_keeps_its_key_through_an_edit(log):
    await redrive(log, "k", "copy")
    (copy,) = await log.pull()
    await log.subscribe("jobs", order="key", lease_s=40)
    await publish(log, "k", "next")
    assert not await log.pull()
    await log.ack(copy)
    assert texts(await log.pull()) == ["next"]
