"""An owner sends no pull to a leader that it does not need."""

import asyncio

import pytest

from sprawl.delivery.rpc.messages import Pull
from tests.unit.delivery.shard_calls import filled, publish, stream
from tests.unit.delivery.sharded_log import messages_of, texts


async def test_leaders_with_messages_are_pulled_first(log):
    await filled(log, "b0", "c0")
    await log.ack(*await log.pull())
    await publish(log, "b1", "b2", "b3", "b4")
    log.requests.clear()
    assert [texts(await log.pull(1)) for _ in range(3)] == [["b1"], ["b2"], ["b3"]]
    assert [node for node, request in log.requests if isinstance(request, Pull)] == ["b"] * 3


async def test_automatic_ack_causes_a_pull_only_if_it_unblocks_messages(log):
    await filled(log, "b1", "b2", "b3", ack="auto", max_in_flight=2)
    live, options = stream(log, 10)
    for expected, has_more in ((["b1", "b2"], True), (["b3"], False)):
        assert texts(messages_of(await log.done(live.pull(options, 1)))) == expected
        log.owner.all.acks.auto_ack_sent(live, options)
        await log.settle()
        assert live.shards.may_have_messages == has_more


@pytest.mark.parametrize(("fair", "leaders_count"), [(False, 1), (True, 3)])
async def test_concurrent_consumers_share_a_leader(log, fair, leaders_count):
    await filled(log, *(f"{name}{number}" for name in "abc" for number in range(9)), fair=fair)
    live, options = log.owner.all.open_consumer("work", "json", messages_max=1, bytes_max=1 << 20)

    async def pull_twice():
        for _ in range(2):
            batches = await asyncio.gather(*(live.pull(options, 1) for _ in range(4)))
        return {texts(messages_of(batch))[0][0] for batch in batches}

    assert len(await log.done(pull_twice())) == leaders_count
    assert len(await log.pull(100)) == 27 - 8
