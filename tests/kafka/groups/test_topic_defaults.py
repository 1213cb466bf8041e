"""New topics get the node's default retention, however they are created."""

from itertools import chain, permutations, product

import pytest
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource

from sprawl._native import Engine
from sprawl.delivery.state.redrive_topics import redrive_topics
from tests.support.kafka.deployment import deploy, eventually, result, unique, wait_for_balance
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import METADATA

pytestmark = pytest.mark.medium

AGE_S, BYTES = 7 * 86_400, 65_536
SETTINGS = {"defaultRetentionAge": "7d", "defaultRetentionBytes": "64KiB"}
TOPIC, STATIC_BROKER, DEFAULT = 1, 4, 5
INHERITED = (str(AGE_S * 1000), STATIC_BROKER)
ALTER_CONFIGS, DESCRIBE_CONFIGS, INCREMENTAL_ALTER_CONFIGS, REASSIGN = 33, 32, 44, 45


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def configured(request, tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("defaults"), request.param, **SETTINGS) as deployment:
        if request.param > 1:
            wait_for_balance(deployment)
        yield deployment


def limits(sprawl, topic):
    eventually(lambda: sprawl.call("GET", f"/v1/topics/{topic}").is_success)
    retention = sprawl.get(f"/v1/topics/{topic}")["config"]["retention"]
    return retention["age_s"], retention["bytes"]


def described(sprawl, name, kind="topic", config="retention.ms"):
    entry = result(sprawl.admin().describe_configs([ConfigResource(kind, name)]))[config]
    return entry.value, entry.source


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({"partitions": 2}, (AGE_S, BYTES)),
        ({"retention": {"age_s": 60}}, (60, BYTES)),
        ({"retention": {"age_s": 0, "bytes": None}}, (0, 0)),
        ({"compaction": True}, (0, 0)),
        ({"cleanup_policy": "compact,delete", "retention": {"age_s": 60}}, (60, 0)),
    ],
)
def test_http_creation(configured, body, expected):
    topic = unique("t")
    configured.call("PUT", f"/v1/topics/{topic}", json=body).raise_for_status()
    assert limits(configured, topic) == expected


@pytest.mark.parametrize(
    ("config", "expected", "entry"),
    [
        ({}, (AGE_S, BYTES), INHERITED),
        ({"retention.ms": "-1"}, (0, BYTES), ("-1", TOPIC)),
        ({"retention.ms": INHERITED[0]}, (AGE_S, BYTES), (INHERITED[0], TOPIC)),
        ({"cleanup.policy": "compact,delete"}, (0, 0), ("-1", DEFAULT)),
        ({"cleanup.policy": ""}, (0, 0), ("-1", DEFAULT)),
    ],
)
def test_kafka_creation(configured, config, expected, entry):
    topic = configured.topic(config=config)
    assert (limits(configured, topic), described(configured, topic)) == (expected, entry)


