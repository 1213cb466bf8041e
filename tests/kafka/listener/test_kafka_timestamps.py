"""ListOffsets by timestamp, and the topic settings that act on produced records."""

import random
import time

import httpx
import pytest
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from tests.support.api.tiers import put, read, to_disk
from tests.support.cloud.compacted_topic import cloud, upload
from tests.support.cloud.tier import minio_place
from tests.support.kafka.extended_records import fetch_all, raw_batch
from tests.support.kafka.nodes import address, connect, http
from tests.support.kafka.timestamps import DAY_MS, MAX_TIMESTAMP, found, stamped
from tests.support.kafka.wire import batch, batches
from tests.support.nodes.cluster import nodes
from tests.support.polling import until
from tests.support.ports import free_port

__all__ = ["cloud", "minio_place", "nodes"]  # fixtures


def now_ms():
    return time.time_ns() // 1_000_000


def kafka_config(node, topic, **config):
    return http(node, "PUT", f"/v1/topics/{topic}", json=config)["config"].get("kafka")


def test_searches_match_a_scan_in_every_local_tier(node, wire, topic):
    chance, stored = random.Random(1), []
    assert found(wire, topic, MAX_TIMESTAMP) == (-1, -1)
    for step in range(6):
        timestamps = [now_ms() + chance.randint(-step - 9, step + 9) * DAY_MS for _ in range(8)]
        assert not wire.produce(topic, stamped(timestamps, 60_000, codec=step % 2)).error_code
        stored += timestamps
        if step == 3:
            to_disk(node, topic)
        for wanted in (0, now_ms(), *chance.sample(stored, 3), max(stored) + 1):
            expected = next(((at, ms) for at, ms in enumerate(stored) if ms >= wanted), (-1, -1))
            assert found(wire, topic, wanted) == expected
        assert found(wire, topic, MAX_TIMESTAMP) == (stored.index(max(stored)), max(stored))


def test_a_removed_record_is_not_found(node, wire, topic):
    future_ms = now_ms() + DAY_MS
    for timestamp in (future_ms + 9, future_ms, future_ms + 5, future_ms + 5):
        wire.produce(topic, stamped([timestamp]))
    assert found(wire, topic, MAX_TIMESTAMP) == (0, future_ms + 9)
    put(node, topic, retention={"count": 3})
    until(lambda: wire.offset(topic, -2).offset == 1, "retention applies")
    assert found(wire, topic, MAX_TIMESTAMP) == found(wire, topic, future_ms + 1)
    assert found(wire, topic, MAX_TIMESTAMP) == (2, future_ms + 5)
    assert found(wire, topic, future_ms + 6) == (-1, -1)


def test_special_timestamps_need_their_version(node, wire, topic):
    wire.produce(topic, stamped([5, 9, 7]))
    for wanted, version, offset in ((-3, 7, 1), (-4, 8, 0), (-5, 9, -1)):
        assert wire.offset(topic, wanted, version).offset == offset
        assert wire.offset(topic, wanted, version - 1).error_code.name == "unsupported_version"
    assert wire.offset(topic, -9, 10).error_code.name == "unsupported_version"
    admin = AdminClient({"bootstrap.servers": address(node)})
    (result,) = admin.list_offsets({TopicPartition(topic, 0): OffsetSpec.max_timestamp()}).values()
    assert (result.result(60).offset, result.result().timestamp) == (1, 9)


@pytest.mark.parametrize("codec", [0, 1])
def test_log_append_time_replaces_timestamps(node, wire, topic, codec):
    assert wire.produce(topic, stamped([9, 5])).log_append_time is None
    kafka_config(
        node, topic, kafka={"timestamp_type": "LogAppendTime", "timestamp_before_max_ms": 1}
    )
    records = stamped([5, 900_000, 7], 100, codec=codec, producer=(7, 0, 0))
    result, retry = wire.produce(topic, records), wire.produce(topic, records)
    assert (retry.base_offset, retry.log_append_time) == (2, result.log_append_time)
    append_ms = round(result.log_append_time.timestamp() * 1000)
    assert abs(append_ms - now_ms()) < 600_000
    to_disk(node, topic)
    fetched = [record for one in batches(wire.fetch(topic).records) for record in one]
    expected = [(9, 0, b"\0"), (5, 0, b"\0"), *[(append_ms, 1, bytes(100))] * 3]
    assert [(one.timestamp, one.timestamp_type, one.value) for one in fetched] == expected
    assert found(wire, topic, 10) == (2, append_ms)
    assert len({one["timestamp"] for one in read(node, topic).json()["messages"][2:]}) == 1


