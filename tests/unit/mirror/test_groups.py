"""Groups of every type are found, and a failure is never taken for their absence."""

import asyncio
import time
from unittest.mock import AsyncMock

import pytest

from sprawl.errors import Conflict, Unavailable
from sprawl.kafka.errors import ErrorCode
from sprawl.mirror.freshness import assess
from sprawl.mirror.group_members import find_active_groups
from sprawl.mirror.group_sync import GroupSync
from sprawl.mirror.groups import Commit, GroupReader
from sprawl.mirror.problems import Problems
from sprawl.mirror.selection import Partition, Selection
from sprawl.mirror.topic_identity import IdentityCheck
from sprawl.mirror.topic_sync import MirroredTopic
from tests.unit.mirror.fake_broker import fake_cluster

PARTITION = Partition("t", 0)


@pytest.fixture
async def source():
    async with fake_cluster(2) as cluster:
        cluster.brokers[0].groups |= {"a": ("classic", 1), "b": ("streams", 2)}
        cluster.brokers[1].groups |= {"c": ("share", 3), "d": ("future", 4)}
        yield cluster


async def read(source, *expected):
    await source.client.list_topics(Selection())
    return await GroupReader(source.client, Selection(), {"t"}).read(expected)


async def start_sync(source):
    """Return a GroupSync, its topics, and the offsets of the target."""
    stored = {}

    async def put(group, offsets):
        stored[group] = offsets[PARTITION][0]
        return {PARTITION: {"result": "stored"}}

    (topic,) = await source.client.list_topics(Selection())
    target = AsyncMock(put_group_offsets=put)
    sync = GroupSync(
        source=source.client, target=target, selection=Selection(), problems=Problems(print)
    )
    return sync, {"t": MirroredTopic("id", topic.identity, {0: 9}, time.monotonic())}, stored


@pytest.mark.parametrize("version", [2, 8])
async def test_every_type_of_group_is_listed_with_its_metadata(source, version):
    for broker in source.brokers:
        broker.versions_max[9] = version
    groups = (await read(source)).require_complete()
    assert [one.offsets[PARTITION].offset for one in groups] == [1, 2, 3, 4]
    assert groups[0].offsets[PARTITION] == Commit(1, "é", -1)
    assert [one.name for one in groups if one.obstacle] == ["c"]
    assert [one.name for one in groups if one.warning] == ["b"]


@pytest.mark.parametrize(
    ("api", "response"),
    [
        ("ListGroups", {"error_code": ErrorCode.coordinator_load_in_progress}),
        ("OffsetFetch", {"groups": []}),
        ("OffsetFetch", {"groups": [{"group_id": "d", "error_code": ErrorCode.not_coordinator}]}),
        (
            "OffsetFetch",
            {
                "groups": [
                    {"group_id": "d", "topics": [{"name": "t", "partitions": [{"error_code": 88}]}]}
                ]
            },
        ),
    ],
)
async def test_a_partial_response_is_not_current_and_the_other_groups_are_copied(
    source, api, response
):
    sync, topics, stored = await start_sync(source)
    source.brokers[1].overrides[api] = response
    await asyncio.gather(sync.sync(topics), return_exceptions=True)
    assert stored == {"a": 1, "b": 2} and not assess([sync.comparison_of("id")], 60).current_for_s
    source.brokers[1].overrides.clear()
    await sync.sync(topics)
    current_for_s, note, _ = assess([sync.comparison_of("id")], 60)
    assert stored["d"] == 4 and current_for_s and note == "share group c is not copied"


async def test_a_coordinator_that_is_offline_makes_the_listing_incomplete(source):
    source.topics["__consumer_offsets"] = -1
    assert "offline" in (await read(source)).error
    source.topics["__consumer_offsets"] = 0
    source.brokers[1].server.close()
    source.brokers[1].disconnect()
    assert "refused" in (await read(source)).error


