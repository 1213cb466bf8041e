"""Every advertised version of the group and admin APIs, with exact requests."""

from datetime import timedelta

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
from tests.kafka.groups.deployment import deploy, eventually, unique

VERSIONS = range(10)


@pytest.fixture(scope="module")
def memory_node(tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("versions"), 1, storageType="memory") as deployment:
        yield deployment


def test_group_lifecycle_in_every_version(memory_node):
    topic = memory_node.topic()
    topics = [{"name": topic, "partitions": [{"committed_offset": 5}], "partition_indexes": [0, 1]}]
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


def test_rejected_requests_leave_no_group(memory_node):
    with Client(memory_node, 9) as client:
        for fields, code in (
            ({"group_id": ""}, ErrorCode.invalid_group_id),
            ({"group_id": "x" * 250}, ErrorCode.invalid_group_id),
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
