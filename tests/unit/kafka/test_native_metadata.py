"""The native Metadata encoder and ListOffsets parser agree with kio in every version."""

import random

import pytest
from kio.index import load_response_schema
from kio.serial import entity_reader

from sprawl._native import (
    Engine,
    KafkaMetadataResponse,
    KafkaPlacement,
    ListOffsetsRequest,
    SlotTable,
)
from sprawl.broker.topics.lookup import list_topics
from sprawl.kafka.codec import encode_struct
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.leader_epochs import leader_epoch
from sprawl.kafka.topic_ids import topic_uuid
from sprawl.limits import SLOTS_COUNT, TOPICS_PAGE_MAX
from tests.support.kafka.wire import LIST_OFFSETS, METADATA, frame


@pytest.fixture
def engine():
    sizes = {"memory_bytes_max": 1 << 22, "chunk_bytes": 1 << 16, "dedup_keys_max": 10}
    made = Engine(**sizes, topics_max=10_000, seed=1, node_id="a")
    made.topics.put("t", {"partitions": 3})
    return made


def placement(engine, leader, in_sync_bits, online):
    """Place every partition on the brokers 10, 11 and 12, in epoch 7."""
    table = SlotTable(["a", "b", "c"], [(leader, 7, [0, 1, 2], in_sync_bits)] * SLOTS_COUNT, 1)
    return KafkaPlacement(engine, table, [(one, one in online) for one in (10, 11, 12)])


def decode(key, version, body):
    response, size = entity_reader(load_response_schema(key, version))(body, 0)
    assert size == len(body)
    return response


@pytest.mark.parametrize("version", range(14))
def test_a_metadata_response_has_the_fields_of_its_version(engine, version):
    [topic] = list_topics(engine, "").topics
    response = KafkaMetadataResponse(version)
    response.add_topic(placement(engine, 1, 0b111, {10, 11}), topic, 8)
    response.add_error(ErrorCode.invalid_topic_exception, "é", 0)
    partition = {
        "error_code": ErrorCode.none if version else ErrorCode.replica_not_available,
        "leader_id": 11,
        "leader_epoch": leader_epoch(topic.created_ns, 7),
        "replica_nodes": [10, 11, 12] if version else [10, 11],
        "isr_nodes": [10, 11],
        "offline_replicas": [12],
    }
    described = {
        "name": "t",
        "topic_id": topic_uuid(topic.topic_id),
        "partitions": [partition | {"partition_index": at} for at in range(3)],
        "topic_authorized_operations": 8,
    }
    brokers = [(10, "first.example", 9092, None), (11, "second.example", 65_535, "zone")]
    expected = {
        "brokers": [
            dict(zip(("node_id", "host", "port", "rack"), one, strict=True)) for one in brokers
        ],
        "cluster_id": "id",
        "controller_id": 11,
        "topics": [described, {"name": "é", "error_code": ErrorCode.invalid_topic_exception}],
        "cluster_authorized_operations": 16,
    }
    schema = load_response_schema(METADATA, version)
    assert response.encode(brokers, "id", 11, 16) == encode_struct(schema, expected)


def test_padding_is_one_tagged_field():
    body = KafkaMetadataResponse(13).encode([(0, "a", 1, None)] * 3, "id", 0, None)
    field = b"\x01\x7f\x08" + bytes(8)
    assert body.endswith(field)
    assert len(decode(METADATA, 13, body.removesuffix(field) + b"\x00").brokers) == 3


@pytest.mark.parametrize(
    ("leader", "in_sync_bits", "online", "expected"),
    [
        (0, 0b011, {10, 11, 12}, (10, [10, 11], [])),
        (2, 0b000, {10, 11, 12}, (12, [12], [])),
        (0, 0b111, {11, 12}, (-1, [11, 12], [10])),
        (1, 0b011, {12}, (-1, [11], [10, 11])),
        (None, 0b110, {10}, (-1, [11], [11, 12])),
    ],
)
def test_the_leader_and_the_in_sync_replicas(engine, leader, in_sync_bits, online, expected):
    [topic] = list_topics(engine, "").topics
    one = placement(engine, leader, in_sync_bits, online).partitions(topic)[0]
    assert (one.leader_id, one.isr_nodes, one.offline_replicas) == expected
    assert one.error_code == (ErrorCode.leader_not_available if one.leader_id < 0 else 0)


def test_pages_list_each_topic_once(engine):
    names = [f"t{number}" for number in range(TOPICS_PAGE_MAX)]
    for name in names:
        engine.topics.put(name, {})
    first = list_topics(engine, "")
    second = list_topics(engine, first.next_page_token)
    assert [one.name for one in first.topics + second.topics] == ["t", *names]
    assert second.next_page_token is None


def list_offsets_frame(version):
    def topic(name, *wanted):
        partitions = [{"partition_index": at, "timestamp": timestamp} for at, timestamp in wanted]
        return {"name": name, "partitions": partitions}

    topics = [
        topic("t", (0, -1), (1, -2), (2, 5), (3, -9)),
        topic("u", (0, -1)),
        topic("t", (1, -1)),
    ]
    return frame(LIST_OFFSETS, version, {"topics": topics, "isolation_level": 1})[4:]


@pytest.mark.parametrize("version", range(1, 11))
def test_list_offsets_has_a_result_for_each_partition(engine, version):
    request = ListOffsetsRequest(list_offsets_frame(version))
    assert request.is_read_committed == (version >= 2)
    [search] = request.resolve(engine, [])
    assert search[1:] == ("t", 2, 5)
    request.complete_search(engine, search.key, 6, 42)
    topics = decode(LIST_OFFSETS, version, request.encode_response()).topics
    results = [one for topic in topics for one in topic.partitions]
    assert [(one.error_code.name, one.timestamp, one.offset) for one in results] == [
        ("none", -1, 0),
        ("invalid_request", -1, -1),
        ("none", 6, 42),
        ("unsupported_version", -1, -1),
        ("unknown_topic_or_partition", -1, -1),
        ("invalid_request", -1, -1),
    ]


@pytest.mark.medium
@pytest.mark.parametrize("version", range(1, 11))
def test_a_corrupt_list_offsets_request_is_rejected_or_gets_a_valid_response(engine, version):
    rng, data = random.Random(version), list_offsets_frame(version)
    for length in range(len(data)):
        with pytest.raises(ValueError, match="beyond the end"):
            ListOffsetsRequest(data[:length])
    for _ in range(1_000):
        at = rng.randrange(4, len(data))
        noise = bytes(rng.choices(b"\x00\x01\x7f\x80\xff", k=rng.randrange(6)))
        try:
            request = ListOffsetsRequest(data[:at] + noise + data[at + rng.randrange(6) :])
        except ValueError:
            continue
        request.resolve(engine, [])
        topics = decode(LIST_OFFSETS, version, request.encode_response()).topics
        assert [topic.name for topic in topics] == request.topic_names()