async def test_offsets_follow_a_restarted_or_moved_coordinator(source):
    sync, topics, stored = await start_sync(source)
    await sync.sync(topics)
    first, second = source.brokers
    first.disconnect()
    del first.groups["a"]
    second.groups["a"] = ("classic", 5)
    second.unlisted.add("a")
    await sync.sync(topics)
    assert stored["a"] == 5


async def test_nothing_is_taken_from_a_recreated_topic(source):
    sync, topics, stored = await start_sync(source)
    check = IdentityCheck(source.client)
    await asyncio.gather(*(check.confirm("t", topics["t"].identity) for _ in range(3)))
    source.topic_id += 1
    for request in (sync.sync(topics), check.confirm("t", topics["t"].identity)):
        with pytest.raises(Unavailable, match="recreated"):
            await request
    assert not stored


async def test_the_status_names_a_group_until_its_members_in_the_target_stop(source):
    del source.brokers[1].groups["c"]
    sync, topics, stored = await start_sync(source)
    put = sync.target.put_group_offsets

    async def reject_a(group, offsets):
        if group == "a":
            raise Conflict("it has members", code="group_not_empty")
        return await put(group, offsets)

    sync.target.put_group_offsets = reject_a
    await sync.sync(topics)
    assert "a" not in stored
    assert sync.comparison_of("id").note.startswith("group a is not copied")
    sync.target.put_group_offsets = put
    await sync.sync(topics)
    assert stored["a"] == 1 and sync.comparison_of("id").note is None


async def test_members_of_every_type_of_group_are_found(source):
    def described(name, **fields):
        return {"groups": [{"group_id": name, "group_state": "Stable", "members": [{}], **fields}]}

    def script(topic):
        assignment = (
            b"\0\0\0\0\0\2" + b"\0\1x\0\0\0\1\0\0\0\0" + b"\0\1" + topic.encode() + bytes(4)
        )
        source.brokers[0].overrides = {
            "DescribeGroups": described(
                "a", protocol_type="consumer", members=[{"member_assignment": assignment}]
            ),
            "StreamsGroupDescribe": described(
                "b", topology={"subtopologies": [{"source_topics": [topic]}]}
            ),
        }
        source.brokers[1].overrides = {
            "ShareGroupDescribe": described("c", members=[{"subscribed_topic_names": [topic]}])
        }

    groups = (await read(source)).groups
    script("t")
    assert await find_active_groups(source.client, groups, {"t"}) == ["a", "b", "c", "d"]
    script("u")
    assert await find_active_groups(source.client, groups, {"t"}) == ["d"]


async def test_every_pass_compares_every_group_with_the_target(source):
    source.brokers[0].groups |= {f"g{n}": ("classic", n) for n in range(150)}
    sync, topics, stored = await start_sync(source)
    await sync.sync(topics)
    expected = dict(stored)
    stored.clear()
    await sync.sync(topics)
    assert len(expected) > 150 and stored == expected


async def test_an_offset_in_a_transaction_fails_only_a_stable_read(source):
    source.brokers[0].in_transaction.add("a")
    assert (await read(source)).groups[0].offsets[PARTITION].offset == 1
    stable = await GroupReader(source.client, Selection(), {"t"}, is_stable=True).read()
    assert [one.name for one in stable.groups if one.error] == ["a"]


async def test_an_offset_beyond_an_outdated_end_offset_is_not_current(source):
    sync, topics, _ = await start_sync(source)
    sync.target.put_group_offsets = AsyncMock(
        return_value={PARTITION: {"result": "clamped", "offset": 9}}
    )
    await sync.sync(topics)
    assert assess([sync.comparison_of("id")], 600).current_for_s > 0
    await sync.sync({"t": topics["t"]._replace(listed_s=time.monotonic() - 601)})
    assert assess([sync.comparison_of("id")], 600).current_for_s == 0


async def test_a_deposed_coordinator_does_not_move_an_offset(source):
    source.brokers[1].groups["a"] = ("classic", 9)
    group = (await read(source)).groups[0]
    assert not group.offsets and "two brokers act as its coordinator" in group.obstacle
    del source.brokers[0].groups["a"]
    assert (await read(source)).groups[0].offsets[PARTITION].offset == 9
