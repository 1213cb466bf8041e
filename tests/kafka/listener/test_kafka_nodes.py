"""The Kafka port across settings, tiers, restarts and failover."""

import subprocess
import sys
import time
from contextlib import closing

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.nodes import connect, http, kafka_node, kafka_port, kcat, three_leaders
from tests.support.kafka.wire import FETCH, PRODUCE, batch, batches, fetch_request, produce_request
from tests.support.polling import until


def read_all(wire, topic):
    """Return (offset, value) pairs. Every response must advance the position, as in a consumer."""
    found, position = [], 0
    while position < wire.offset(topic, -1).offset:
        fetched = batches(wire.fetch(topic, position).records)
        found += [
            (one.offset, one.value)
            for records in fetched
            if not records.is_control_batch
            for one in records
        ]
        assert fetched[-1].next_offset > position
        position = fetched[-1].next_offset
    return found


def test_a_node_without_the_port_imports_none_of_it():
    program = (
        "import sys, sprawl.node.node, sprawl.node.wiring.build as c; c.preload_components();"
        "print({'kio', 'sprawl.kafka'} & set(sys.modules))"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "set()\n"


def test_node_settings_apply(tmp_path):
    settings = {"storageType": "memory", "autoCreateTopics": False, "publishRatePerTopic": 100}
    with (
        kafka_node(tmp_path, kafkaAdvertiseAddr="[::1]:19092", **settings) as node,
        connect(node) as wire,
    ):
        response = wire.metadata("t")
        assert [(one.host, one.port) for one in response.brokers] == [("::1", 19092)]
        assert response.topics[0].error_code == ErrorCode.unknown_topic_or_partition
        http(node, "PUT", "/v1/topics/t", json={})
        started_s = time.monotonic()
        assert [wire.produce("t", batch(*[b"x"] * 150)).base_offset for _ in range(2)] == [0, 150]
        assert time.monotonic() - started_s >= 0.4
        assert len(read_all(wire, "t")) == 300
        wire.send(FETCH, 11, fetch_request("t", 300, wait_s=200))
        node.stop()
        assert wire.is_closed() and "timed out" not in node.log


def test_default_partition_count(tmp_path):
    with kafka_node(tmp_path, kafkaNumPartitions=4) as node, connect(node) as wire:
        response = wire.metadata("automatic")
        assert len(response.topics[0].partitions) == 4
        topic = {"name": "explicit", "num_partitions": -1, "replication_factor": -1}
        assert wire.call(19, 5, {"topics": [topic]}).topics[0].num_partitions == 4
        broker = {"resource_type": 4, "resource_name": str(response.controller_id)}
        configs = wire.call(32, 4, {"resources": [broker]}).results[0].configs
        assert {one.name: one.value for one in configs}["num.partitions"] == "4"


@pytest.mark.parametrize("value", ["PLAINTEXT://localhost:9092", "0.0.0.0", "localhost:70000"])
def test_an_unusable_advertised_address_is_rejected(tmp_path, value):
    with (
        closing(kafka_node(tmp_path, kafkaAdvertiseAddr=value)) as node,
        pytest.raises(RuntimeError, match=r"kafkaAdvertiseAddr.* is not a"),
    ):
        node.start()


@pytest.mark.long
def test_broker_id_and_producer_state_survive_a_crash(tmp_path):
    first, second = (batch(b"x", producer=(7, 0, sequence)) for sequence in (0, 1))
    with kafka_node(tmp_path) as node:
        http(node, "PUT", "/v1/topics/volatile", json={"durability": "memory"})
        with connect(node) as wire:
            brokers = wire.metadata("t").brokers
            assert [wire.produce(name, first).base_offset for name in ("t", "volatile")] == [0, 0]
        node.kill()
        node.start()
        with connect(node) as wire:
            assert wire.metadata().brokers == brokers
            # acks=all is synced even on a topic whose offsets jump after a crash.
            for name in ("t", "volatile"):
                assert read_all(wire, name) == [(0, b"x")]
                assert wire.produce(name, first).base_offset == 0
                offset = wire.produce(name, second).base_offset
                assert read_all(wire, name) == [(0, b"x"), (offset, b"x")]
            assert offset > 1


@pytest.mark.long
def test_fetch_and_time_search_read_all_tiers(tmp_path):
    cloud = {"cloudEnabled": True, "s3Endpoint": (tmp_path / "bucket").as_uri()}
    with kafka_node(tmp_path, **cloud) as node, connect(node) as wire:
        wire.metadata("t")
        sent = []

        def count(tier):
            return http(node, "GET", "/v1/topics/t")["partitions"][0]["tiers"][tier]["messages"]

        for tier in ("cloud", "disk", "memory"):
            for _ in range(30):
                sent.append(bytes([len(sent)]) * 100_000)
                wire.produce("t", batch(sent[-1], timestamp=len(sent)))
            if tier != "memory":
                http(node, "POST", "/store/tiers", json={"topic": "t", "tier": tier})
            until(lambda tier=tier: count(tier) == 30)
        assert read_all(wire, "t") == list(enumerate(sent))
        assert [wire.offset("t", at).offset for at in (20, 50, 80, 91)] == [19, 49, 79, -1]


@pytest.mark.long
def test_a_full_memory_tier_slows_a_producer_without_errors(tmp_path):
    with kafka_node(tmp_path, memoryMaxSize=16 << 20) as node, connect(node) as wire:
        wire.metadata("t")
        request = produce_request("t", batch(bytes(500_000)))
        sent = [wire.send(PRODUCE, 8, request) for _ in range(100)]
        results = [wire.receive(*one).responses[0].partition_responses[0] for one in sent]
        assert [one.base_offset for one in results] == list(range(100))
        assert len(read_all(wire, "t")) == 100


@pytest.mark.long
def test_a_retry_after_failover_is_not_duplicated(tmp_path):
    first, second = (batch(b"x", producer=(7, 0, sequence)) for sequence in (0, 1))

    def produce_at_leader(nodes, records):
        with connect(nodes[0]) as wire:
            response = wire.metadata("t")
        leaders = [one.leader_id for one in response.topics[0].partitions]
        ports = [one.port for one in response.brokers if one.node_id in leaders]
        for node in nodes:
            if kafka_port(node) in ports:
                with connect(node) as wire:
                    result = wire.produce("t", records)
                return None if result.error_code else (node, result.base_offset)
        return None

    with three_leaders(tmp_path) as nodes:
        leader, _ = until(lambda: produce_at_leader(nodes, first))
        others = [node for node in nodes if node is not leader]
        with connect(others[0]) as wire:
            for result in (wire.produce("t", second), wire.fetch("t"), wire.offset("t", -1)):
                assert result.error_code == ErrorCode.not_leader_or_follower
        leader.kill()
        assert until(lambda: produce_at_leader(others, first))[1] == 0
        leader, offset = until(lambda: produce_at_leader(others, second))
        with connect(leader) as wire:
            assert read_all(wire, "t") == [(0, b"x"), (offset, b"x")]


@pytest.mark.long
@pytest.mark.needs("kcat")
def test_kcat_reads_a_compacted_topic_at_its_original_offsets(tmp_path):
    with kafka_node(tmp_path) as node:
        http(node, "PUT", "/v1/topics/t", json={"cleanup_policy": "compact"})
        kcat(node, "-PZ", "-tt", "-K:", stdin="a:1\nb:1\nc:1\na:2\nc:\n")

        def read_compacted():
            http(node, "POST", "/store/tiers", json={"topic": "t", "tier": "disk"})
            http(node, "POST", "/store/compact")
            lines = kcat(node, "-CeZ", "-tt", "-f%o %k %s\n")
            return len(lines) < 5 and lines

        assert until(read_compacted) == ["1 b 1", "3 a 2", "4 c NULL"]
