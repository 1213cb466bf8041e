"""Metadata and DescribeCluster."""

from contextlib import closing
from uuid import uuid4

import confluent_kafka
import pytest

from sprawl._native import KafkaMetadataResponse
from sprawl.kafka.codec import encode_response
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.topic_ids import topic_uuid
from tests.support.kafka.nodes import address, http, kafka_node
from tests.support.kafka.wire import METADATA, batch


def list_topics(node):
    config = {"bootstrap.servers": address(node), "group.id": "g"}
    with closing(confluent_kafka.Consumer(config)) as consumer:
        return consumer.list_topics(timeout=60).topics


@pytest.mark.long
def test_librdkafka_lists_many_short_topic_names(tmp_path):
    names = {*(f"orders-{number}" for number in range(60)), *"abcdefghijklmnopqrstuvwxyz"}
    with kafka_node(tmp_path) as node:
        for name in names:
            http(node, "PUT", f"/v1/topics/{name}", json={"durability": "memory"})
        assert list_topics(node).keys() == names


def test_version_9_is_a_quarter_of_what_librdkafka_2_2_needs_for_a_topic():
    # librdkafka 2.1 and 2.2 are the only releases that stop at version 9. 2.2 needs more: 40 bytes
    # and the name for a topic, and 80 for a partition with one replica.
    partition = {"replica_nodes": [1], "isr_nodes": [1]}
    topics = [{"name": "a", "partitions": [partition]}]
    empty, one = (encode_response(METADATA, 9, 0, {"topics": it}) for it in ([], topics))
    assert 4 * (len(one) - len(empty)) >= 40 + 8 + 80


@pytest.mark.parametrize("host", ["a", "n1", "kafka", "kafka-0", "10.0.0.1"])
@pytest.mark.parametrize("count", [1, 3, 200])
@pytest.mark.parametrize("rack", [None, "a"])
def test_a_response_is_a_quarter_of_what_librdkafka_needs_for_its_brokers(host, count, rack):
    brokers = [(number, host, 9092, rack) for number in range(count)]
    body = KafkaMetadataResponse(13).encode(brokers, "", 0, None)
    strings = sum(-(-(len(text) + 1) // 8) * 8 for text in (host, rack) if text)
    assert 4 * len(body) >= count * (64 + strings)


def test_topics_are_found_by_id_until_they_are_deleted(node, wire, topic):
    uuid = topic_uuid(http(node, "GET", f"/v1/topics/{topic}")["topic_id"])
    assert wire.metadata(topic, version=10).topics[0].topic_id == uuid
    assert wire.metadata(uuid, version=12).topics == wire.metadata(topic, version=12).topics
    assert wire.metadata(uuid, version=11).topics[0].error_code == ErrorCode.invalid_request
    http(node, "DELETE", f"/v1/topics/{topic}")
    assert wire.metadata(topic, version=12).topics[0].topic_id != uuid
    for unknown in (uuid, uuid4()):
        [described] = wire.metadata(unknown, version=13).topics
        assert (described.name, described.topic_id) == (None, unknown)
        results = wire.produce(unknown, batch(b"x"), version=13), wire.fetch(unknown, version=13)
        assert {one.error_code for one in (described, *results)} == {ErrorCode.unknown_topic_id}
    assert wire.offset(topic, -1).offset == 0


def test_authorized_operations_are_listed_on_request(wire, topic):
    assert wire.metadata(topic).topics[0].topic_authorized_operations == -(2**31)
    [described] = wire.metadata(topic, include_topic_authorized_operations=True).topics
    cluster = wire.call(60, 2, {"include_cluster_authorized_operations": True})
    assert described.topic_authorized_operations == 0b0_1101_1111_1000
    assert cluster.cluster_authorized_operations == 0b1_1111_1010_0000


def test_only_broker_endpoints_are_described(wire):
    codes = [wire.call(60, 1, {"endpoint_type": kind}).error_code.name for kind in (1, 2, 3)]
    assert codes == ["none", "mismatched_endpoint_type", "unsupported_endpoint_type"]
