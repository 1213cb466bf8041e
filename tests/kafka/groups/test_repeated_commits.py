"""A commit that replaces stored offsets takes a fast path, with the same checks and results."""

import re

import pytest

from sprawl.kafka.errors import ErrorCode
from sprawl.limits import OFFSET_METADATA_BYTES_MAX
from tests.kafka.groups import client as api
from tests.support.kafka.deployment import eventually, unique


def connect(sprawl, version, topic):
    """Return a client of a new group's coordinator, which has an offset in partition 0."""
    group = unique("g")
    sprawl.commit(group, topic, 0, 1)
    client = api.Client(sprawl, version, sprawl.coordinator(group), group_id=group)
    return sprawl.clients.enter_context(client)


def commit(sprawl, client, topic, *rows, **fields):
    """Commit (partition, offset, metadata, leader epoch) rows, and return their error codes."""
    names = ("partition_index", "committed_offset", "committed_metadata", "committed_leader_epoch")
    partitions = [dict(zip(names, row, strict=False)) for row in rows]
    topics = [{"name": topic, "topic_id": sprawl.topic_uuid(topic), "partitions": partitions}]
    [result] = client.ask(api.COMMIT, topics=topics, **fields).topics
    assert getattr(result, "name", topic) == topic
    assert getattr(result, "topic_id", None) in (None, topics[0]["topic_id"])
    assert [one.partition_index for one in result.partitions] == [row[0] for row in rows]
    return [one.error_code for one in result.partitions]


def stored(client):
    [topic] = client.call(api.FETCH, 7, client.fields | {"topics": None}).topics
    return [
        (one.partition_index, one.committed_offset, one.metadata, one.committed_leader_epoch)
        for one in topic.partitions
    ]


@pytest.mark.parametrize("version", range(2, 11))
def test_every_version_replaces_offsets_and_is_audited(sprawl, version):
    client = connect(sprawl, version, topic := sprawl.topic(2))
    for offset, metadata, epoch in ((5, "a", 1), (2**63 - 1, "b", 2), (-1, "c", -1), (7, "d", 3)):
        rows = [(0, offset, metadata, epoch), (1, 9, None, -1)]
        assert commit(sprawl, client, topic, *rows) == [0, 0]
        assert stored(client) == [
            (0, offset, metadata, epoch if version >= 6 else -1),
            (1, 9, "", -1),
        ]
    record = f'outcome=ok .*path=OffsetCommit .*{client.fields["group_id"]} offsets="{topic}:0=7"'
    eventually(lambda: any(re.search(record, node.log) for node in sprawl.nodes))


def test_the_audit_record_lists_every_offset_that_moves(sprawl):
    client = connect(sprawl, 8, topic := sprawl.topic(3))
    assert commit(sprawl, client, topic, (0, 1), (1, 1), (2, 1)) == [0, 0, 0]
    assert commit(sprawl, client, topic, (2, 40), (1, 1), (0, -1)) == [0, 0, 0]
    record = f'{client.fields["group_id"]} offsets="{topic}:2=40,{topic}:0=-1"'
    eventually(lambda: any(record in node.log for node in sprawl.nodes))


def test_each_partition_gets_its_own_error(sprawl):
    client = connect(sprawl, 8, topic := sprawl.topic())
    unknown, too_large = ErrorCode.unknown_topic_or_partition, ErrorCode.offset_metadata_too_large
    assert commit(sprawl, client, topic, (0, 2), (1, 2)) == [0, unknown]
    assert commit(sprawl, client, topic, (0, 3, "x" * (OFFSET_METADATA_BYTES_MAX + 1))) == [
        too_large
    ]
    assert stored(client) == [(0, 2, "", -1)]
    assert commit(sprawl, client, topic, (0, 4, "", 5), (0, 6, "", -1)) == [0, 0]
    assert stored(client) == [(0, 6, "", -1)]


def test_stale_members_and_non_members_are_fenced(sprawl):
    client = connect(sprawl, 8, topic := sprawl.topic())
    joined = client.receive(*client.start_join())
    me = {"member_id": joined.member_id}
    assert not client.ask(api.SYNC, generation_id=joined.generation_id, **me).error_code
    for offset, generation, member, code in (
        (2, joined.generation_id, me, ErrorCode.none),
        (3, joined.generation_id + 1, me, ErrorCode.illegal_generation),
        (4, joined.generation_id, {"member_id": "other"}, ErrorCode.unknown_member_id),
        (5, -1, {"member_id": ""}, ErrorCode.unknown_member_id),
    ):
        fields = member | {"generation_id_or_member_epoch": generation}
        assert commit(sprawl, client, topic, (0, offset), **fields) == [code]
    assert stored(client) == [(0, 2, "", -1)]
