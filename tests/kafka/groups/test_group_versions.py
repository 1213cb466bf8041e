"""Every advertised version of the group and admin APIs, with exact requests."""

import struct
from datetime import timedelta
from urllib.parse import quote
from uuid import uuid4

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.kafka.groups.client import (
    COMMIT,
    CREATE_PARTITIONS,
    CREATE_TOPICS,
    DELETE_GROUPS,
    DELETE_OFFSETS,
    DELETE_TOPICS,
    DESCRIBE,
    DESCRIBE_CONFIGS,
    FETCH,
    FIND,
    HEARTBEAT,
    JOIN,
    LEAVE,
    LIST,
    SYNC,
    Client,
)
from tests.support.kafka.deployment import deploy, eventually, unique

VERSIONS = range(11)


@pytest.fixture(scope="module")
def memory_node(tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("versions"), 1, storageType="memory") as deployment:
        yield deployment


def test_group_lifecycle_in_every_version(memory_node):
    topic = memory_node.topic()
    commits = [{"committed_offset": 5, "committed_leader_epoch": 3}]
    ids = {"name": topic, "topic_id": memory_node.topic_uuid(topic)}
    topics = [ids | {"partitions": commits, "partition_indexes": [0, 1]}]
    clients = [memory_node.clients.enter_context(Client(memory_node, v)) for v in VERSIONS]
    for client, pending in [(client, client.start_join()) for client in clients]:
        name, joined = client.fields["group_id"], client.receive(*pending)
        found = client.ask(FIND, key=name, coordinator_keys=[name])
        assert getattr(found, "coordinators", [found])[0].port == client.socket.getpeername()[1]
        assert (joined.leader, joined.members[0].metadata) == (joined.member_id, b"opaque")
        me = {"member_id": joined.member_id}
        client.fields |= me | {"generation_id": 1, "generation_id_or_member_epoch": 1}
        assert client.ask(SYNC, assignments=[me | {"assignment": b"all"}]).assignment == b"all"
        assert client.ask(HEARTBEAT, generation_id=2).error_code == ErrorCode.illegal_generation
        assert not client.ask(COMMIT, topics=topics).topics[0].partitions[0].error_code
        fetched = client.ask(FETCH, topics=topics, groups=[{"group_id": name, "topics": topics}])
        partitions = getattr(fetched, "groups", [fetched])[0].topics[0].partitions
        assert [one.committed_offset for one in partitions] == [5, -1]
        if client.versions[COMMIT] >= 6:
            assert [one.committed_leader_epoch for one in partitions] == [3, -1]
        assert name in [one.group_id for one in client.ask(LIST).groups]
        assert client.ask(DESCRIBE, groups=[name]).groups[0].members[0].member_assignment == b"all"
        assert client.ask(DELETE_OFFSETS, topics=topics).error_code == ErrorCode.non_empty_group
        assert not client.ask(LEAVE, members=[me]).error_code
        assert not client.ask(DELETE_GROUPS, groups_names=[name]).results[0].error_code
        assert client.ask(DESCRIBE, groups=[name]).groups[0].group_state == "Dead"


def test_topic_lifecycle_in_every_version(memory_node):
    for version in VERSIONS:
        name = unique("t")
        topics = [{"name": name, "num_partitions": -1, "replication_factor": -1, "count": 2}]
        wanted = {"resource_type": 2, "resource_name": name, "configuration_keys": ["retention.ms"]}
        with Client(memory_node, version, topics=topics, resources=[wanted]) as client:
            assert not client.ask(CREATE_TOPICS).topics[0].error_code
            assert not client.ask(CREATE_PARTITIONS).results[0].error_code
            assert [one.value for one in client.ask(DESCRIBE_CONFIGS).results[0].configs] == ["-1"]
            assert not client.ask(DELETE_TOPICS, topic_names=[name]).responses[0].error_code


