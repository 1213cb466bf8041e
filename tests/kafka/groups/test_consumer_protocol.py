"""Groups with ``group.protocol=consumer``, with exact requests and with real clients."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from confluent_kafka import ConsumerGroupType
from confluent_kafka.admin import NewPartitions

from sprawl.kafka.errors import ErrorCode
from tests.kafka.groups import client as api
from tests.support.kafka.apache import run_tool
from tests.support.kafka.deployment import deploy, eventually, result, unique

PROTOCOL = {"group_protocol": "consumer"}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("consumer"), 1, storageType="memory") as deployment:
        yield deployment


@pytest.fixture
def client(node):
    with api.Client(node, 9, member_id="a") as opened:
        yield opened


@pytest.mark.parametrize("version", [0, 1])
def test_lifecycle(node, client, version):
    topic, name = node.topic(2), client.fields["group_id"]
    client.versions |= {api.CONSUMER_HEARTBEAT: version, api.CONSUMER_DESCRIBE: version}
    joined = client.join_consumer(topic, member_id="a" * version)
    (assigned,) = joined.assignment.topic_partitions
    assert (assigned.topic_id, assigned.partitions) == (node.topic_uuid(topic), (0, 1))
    client.fields |= {"member_id": joined.member_id, "generation_id_or_member_epoch": 1}
    assert client.consumer_heartbeat(1).assignment is None
    assert client.consumer_heartbeat(2).error_code == ErrorCode.fenced_member_epoch

    assert not client.commit(topic, 0)
    for epoch, code in ((1, ErrorCode.none), (2, ErrorCode.stale_member_epoch)):
        wanted = [client.fields | {"member_epoch": epoch, "topics": None}]
        assert client.ask(api.FETCH, groups=wanted).groups[0].error_code == code
    (group,) = client.ask(api.CONSUMER_DESCRIBE, group_ids=[name]).groups
    assert (group.group_state, group.group_epoch, group.assignor_name) == ("Stable", 1, "uniform")
    assert group.members[0].assignment.topic_partitions[0].topic_name == topic
    for kind in ("classic", "Consumer"):
        listed = [one.group_id for one in client.ask(api.LIST, types_filter=[kind]).groups]
        assert (name in listed) == (kind != "classic")
    shown = node.group(name)
    assert (shown["state"], shown["assignor"], shown["lag"]) == ("stable", "uniform", 0)
    assert [one["member_id"] for one in shown["partitions"]] == [joined.member_id] * 2
    assert node.call("DELETE", f"/v1/consumer-groups/{name}").status_code == 409

    node.recreate(topic)
    assert client.commit(topic, 5) == ErrorCode.unknown_topic_or_partition
    assert client.consumer_heartbeat(-1).member_epoch == -1
    assert client.consumer_heartbeat(1).error_code == ErrorCode.unknown_member_id
    assert not client.ask(api.DELETE_GROUPS, groups_names=[name]).results[0].error_code


def test_a_group_with_another_protocol_type_must_be_empty_to_change_its_protocol(node, client):
    topic, name = node.topic(), client.fields["group_id"]
    assert not client.join_consumer(topic, instance_id="i").error_code
    static = {"member_id": "", "group_instance_id": "i"}
    assert client.ask(api.JOIN, **static).error_code == ErrorCode.inconsistent_group_protocol
    assert client.ask(api.HEARTBEAT).error_code == ErrorCode.unknown_member_id
    assert "consumer protocol" in client.ask(api.DESCRIBE, groups=[name]).groups[0].error_message
    assert not client.ask(api.LEAVE, members=[static]).members[0].error_code

    assert not client.ask(api.JOIN, **static).error_code
    rejected = client.join_consumer(topic)
    assert rejected.error_code == ErrorCode.invalid_request
    assert "its members have the protocol type 'custom'" in rejected.error_message
    (group,) = client.ask(api.CONSUMER_DESCRIBE, group_ids=[name]).groups
    assert group.error_code == ErrorCode.group_id_not_found
    assert not client.ask(api.LEAVE, members=[static]).members[0].error_code
    assert client.join_consumer(topic).assignment.topic_partitions


def test_invalid_heartbeats_leave_no_group(node, client):
    for fields, code in (
        ({"group_id": " "}, ErrorCode.invalid_request),
        ({"member_id": ""}, ErrorCode.invalid_request),
        ({"instance_id": "i" * 2000}, ErrorCode.invalid_request),
        ({"member_epoch": -2}, ErrorCode.invalid_request),
        ({"rebalance_timeout": timedelta(milliseconds=-1)}, ErrorCode.invalid_request),
        ({"topic_partitions": None}, ErrorCode.invalid_request),
        ({"subscribed_topic_names": None}, ErrorCode.invalid_request),
        ({"subscribed_topic_names": list(map(str, range(1001)))}, ErrorCode.group_max_size_reached),
        ({"subscribed_topic_regex": "(a"}, ErrorCode.invalid_regular_expression),
        ({"server_assignor": "sticky"}, ErrorCode.unsupported_assignor),
    ):
        rejected = client.join_consumer("t", **fields)
        assert (rejected.error_code, bool(rejected.error_message)) == (code, True)
    assert node.call("GET", f"/v1/consumer-groups/{client.fields['group_id']}").status_code == 404


@pytest.mark.long
@pytest.mark.parametrize("count", [1, 4])
def test_confluent_consumers_rebalance_and_survive_a_coordinator_crash(tmp_path, count):
    with deploy(tmp_path, count) as sprawl:
        topic, admin = sprawl.topic(2), sprawl.admin()
        first = sprawl.member("g", topic, **PROTOCOL)
        eventually(lambda: len(first.owned) == 2, first)
        second = sprawl.member("g", topic, group_instance_id="i", **PROTOCOL)
        eventually(lambda: len(first.owned) == len(second.owned) == 1, first, second)
        result(admin.create_partitions([NewPartitions(topic, 4)]))
        eventually(lambda: len(first.owned) == len(second.owned) == 2, first, second)
        assert (first.owned | second.owned, len(first.revoked)) == ({0, 1, 2, 3}, 1)
        eventually(lambda: sprawl.group("g")["state"] == "stable", first, second)
        described = result(admin.describe_consumer_groups(["g"]))
        assert (described.type, len(described.members)) == (ConsumerGroupType.CONSUMER, 2)

        before, coordinator = sprawl.group("g"), sprawl.coordinator("g")
        coordinator.kill()
        if count == 1:
            coordinator.start()
        for partition in range(4):
            sprawl.publish(topic, [f"p{partition}"], partition)
        eventually(lambda: len(first.values) == len(second.values) == 2, first, second)
        for member in (first, second):
            eventually(lambda member=member: member.try_commit(), first, second)
        owned = set(second.owned)
        second.consumer.close()
        second = sprawl.member("g", topic, group_instance_id="i", **PROTOCOL)
        eventually(lambda: second.owned == owned, first, second)
        after = sprawl.group("g")
        assert (after["generation"], after["lag"]) == (before["generation"], 0)
        assert len(first.revoked) == 1


@pytest.mark.long
def test_regex_follows_new_and_recreated_topics(node):
    prefix, group = unique("r"), unique("g")
    with node.clients:
        config = {"group_remote_assignor": "range", "enable_auto_commit": True, **PROTOCOL}
        member = node.member(group, f"^{prefix}.*", **config)
        topic = node.topic(prefix=prefix)
        node.publish(node.topic(prefix=f"x{prefix}"), "x")
        node.publish(topic, "abc")
        eventually(lambda: member.values == list("abc"), member)
        assert node.group(group)["assignor"] == "range"
        node.recreate(topic)
        node.publish(topic, "defgh")
        eventually(lambda: set(member.values) == set("abcdefgh"), member)


@pytest.mark.long
def test_confluent_consumer_reports_a_group_that_cannot_be_converted(node, client):
    assert not client.ask(api.JOIN, member_id="", group_instance_id="i").error_code
    with node.clients:
        other = node.member(client.fields["group_id"], node.topic(), **PROTOCOL)
        eventually(lambda: other.errors, other)
        assert not other.owned
        eventually(lambda: "stop its members first" in node.nodes[0].log)


@pytest.mark.long
@pytest.mark.needs("apache-kafka")
def test_java_consumer_shares_a_group_with_librdkafka(node):
    topic, group = node.topic(2), unique("g")
    arguments = "--bootstrap-server", node.address(), "--group", group
    with node.clients, ThreadPoolExecutor() as pool:
        member = node.member(group, topic, **PROTOCOL)
        eventually(lambda: len(member.owned) == 2, member)
        java = pool.submit(
            run_tool,
            "console-consumer",
            *arguments,
            *("--topic", topic, "--from-beginning", "--max-messages", 2),
            *("--consumer-property", "group.protocol=consumer"),
        )
        eventually(lambda: member.revoked or java.done(), member)
        node.publish(topic, "ab", member.revoked[0])
        eventually(java.done, member)
        assert java.result().stdout.split()[-2:] == ["a", "b"]
        eventually(lambda: len(member.owned) == 2, member)
        assert node.committed(group, topic, member.revoked[0]).offset == 2
        assert "uniform" in run_tool("consumer-groups", *arguments, "--describe", "--state").stdout
