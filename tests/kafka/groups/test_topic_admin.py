"""The topic and configuration APIs."""

import asyncio

import aiokafka.admin
import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import (
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
)

from tests.kafka.groups.deployment import error_name, result, unique


def overrides(admin, topic):
    entries = result(admin.describe_configs([ConfigResource("topic", topic)]))
    return {name: entry.value for name, entry in entries.items() if not entry.is_default}


def alter(admin, topic, operation, name, value=None, **options):
    entry = ConfigEntry(name, value, incremental_operation=AlterConfigOpType[operation])
    resource = ConfigResource("topic", topic, incremental_configs=[entry])
    return admin.incremental_alter_configs([resource], **options)


def test_configs_are_the_settings_of_the_http_api(sprawl):
    config = {"cleanup.policy": "Compact", "retention.ms": " 1500", "retention.bytes": "4096"}
    topic, admin = sprawl.topic(3, config=config | {"segment.ms": "1"}), sprawl.admin()
    stored = sprawl.get(f"/v1/topics/{topic}")["config"]
    assert (stored["partitions"], stored["partitioner"]) == (3, "murmur2")
    assert (stored["cleanup_policy"], stored["retention"]["age_s"]) == ("compact", 2)
    result(alter(admin, topic, "APPEND", "cleanup.policy", "delete"))
    result(alter(admin, topic, "DELETE", "retention.bytes"))
    result(alter(admin, topic, "SET", "retention.ms", "1", validate_only=True))
    assert overrides(admin, topic) == {"cleanup.policy": "compact,delete", "retention.ms": "2000"}
    missing = alter(admin, unique("t"), "SET", "retention.ms", "1")
    assert error_name(missing) == "UNKNOWN_TOPIC_OR_PART"


def test_grow_truncate_and_delete(sprawl):
    topic, admin = sprawl.topic(), sprawl.admin()
    assert error_name(admin.create_topics([NewTopic(topic, 5)])) == "TOPIC_ALREADY_EXISTS"
    result(admin.create_partitions([NewPartitions(topic, 2)]))
    assert error_name(admin.create_partitions([NewPartitions(topic, 2)])) == "INVALID_PARTITIONS"
    for partition in (0, 1):
        sprawl.publish(topic, "abc", partition)
    assert result(admin.delete_records([TopicPartition(topic, 1, 2)])).low_watermark == 2
    assert error_name(admin.delete_records([TopicPartition(topic, 0, 4)])) == "OFFSET_OUT_OF_RANGE"
    assert [one["low_offset"] for one in sprawl.get(f"/v1/topics/{topic}")["partitions"]] == [0, 2]
    result(admin.delete_topics([topic]))
    assert error_name(admin.delete_topics([topic])) == "UNKNOWN_TOPIC_OR_PART"
    assert sprawl.call("PUT", f"/v1/topics/{topic}?mode=update", json={}).status_code == 404


def test_invalid_requests_and_dry_runs_create_nothing(sprawl):
    name, admin = unique("t"), sprawl.admin()
    for topic, expected in (
        (NewTopic(f"{name}?x", 1), "TOPIC_EXCEPTION"),
        (NewTopic(name, 5000), "INVALID_PARTITIONS"),
        (NewTopic(name, 1, len(sprawl.nodes) + 1), "INVALID_REPLICATION_FACTOR"),
        (NewTopic(name, 1, replica_assignment=[[1]]), "INVALID_REPLICA_ASSIGNMENT"),
        (NewTopic(name, 1, config={"retention.ms": "1h"}), "INVALID_CONFIG"),
        (NewTopic(name, 1, config={"retention.hours": "1"}), "INVALID_CONFIG"),
        (NewTopic(name, 1, config={"min.insync.replicas": "3"}), "INVALID_CONFIG"),
        (NewTopic(name, 1, config={"message.timestamp.type": "LogAppendTime"}), "INVALID_CONFIG"),
    ):
        assert error_name(admin.create_topics([topic])) == expected
    result(admin.create_topics([NewTopic(name, 1)], validate_only=True))
    assert sprawl.call("GET", f"/v1/topics/{name}").status_code == 404


@pytest.mark.filterwarnings("ignore:alter_configs:DeprecationWarning")
def test_full_alter_resets_omitted_configs(sprawl):
    topic, admin = sprawl.topic(config={"retention.ms": "60000"}), sprawl.admin()
    result(admin.alter_configs([ConfigResource("topic", topic, {"max.message.bytes": "99"})]))
    assert overrides(admin, topic) == {"max.message.bytes": "99"}


async def test_only_one_concurrent_create_succeeds(sprawl):
    name = unique("t")

    async def create(partitions, node):
        admin = aiokafka.admin.AIOKafkaAdminClient(bootstrap_servers=sprawl.address(node))
        await admin.start()
        try:
            response = await admin.create_topics([aiokafka.admin.NewTopic(name, partitions, 1)])
        finally:
            await admin.close()
        return response.topic_errors[0][1]

    codes = await asyncio.gather(*map(create, range(1, 7), sprawl.nodes * 6))
    assert sorted(codes) == [0, *[aiokafka.errors.TopicAlreadyExistsError.errno] * 5]
    assert sprawl.get(f"/v1/topics/{name}")["config"]["partitions"] == codes.index(0) + 1