def test_a_first_publish_creates_a_topic_whose_limit_is_enforced(configured):
    topic = unique("t")
    configured.publish(topic, [b"x" * (BYTES // 2)] * 4)
    assert (limits(configured, topic), described(configured, topic)) == ((AGE_S, BYTES), INHERITED)
    eventually(lambda: configured.get(f"/v1/topics/{topic}")["partitions"][0]["low_offset"])


def test_kafka_auto_creation_and_broker_configs(configured):
    request = {"topics": [{"name": (topic := unique("t"))}]}
    with connect(configured.nodes[-1]) as wire:
        eventually(lambda: wire.call(METADATA, 1, request).topics[0].error_code == 0)
        broker = str(wire.call(METADATA, 1, request).brokers[0].node_id)
    assert limits(configured, topic) == (AGE_S, BYTES)
    assert described(configured, broker, "broker", "log.retention.ms") == INHERITED


def test_dead_letter_topic(configured):
    topic, letters, path = configured.topic(), unique("dead"), f"/v1/subscriptions/{unique('s')}"
    config = {"topics": [topic], "dead_letter": letters, "max_attempts": 1, "lease_s": 1}
    configured.call("PUT", path, json=config).raise_for_status()
    configured.publish(topic, [b"x"])
    eventually(lambda: configured.call("POST", f"{path}:pull", json={}).json()["messages"])
    assert limits(configured, letters) == (AGE_S, BYTES)


def test_deleting_a_config_restores_the_default(configured):
    topic = configured.topic(config={"retention.ms": "60000"})
    entry = ConfigEntry("retention.ms", None, incremental_operation=AlterConfigOpType.DELETE)
    resource = ConfigResource("topic", topic, incremental_configs=[entry])
    result(configured.admin().incremental_alter_configs([resource]))
    assert (limits(configured, topic), described(configured, topic)) == ((AGE_S, BYTES), INHERITED)


@pytest.mark.long
@pytest.mark.parametrize("api", [ALTER_CONFIGS, INCREMENTAL_ALTER_CONFIGS])
def test_configs_read_back_as_written_after_every_policy_change(configured, api):
    resource = {"resource_type": 2, "resource_name": (topic := configured.topic())}
    policies = chain(*permutations([None, "delete", "compact", "compact,delete", ""], 2))
    current, previous, age_s, size = {}, None, AGE_S, BYTES
    with connect(configured.nodes[-1]) as wire:
        for age_ms, policy in product([None, "60000"], policies):
            given = {"cleanup.policy": policy, "retention.ms": age_ms}
            wanted = {name: text for name, text in given.items() if text is not None}
            changed = [name for name in given if given[name] != current.get(name)]
            configs = [
                {"name": name, "value": given[name], "config_operation": int(name not in wanted)}
                for name in (wanted if api == ALTER_CONFIGS else changed)
            ]
            wire.call(api, 1, {"resources": [resource | {"configs": configs}]})
            (found,) = wire.call(DESCRIBE_CONFIGS, 4, {"resources": [resource]}).results
            current = {one.name: one.value for one in found.configs if one.config_source == TOPIC}
            assert current == wanted
            # The limits stay as they are while the policy includes delete.
            if {previous, policy} & {"compact", ""}:
                age_s, size = (AGE_S, BYTES) if policy in (None, "delete") else (0, 0)
            previous = policy
            assert limits(configured, topic) == (60 if age_ms and policy != "" else age_s, size)


def test_the_replication_factor_reads_back_as_written(configured):
    topic, copies = configured.topic(4, replication_factor=1), min(len(configured.nodes), 3)
    with connect(configured.nodes[-1]) as wire:
        brokers = [one.node_id for one in wire.metadata(topic).brokers]
        for factor in range(1, copies + 1):
            if factor > 1:
                moves = [{"partition_index": at, "replicas": brokers[:factor]} for at in range(4)]
                response = wire.call(
                    REASSIGN, 0, {"topics": [{"name": topic, "partitions": moves}]}
                )
                assert not any(one.error_code for one in response.responses[0].partitions)
            for one in wire.metadata(topic).topics[0].partitions:
                assert len(one.replica_nodes) == factor
                assert {one.leader_id} <= set(one.isr_nodes) <= set(one.replica_nodes)
            assert described(configured, topic, config="min.insync.replicas")[0] == str(
                min(factor, 2)
            )
            assert configured.get(f"/v1/topics/{topic}")["config"]["replicas"] == copies


@pytest.mark.long
def test_existing_topics_do_not_change(tmp_path):
    with deploy(tmp_path, 1) as sprawl:
        (node,) = sprawl.nodes
        for topic, settings in (("old", SETTINGS), ("new", {"defaultRetentionAge": "1h"})):
            sprawl.publish(topic, [b"x"])
            node.kill()
            node.settings |= settings
            node.start()
        sprawl.call("PUT", "/v1/topics/old", json={"partitions": 2}).raise_for_status()
        with connect(node) as wire:
            for configs in ([], [{"name": "cleanup.policy", "value": "compact,delete"}], []):
                resource = {"resource_type": 2, "resource_name": "old", "configs": configs}
                (response,) = wire.call(ALTER_CONFIGS, 2, {"resources": [resource]}).responses
                assert response.error_code == 0
        assert (limits(sprawl, "old"), described(sprawl, "old")) == ((0, 0), ("-1", DEFAULT))
        assert described(sprawl, "new") == (INHERITED[0], TOPIC)


def test_private_topics_get_no_defaults():
    sizes = {"memory_bytes_max": 1 << 24, "chunk_bytes": 1 << 16, "dedup_keys_max": 8}
    engine = Engine(**sizes, topics_max=8, seed=1, node_id="n")
    engine.topics.set_defaults(AGE_S, BYTES)
    for name in redrive_topics(1, 1):
        engine.topics.put(name, {})
        assert not any(engine.topics.get(name)["config"]["retention"].values())