@pytest.mark.parametrize("group", ["", "negative/offsets"])
def test_a_negative_offset_is_stored_but_is_no_position(memory_node, group):
    topic = memory_node.topic()
    with Client(memory_node, 9, group_id=group) as client:
        for offset in (4, -1):
            assert not client.commit(topic, offset, committed_metadata="note")
        (found,) = client.ask(FETCH, groups=[{"group_id": group, "topics": None}]).groups
        (partition,) = found.topics[0].partitions
        assert (partition.committed_offset, partition.metadata) == (-1, "note")
        if group:
            assert memory_node.group(quote(group, safe=""))["lag"] is None
            path = f"/offsets/{topic}/{quote(group, safe='')}"
            assert memory_node.call("GET", path).json()["code"] == "offset_not_found"
        assert not client.ask(DELETE_GROUPS, groups_names=[group]).results[0].error_code


def test_unknown_groups_and_topic_ids(memory_node):
    topic = memory_node.topic()
    for version, code in ((8, ErrorCode.illegal_generation), (9, ErrorCode.group_id_not_found)):
        with Client(memory_node, version, generation_id_or_member_epoch=1) as client:
            assert client.commit(topic, 1) == code
    topics = [{"topic_id": uuid4(), "partitions": [{}], "partition_indexes": [0]}]
    with Client(memory_node, 10) as client:
        (fetched,) = client.ask(FETCH, groups=[{"group_id": "g", "topics": topics}]).groups
        for (found,) in (client.ask(COMMIT, topics=topics).topics, fetched.topics):
            assert found.topic_id == topics[0]["topic_id"]
            assert found.partitions[0].error_code == ErrorCode.unknown_topic_id


def test_offset_from_a_deleted_topic_is_not_stored_for_its_successor(memory_node):
    topic = memory_node.topic()
    metadata = struct.pack(">HIH", 0, 1, len(topic)) + topic.encode()
    protocols = [{"name": "range", "metadata": metadata}]
    with Client(memory_node, 9, protocol_type="consumer", protocols=protocols) as client:
        client.receive(*client.start_join())
        client.fields |= {"generation_id": 1, "generation_id_or_member_epoch": 1}
        assert not client.ask(SYNC).error_code
        assert not client.commit(topic, 5)
        memory_node.recreate(topic)
        assert client.commit(topic, 5) == ErrorCode.unknown_topic_or_partition
        assert client.ask(HEARTBEAT).error_code == ErrorCode.rebalance_in_progress
        assert not client.commit(topic, 1, committed_leader_epoch=2**31 - 1)
        assert client.ask(JOIN).generation_id == 2
        client.fields |= {"generation_id": 2, "generation_id_or_member_epoch": 2}
        assert not client.ask(SYNC).error_code
        assert not client.commit(topic, 2)


def test_rejected_requests_leave_no_group(memory_node):
    with Client(memory_node, 9) as client:
        for fields, code in (
            ({"group_id": ""}, ErrorCode.invalid_group_id),
            ({"group_id": "x" * 1025}, ErrorCode.invalid_group_id),
            ({"member_id": "stranger"}, ErrorCode.unknown_member_id),
            ({"protocols": []}, ErrorCode.inconsistent_group_protocol),
            ({"session_timeout": timedelta(0)}, ErrorCode.invalid_session_timeout),
        ):
            assert client.ask(JOIN, **fields).error_code == code
        assert client.ask(SYNC).error_code == ErrorCode.unknown_member_id
        assert client.fields["group_id"] not in [one.group_id for one in client.ask(LIST).groups]


def test_administrator_removes_a_static_member_that_disconnected_while_joining(memory_node):
    with Client(memory_node, 9, group_id="static") as admin:

        def state():
            return admin.ask(DESCRIBE, groups=["static"]).groups[0].group_state

        with Client(memory_node, 9, group_id="static", group_instance_id="a") as client:
            client.start_join()
            eventually(lambda: state() != "Dead")
        eventually(lambda: state() == "CompletingRebalance")
        results = admin.ask(LEAVE, members=[{"group_instance_id": name} for name in "ab"]).members
        assert [one.error_code for one in results] == [ErrorCode.none, ErrorCode.unknown_member_id]
        assert state() == "Empty"