def test_librdkafka_sees_the_append_time(node, name):
    kafka_config(node, name, kafka={"timestamp_type": "LogAppendTime"})
    producer, reports = Producer({"bootstrap.servers": address(node)}), []
    producer.produce(name, b"x", timestamp=5, on_delivery=lambda _, one: reports.append(one))
    producer.flush(60)
    consumer = Consumer({"bootstrap.servers": address(node), "group.id": name})
    consumer.assign([TopicPartition(name, 0, 0)])
    kind, timestamp = consumer.poll(60).timestamp()
    consumer.close()
    assert (kind, timestamp) == reports[0].timestamp()
    assert kind == TIMESTAMP_LOG_APPEND_TIME and timestamp > 5


def test_timestamps_outside_the_range_are_rejected(node, wire, name):
    limits = {"timestamp_before_max_ms": 2 * DAY_MS, "timestamp_after_max_ms": DAY_MS}
    kafka_config(node, name, kafka=limits)
    timestamps = [now_ms() + int(days * DAY_MS) for days in (0, -3, -1.5, 1.5, 0.5)]
    result = wire.produce(name, stamped(timestamps))
    assert result.error_code.name == "invalid_timestamp"
    assert [one.batch_index for one in result.record_errors] == [1, 3]
    assert wire.produce(name, stamped([*timestamps[::2], -1])).base_offset == 0
    assert kafka_config(node, name, kafka=dict.fromkeys(limits)) is None
    assert wire.produce(name, stamped(timestamps)).base_offset == 4


def test_the_batch_limit_applies_to_the_batch_as_sent(node, wire, name):
    kafka = {"max_batch_bytes": 1000, "min_insync_replicas": 2}
    kafka_config(node, name, max_message_bytes=1000, kafka=kafka)
    assert wire.produce(name, batch(*[bytes(400)] * 3)).error_code.name == "message_too_large"
    assert not wire.produce(name, batch(bytes(5000), codec=1)).error_code
    assert kafka_config(node, name, max_message_bytes=999)["max_batch_bytes"] is None
    assert not wire.produce(name, batch(*[bytes(400)] * 3)).error_code


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_kafka_retention_bytes_is_the_least_that_is_kept(node, wire, topic, is_on_disk):
    for size in (30_000, 90_000, 20_000):
        wire.produce(topic, batch(bytes(size)))
    if is_on_disk:
        to_disk(node, topic)
    minimum = {"retention_bytes_is_minimum": True}
    kafka_config(node, topic, retention={"bytes": 100_000}, kafka=minimum)
    until(lambda: wire.offset(topic, -2).offset > 0, "retention applies")
    assert wire.offset(topic, -2).offset == 1
    assert kafka_config(node, topic, retention={"bytes": 100_001}) is None
    until(lambda: wire.offset(topic, -2).offset == 2, "the HTTP limit applies")


@pytest.mark.long
@pytest.mark.needs("minio")
def test_the_least_that_is_kept_includes_the_bucket(nodes, cloud):
    node = nodes.start("a", SPRAWL_KAFKA_PORT=str(free_port()), **cloud.settings)
    put(node, "state")
    with connect(node) as wire:
        for _ in range(5):
            wire.produce("state", batch(bytes(40_000)))
        upload(node)
        minimum = {"retention_bytes_is_minimum": True}
        kafka_config(node, "state", retention={"bytes": 100_000}, kafka=minimum)
        until(lambda: wire.offset("state", -2).offset > 0, "retention applies")
        assert wire.offset("state", -2).offset == 2


@pytest.mark.long
def test_the_maximum_lag_compacts_a_partition_that_has_hardly_changed(node, wire, name):
    kafka_config(node, name, cleanup_policy="compact", kafka={"max_compaction_lag_s": 1})
    records = [(b"%d" % at, b"old", []) for at in range(10)]
    wire.produce(name, raw_batch(records))
    to_disk(node, name)
    http(node, "POST", "/store/compact")
    wire.produce(name, raw_batch([(b"0", b"new", [])]))
    to_disk(node, name)
    until(lambda: fetch_all(node, name) == [*records[1:], (b"0", b"new", [])], "a pass runs")


def test_hints_are_merged_and_bounded(node, name):
    kafka_config(node, name, kafka={"hints": {"a": "1", "b": "2"}})
    hints = kafka_config(node, name, kafka={"hints": {"a": None, "c": "3"}})["hints"]
    assert hints == {"b": "2", "c": "3"}
    for too_many in ({"d": "x" * 9000}, {str(at): "" for at in range(63)}):
        response = httpx.put(f"{node.url}/v1/topics/{name}", json={"kafka": {"hints": too_many}})
        assert response.json()["code"] == "invalid_member"
    assert kafka_config(node, name)["hints"] == hints
