"""Partition leaders resolve positions, and shards get their start positions from the owner."""

import pytest

from sprawl._native import cursor_encode, topic_id_parse
from sprawl.broker.subscriptions.admin import seek_subscription
from sprawl.delivery.rpc.messages import ReadStarts, Resolve
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.errors import InvalidRequest, Unavailable
from tests.unit.delivery.shard_calls import WORK, B, C, filled, publish, revisions
from tests.unit.delivery.sharded_log import texts


@pytest.fixture
async def lagging(log, monkeypatch):
    """A cluster whose owner has replicated only the first of three messages in `jobs.b`."""
    await publish(log, "b1", "c1")
    send = log._send
    monkeypatch.setattr(log, "_send", lambda *pair: pair != (1, 0) and send(*pair))
    # The owner's slot commits through node c.
    await publish(log, "b2", "b3")
    assert log.owner.kept("jobs.b") == 1
    return log


async def create(log, start, overrides=()):
    config = SubscriptionConfig(topics=("jobs.b",), start=start, order="none", dead_letter="dead")
    positions = await log.done(log.owner.all.positions.resolve("work", config, start, overrides))
    log.owner.all.put("work", config, positions=positions)
    await log.settle()


async def seek(log, target):
    await log.done(seek_subscription(log.owner.all, "work", target))


def cursor(log, topic, offset):
    topic_id = topic_id_parse(log.owner.engine.topics.get(topic)["topic_id"])
    return f"cursor:{cursor_encode([(topic_id, 0, 0, offset)])}"


@pytest.mark.parametrize(
    ("position", "overrides", "expected"),
    [
        ("latest", [], ["b4"]),
        ("offset:2", [], ["b3", "b4"]),
        ("latest", [("jobs.b", 0, 2), ("missing", 0, 0)], ["b3", "b4"]),
    ],
)
async def test_start_position_comes_from_the_leader(lagging, position, overrides, expected):
    await create(lagging, position, overrides)
    await publish(lagging, "b4")
    assert texts(await lagging.pull()) == expected


async def test_seek_reaches_offsets_that_the_owner_lacks(lagging):
    await create(lagging, "earliest")
    for target in ("offset:2", [("jobs.b", 0, 2)], cursor(lagging, "jobs.b", 2)):
        await seek(lagging, target)
        assert texts(await lagging.pull()) == ["b3"]


async def test_invalid_targets_are_rejected_and_move_nothing(lagging):
    await create(lagging, "latest")
    for target, code, location in (
        ("offset:4", "offset_out_of_range", "/from"),
        ([("jobs.b", 0, 4)], "offset_out_of_range", "/offsets"),
        ([("jobs.b", 0, 0), ("jobs.c", 0, 0)], "invalid_member", "/offsets"),
        (cursor(lagging, "jobs.c", 0), "invalid_cursor", "/from"),
        ("cursor:!", "invalid_cursor", "/from"),
    ):
        with pytest.raises(InvalidRequest) as raised:
            await seek(lagging, target)
        assert (raised.value.code, raised.value.location) == (code, location)
    assert not await lagging.pull()


async def test_offsets_are_clamped_to_the_leaders_end(lagging):
    offsets = [("jobs.b", 0, 2), ("jobs.b", 0, 9), ("jobs.b", 1, 9), ("missing", 0, 9)]
    clamped = await lagging.done(lagging.owner.all.positions.clamp(offsets))
    assert [offset for *_, offset in sorted(clamped)] == [2, 3, 0, 0]


async def test_seek_needs_only_the_leaders_of_its_partitions(log):
    await filled(log, "b1", "c1")
    await log.ack(*await log.pull())
    log.partitioned.add("ab")
    with pytest.raises(Unavailable):
        await seek(log, "earliest")
    await seek(log, [("jobs.c", 0, 0)])
    log.partitioned.clear()
    assert texts(await log.pull()) == ["c1"]


@pytest.mark.parametrize("query", [Resolve, ReadStarts])
async def test_query_is_retried_after_a_lost_response(log, query, monkeypatch):
    monkeypatch.setattr("sprawl.delivery.shards.service.SHARD_RESPONSE_BYTES_MAX", 16)
    await publish(log, "b1")
    log.loses = query
    await create(log, "latest")
    await publish(log, "b2")
    assert texts(await log.pull()) == ["b2"]
    assert log.loses is None


async def test_only_the_owner_watches_partitions(log):
    await filled(log, "b1", "c1", hold_retention=True)
    await log.pull()
    for owner in "ba":
        await log.move(WORK, owner)
        watching = [n.name for n in log.nodes.values() if any(r.handles for r in n.readers)]
        assert watching == [owner]


async def test_unsharded_progress_moves_to_its_partitions_by_itself(start):
    log = await start(is_sharded=False)
    await filled(log, "b1", "b2", "c1")
    await log.ack(*await log.pull())
    log.enable_sharding()
    await log.until(lambda: log.owner.all.table.get("work").revision)
    assert not await log.pull()
    await log.settle()
    assert revisions(log) == {WORK: [0, 0], B: [1], C: [1]}
