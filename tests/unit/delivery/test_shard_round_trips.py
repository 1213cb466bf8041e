"""An owner sends no pull to a leader that it does not need."""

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


async def test_pull_that_has_polled_the_shards_waits_behind_earlier_ones(log):
    await filled(log, "a1", "b1", start="latest")
    first = await log.waiting()
    live = log.owner.all.table.get("work")
    live.shards._slots_to_poll |= live.shards._remote_slots
    second = await log.waiting()
    await log.until(lambda: live.consumers_count == 2)
    await publish(log, "a2")
    assert first.done() and not second.done()
    second.cancel()
