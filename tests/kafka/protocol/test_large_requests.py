"""Requests with many bytes or items are served, or get an error code."""

import asyncio
import random

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.record.default_records import DefaultRecordBatchBuilder

from sprawl.kafka.errors import ErrorCode
from sprawl.limits import (
    BATCH_BYTES_MAX,
    KAFKA_CREATE_TOPICS_MAX,
    KAFKA_REQUEST_BYTES_MAX,
    KAFKA_REQUEST_ITEMS_MAX,
    KIB,
    MIB,
)
from tests.kafka.clients.drivers import Driver
from tests.kafka.clients.records import Record
from tests.kafka.clients.scenarios import NOW_MS
from tests.kafka.differential.request_model import API_KEYS
from tests.support.api.tiers import metric
from tests.support.kafka.nodes import address, connect, http
from tests.support.kafka.wire import (
    FETCH,
    METADATA,
    PRODUCE,
    batch,
    error_codes,
    frame,
    padded,
    produce_batches,
    values,
)
from tests.support.polling import until

pytestmark = pytest.mark.long


@pytest.mark.needs("franz-go")
def test_franz_go_sends_a_backlog_with_its_default_settings(client):
    http(client.node, "PUT", f"/v1/topics/{client.name}", json={"partitions": 32})
    data = random.Random(1).randbytes
    records = (Record(NOW_MS, b"%d" % key, data(2_000).hex().encode()) for key in range(30_000))
    assert len(Driver("franz-go").produce(address(client.node), client.name, records)) == 30_000


@pytest.mark.parametrize("is_transactional", [False, True])
async def test_aiokafka_sends_a_full_batch_to_each_partition(client, is_transactional):
    count = 32 * len(client.nodes)
    http(client.node, "PUT", f"/v1/topics/{client.name}", json={"partitions": count})
    async with AIOKafkaProducer(
        bootstrap_servers=address(client.node),
        transactional_id=client.name if is_transactional else None,
    ) as producer:
        if is_transactional:
            await producer.begin_transaction()
        sent = [
            await producer.send(client.name, bytes(900_000), partition=at) for at in range(count)
        ]
        receipts = await asyncio.wait_for(asyncio.gather(*sent), 120)
        if is_transactional:
            await producer.commit_transaction()
    assert [(one.partition, one.offset) for one in receipts] == [(at, 0) for at in range(count)]


@pytest.mark.parametrize("version", [3, 9, 13])
def test_each_batch_of_a_large_request_has_its_own_result(client, version):
    topic, sizes = client.topic["topic_id" if version == 13 else "name"], random.Random(version)
    first, last = sizes.randbytes(900_000), b"last"
    sent = [batch(first), batch(bytes(BATCH_BYTES_MAX)), None, batch(b"x")[:-1] + b"!", batch(last)]
    request = produce_batches(topic, [(0, one) for one in sent])
    request["topic_data"] *= 2
    data = memoryview(frame(PRODUCE, version, request) + frame(METADATA, 9, {"topics": []}))
    with client.connect_to_leader() as wire:
        while data:
            data = data[wire.socket.send(data[: sizes.choice((1, 3, 1_000, 400_000))]) :]
        results = [
            one.error_code.name if one.error_code else one.base_offset
            for found in wire.receive(PRODUCE, version, 0).responses
            for one in found.partition_responses
        ]
        errors = ["message_too_large", "invalid_record", "corrupt_message"]
        assert results == [0, *errors, 1, 2, *errors, 3]
        assert wire.receive(METADATA, 9, 0).brokers
        assert values(wire.fetch(client.name, max_bytes=4 * MIB)) == [first, last] * 2


@pytest.mark.parametrize("acks", [0, -1])
def test_a_produce_request_may_have_the_maximum_size(client, acks):
    data = frame(PRODUCE, 9, produce_batches(client.name, [(0, batch(b"x"))], acks))
    with client.connect_to_leader() as wire:
        wire.socket.sendall(padded(data, KAFKA_REQUEST_BYTES_MAX))
        if acks:
            assert not error_codes(wire.receive(PRODUCE, 9, 0))
        assert wire.produce(client.name, batch(b"y")).base_offset == 1


def test_a_batch_has_a_limited_number_of_headers(client):
    with client.connect_to_leader() as wire:
        for count, code in ((21, ErrorCode.message_too_large), (2, ErrorCode.none)):
            builder = DefaultRecordBatchBuilder(2, 1, 0, -1, -1, -1, 64 * MIB)
            for offset in range(count):
                builder.append(offset, None, None, b"", [("h", None)] * 100_000)
            assert wire.produce(client.name, bytes(builder.build())).error_code == code


def test_create_topics_has_a_limited_number_of_topics(client):
    topics = [{"name": f"{client.name}-{at}"} for at in range(KAFKA_CREATE_TOPICS_MAX + 1)]
    with client.connect_to_leader() as wire:
        response = wire.call(API_KEYS["create_topics"], 7, {"topics": topics})
    expected = [(one["name"], ErrorCode.policy_violation) for one in topics]
    assert [(one.name, one.error_code) for one in response.topics] == expected


def test_the_retry_of_an_interrupted_request_is_deduplicated(client):
    sent = [(0, batch(bytes(900_000), bytes(900_000), producer=(7, 0, 2 * at))) for at in range(4)]
    request = produce_batches(client.name, sent)
    with client.connect_to_leader() as wire:
        with connect(client.node) as interrupted:
            interrupted.socket.sendall(frame(PRODUCE, 9, request)[:-1])
            until(lambda: wire.offset(client.name, -1).offset == 6)
        results = wire.call(PRODUCE, 9, request).responses[0].partition_responses
    assert [one.base_offset for one in results] == [0, 2, 4, 6]
    until(lambda: metric(client.node, "sprawl_buffered_bytes") == 0)


@pytest.mark.parametrize(
    ("api", "version"), [("fetch", 11), ("list_offsets", 6), ("offset_commit", 8)]
)
def test_a_request_may_name_tens_of_thousands_of_partitions(client, api, version):
    partitions = [{"partition": at, "partition_index": at, "timestamp": -1} for at in range(40_000)]
    fields = {"group_id": client.name, "topics": [client.topic | {"partitions": partitions}]}
    with connect(client.coordinator()) as wire:
        response = wire.call(API_KEYS[api], version, fields)
    (topic,) = response.responses if api == "fetch" else response.topics
    assert len(topic.partitions) == len(partitions)


def test_a_request_beyond_a_limit_gets_an_error_and_keeps_its_connection(client):
    join, too_many = API_KEYS["join_group"], KAFKA_REQUEST_ITEMS_MAX + 1
    with connect(client.coordinator()) as wire:
        for size in (2 * MIB, 99 * MIB):
            response = wire.call(join, 3, client.join(bytes(size)))
            assert response.error_code == ErrorCode.message_too_large
        for request in (
            (FETCH, 11, {"forgotten_topics_data": [{"partitions": [0] * too_many}]}),
            (API_KEYS["list_groups"], 4, {"states_filter": ["Empty"] * too_many}),
        ):
            assert wire.call(*request).error_code == ErrorCode.invalid_request
        assert wire.metadata().brokers


def test_an_oversized_credential_fails_authentication(secured):
    with connect(secured[0]) as wire:
        assert wire.login("x" * 100 * KIB).error_code == ErrorCode.sasl_authentication_failed
        assert wire.is_closed()
