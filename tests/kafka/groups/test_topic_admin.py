"""The topic and configuration APIs."""

import asyncio
from datetime import timedelta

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

from sprawl.kafka.admin.config_definitions import DEFINITIONS
from tests.kafka.groups.client import CREATE_TOPICS, DELETE_TOPICS, DESCRIBE_CONFIGS, Client
from tests.support.kafka.deployment import deploy, error_name, eventually, result, unique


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
    assert stored["kafka"]["retention_bytes_is_minimum"]
    for name in ("retention.bytes", "segment.ms", "flush.ms", "no.such.config"):
        result(alter(admin, topic, "DELETE", name))
    result(alter(admin, topic, "SET", "retention.ms", "1", validate_only=True))
    assert overrides(admin, topic) == {"cleanup.policy": "compact,delete", "retention.ms": "1500"}
    missing = alter(admin, unique("t"), "SET", "retention.ms", "1")
    assert error_name(missing) == "UNKNOWN_TOPIC_OR_PART"


def test_every_config_is_returned_as_it_was_set(sprawl):
    config = {name: one.default or "0" for name, one in DEFINITIONS.items()} | {
        "cleanup.policy": "delete,compact",
        "compression.type": "lz4",
        "follower.replication.throttled.replicas": "*",
        "leader.replication.throttled.replicas": "0:1,1:2",
        "max.compaction.lag.ms": "1500",
        "max.message.bytes": "2147483647",
        "message.downconversion.enable": "true",
        "message.timestamp.difference.max.ms": "5000",
        "message.timestamp.after.max.ms": "7",
        "message.timestamp.type": "LogAppendTime",
        "min.insync.replicas": "3",
        "retention.ms": "9223372036854775807",
    }
    topic, admin = sprawl.topic(config=config), sprawl.admin()
    assert overrides(admin, topic) == config
    assert sprawl.get(f"/v1/topics/{topic}")["config"]["kafka"] == {
        "timestamp_type": "LogAppendTime",
        "timestamp_before_max_ms": 5000,
        "timestamp_after_max_ms": 7,
        "max_batch_bytes": 2147483647,
        "min_insync_replicas": 3,
        "max_compaction_lag_s": 2,
        "retention_bytes_is_minimum": False,
        "hints": config,
    }
    entries = [
        ConfigEntry(name, None, incremental_operation=AlterConfigOpType.DELETE) for name in config
    ]
    result(
        admin.incremental_alter_configs(
            [ConfigResource("topic", topic, incremental_configs=entries)]
        )
    )
    assert overrides(admin, topic) == {}
    assert "kafka" not in sprawl.get(f"/v1/topics/{topic}")["config"]


def test_http_settings_take_precedence_and_keep_their_meaning(sprawl):
    topic = sprawl.topic(config={"retention.ms": "1500", "retention.bytes": "4096"})
    body = {"retention": {"age_s": 0, "bytes": 8192}, "kafka": {"hints": {"flush.ms": "soon"}}}
    sprawl.call("PUT", f"/v1/topics/{topic}", json=body).raise_for_status()
    admin = sprawl.admin()
    result(alter(admin, topic, "SET", "segment.ms", "5"))
    assert overrides(admin, topic) == {"retention.bytes": "8192", "segment.ms": "5"}
    assert not sprawl.get(f"/v1/topics/{topic}")["config"]["kafka"]["retention_bytes_is_minimum"]


def test_an_empty_policy_suspends_retention(sprawl):
    topic, admin = sprawl.topic(config={"retention.ms": "60000"}), sprawl.admin()
    for operation, policy, age_s in (("SUBTRACT", "", 0), ("APPEND", "delete", 60)):
        result(alter(admin, topic, operation, "cleanup.policy", "delete"))
        assert overrides(admin, topic) == {"cleanup.policy": policy, "retention.ms": "60000"}
        assert (sprawl.get(f"/v1/topics/{topic}")["config"]["retention"]["age_s"] or 0) == age_s
    assert error_name(alter(admin, topic, "APPEND", "retention.ms", "1")) == "INVALID_CONFIG"


