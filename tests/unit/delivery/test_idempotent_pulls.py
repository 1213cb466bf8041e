"""A pull with an id loses no lease at a remote shard."""

import asyncio

import msgspec
import pytest

from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.subscriptions.acks import Acks
from sprawl.broker.subscriptions.idempotent_pull import IdempotentPulls
from sprawl.delivery.rpc.messages import Acknowledge, CommitLeases
from sprawl.delivery.subscriptions.consumer import PullKey
from sprawl.errors import Timeout
from tests.unit.delivery.shard_calls import filled
from tests.unit.delivery.sharded_log import messages_of, texts


def repeatable_pull(log):
    """Return a function that starts the same pull on each call."""
    owner, waits = log.owner, DiskWaits()
    host = log.hosts[owner.name]
    waits.attach(host)
    owner.when_synced = host.when_synced
    pulls = IdempotentPulls(owner.all.queues, Acks(owner.all, waits, owner.engine.mark))
    live, options = owner.all.open_consumer("work", "json", messages_max=9, bytes_max=1 << 20)
    key = PullKey("", live.number, b"one")
    return lambda: asyncio.ensure_future(pulls.pull(live, options, 0, key, has_acked=False))


@pytest.mark.parametrize("disconnects", [False, True])
@pytest.mark.parametrize("turns", range(1, 20, 2))
async def test_repeat_gets_all_leases_whenever_it_arrives(log, turns, disconnects):
    await filled(log, "a1", "b1", "c1")
    # Load the shards.
    await log.done(log.owner.all.stats(log.owner.all.table.get("work")))
    pull = repeatable_pull(log)
    first = pull()
    for _ in range(turns):
        await asyncio.sleep(0)
    if disconnects:
        first.cancel()
    messages = messages_of(await log.done(pull()))
    assert [(one["payload"], one["attempt"]) for one in messages] == [
        ("a1", 1),
        ("b1", 1),
        ("c1", 1),
    ]
    await log.ack(*messages)


async def test_repeat_returns_the_leases_after_an_unconfirmed_commit(log):
    await filled(log, "b1")
    pull, log.loses = repeatable_pull(log), CommitLeases
    with pytest.raises(Timeout):
        await log.done(pull())
    assert texts(messages_of(await log.done(pull()))) == ["b1"]


async def test_repeat_sends_no_reason_that_an_older_leader_would_store_as_an_error(log):
    await filled(log, "b1")
    pull = repeatable_pull(log)
    await log.done(pull())
    assert texts(messages_of(await log.done(pull()))) == ["b1"]
    (sent,) = [one for _, one in log.requests if isinstance(one, Acknowledge)]
    _, verb, _, _, reason, *flags = msgspec.to_builtins(sent)
    assert (verb, reason, flags[-1]) == ("extend", "", True)
    assert sent.__struct_fields__[-1] == "is_repeated_pull"


async def test_leases_survive_an_immediate_failover_of_their_shard(log):
    await filled(log, "b1")
    messages = messages_of(await log.done(repeatable_pull(log)()))
    log.cut_off("b")
    await log.fail_over("b", "c")
    assert await log.pull() == []
    await log.ack(*messages)
