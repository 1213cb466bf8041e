"""Acks that an owner forwards to shards, and consumers that wait for a shard's dead letters."""

import asyncio
import json
from types import SimpleNamespace

import msgspec

from sprawl._hot.consumers import HttpConsumers
from sprawl._native import AckRequest
from sprawl.delivery.rpc.messages import Acknowledge, AwaitDeadLetters, FlushDeadLetters, GetStats
from tests.support.fakes.delivery import DeliveryHarness
from tests.support.fakes.plain_node import PlainConnection
from tests.unit.delivery.shard_calls import filled
from tests.unit.delivery.sharded_log import ShardedLog, messages_of, texts


def forwarded_counts(log: ShardedLog) -> list[int]:
    return [len(sent.ack_ids) for _, sent in log.requests if isinstance(sent, Acknowledge)]


async def test_plain_ack_body_is_split_among_the_leaders(log: ShardedLog) -> None:
    await filled(log, "a1", "b1", "c1")
    a, b, c = (message["ack_id"] for message in await log.pull())
    body = json.dumps({"ack_ids": [c, "x" + c[1:], a, b, c]}).encode()
    delivery, connection = log.owner.all, PlainConnection()
    server = HttpConsumers(
        delivery.queues,
        delivery.table.by_name,
        may_consume=None,
        may_reply=lambda *_: True,
        note_volatile_leases=None,
        forward=None,
        reject=None,
    )
    assert server.handle(connection, DeliveryHarness().consumer_request("work:ack", body))
    await log.until(lambda: connection.written)
    assert connection.written.endswith(b'{"results":["ok","forged","ok","ok","stale"]}\n')
    assert sorted(forwarded_counts(log)) == [1, 2]


async def test_stored_dead_letters_wake_a_consumer_without_a_poll(log: ShardedLog) -> None:
    await filled(log, "b1", "b2", max_in_flight=1)
    attempt = asyncio.get_running_loop().create_future()
    shard = log.nodes["b"].all
    shard.scheduler.outcomes = SimpleNamespace(
        wake=lambda _: None, dead_letter_attempt=lambda _: None if attempt.done() else attempt
    )
    assert await log.apply_ack("term", *await log.pull()) == ["ok"]
    waiting = await log.waiting()
    assert sum(isinstance(sent, AwaitDeadLetters) for _, sent in log.requests) == 1

    (live,) = shard.scheduler.active
    await log.hosts["b"].serve_shard(live, FlushDeadLetters())
    attempt.set_result(None)
    # The clock stands still, so no poll becomes due.
    assert texts(messages_of(await asyncio.wait_for(waiting, 60))) == ["b2"]


async def test_requests_keep_their_released_layout(log: ShardedLog) -> None:
    await filled(log, "b1", "b2", lease_s=1)
    delivery, ack_id = log.owner.all, (await log.pull())[0]["ack_id"]
    log.requests.clear()
    stats = await log.done(delivery.stats(delivery.table.get("work"), 10))
    (leases,) = stats.states.consumers.values()
    await log.settle(2)
    results, written = delivery.acks.apply_nowait(
        "work", AckRequest("ack", [ack_id], accepts_late=True)
    )
    await log.done(written)
    assert (len(leases.oldest), results) == (2, ["ok"])
    sent = [one for _, one in log.requests if isinstance(one, Acknowledge | GetStats)]
    lengths_by_tag = {fields[0]: len(fields) for fields in msgspec.to_builtins(sent)}
    # An ack ends with `is_repeated_pull`, which 0.7.0 ignores.
    assert lengths_by_tag == {21: 6 + 1, 20: 2}