def test_synonyms_name_the_broker_default(sprawl):
    resource = ConfigResource("topic", sprawl.topic(config={"segment.ms": "5"}))
    entries = result(sprawl.admin().describe_configs([resource]))
    found = {name: (one.value, one.source) for name, one in entries["segment.ms"].synonyms.items()}
    assert found == {"segment.ms": ("5", 1), "log.roll.ms": ("604800000", 5)}
    assert list(entries["retention.bytes"].synonyms) == ["log.retention.bytes"]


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
    lags = {"min.compaction.lag.ms": "2", "max.compaction.lag.ms": "1"}
    for topic, expected in (
        (NewTopic(f"{name}?x", 1), "TOPIC_EXCEPTION"),
        (NewTopic(name, 5000), "INVALID_PARTITIONS"),
        (NewTopic(name, 1, len(sprawl.nodes) + 1), "INVALID_REPLICATION_FACTOR"),
        (NewTopic(name, 1, replica_assignment=[[1]]), "INVALID_REPLICA_ASSIGNMENT"),
        (NewTopic(name, 1, config={"retention.ms": "1h"}), "INVALID_CONFIG"),
        (NewTopic(name, 1, config={"retention.hours": "1"}), "INVALID_CONFIG"),
        (NewTopic(name, 1, config={"min.insync.replicas": "0"}), "INVALID_CONFIG"),
        (NewTopic(name, 1, config={"compression.type": "brotli"}), "INVALID_CONFIG"),
        (NewTopic(name, 1, config={"segment.bytes": str(2**31)}), "INVALID_CONFIG"),
        (NewTopic(name, 1, config={"min.cleanable.dirty.ratio": "nan"}), "INVALID_CONFIG"),
        (NewTopic(name, 1, config=lags), "INVALID_CONFIG"),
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

    codes = await asyncio.gather(*map(create, range(1, 7), sprawl.nodes * 6, strict=False))
    assert sorted(codes) == [0, *[aiokafka.errors.TopicAlreadyExistsError.errno] * 5]
    assert sprawl.get(f"/v1/topics/{name}")["config"]["partitions"] == codes.index(0) + 1


@pytest.mark.long
def test_topic_changes_wait_for_a_failover(tmp_path):
    with deploy(tmp_path, 4) as sprawl, Client(sprawl, 99, timeout=timedelta(seconds=60)) as client:
        configs = [{"name": "compression.type", "value": "lz4"}]
        defaults = {"num_partitions": 2, "replication_factor": -1, "configs": configs}
        topics = [defaults | {"name": f"t{number}"} for number in range(16)]
        assert not any(one.error_code for one in client.ask(CREATE_TOPICS, topics=topics).topics)
        resources = [{"resource_type": 2, "resource_name": one["name"]} for one in topics]
        for described in client.ask(DESCRIBE_CONFIGS, resources=resources).results:
            assert [one.value for one in described.configs if one.config_source == 1] == ["lz4"]
        sprawl.nodes[-1].kill()
        topics = [{"topic_id": one.topic_id} for one in client.metadata(version=12).topics]
        responses = client.ask(DELETE_TOPICS, topics=topics).responses
        assert [one.error_message for one in responses] == [None] * 16


def test_settings_without_an_effect_are_logged(sprawl):
    admin, config = sprawl.admin(), {"compression.type": "zstd", "local.retention.ms": "-2"}
    checked = NewTopic(unique("t"), 1, config=config)
    result(admin.create_topics([checked], validate_only=True))
    topic = sprawl.topic(replication_factor=1, config=config)
    alter(admin, topic, "SET", "flush.ms", "5")
    eventually(lambda: any(f"{topic}: flush.ms=5 has no" in node.log for node in sprawl.nodes))
    log = "".join(node.log for node in sprawl.nodes)
    assert f"{topic}: compression.type=zstd has no effect" in log
    assert f"{topic}: local.retention" not in log and checked.topic not in log
    assert (f"{topic}: replication factor 1 is only" in log) == (len(sprawl.nodes) > 1)
