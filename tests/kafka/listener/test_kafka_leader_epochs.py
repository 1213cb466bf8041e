"""Leader epochs, and consumers whose offsets are reused."""

import asyncio
import time
from contextlib import closing

import confluent_kafka
import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.nodes import address, http
from tests.support.kafka.wire import LIST_OFFSETS, batch, batch_epochs, values
from tests.support.polling import until

OLD = [b"old %d" % number for number in range(5)]
NEW = [b"new %d" % number for number in range(10)]


def recreate(node, wire, topic, records):
    http(node, "DELETE", f"/v1/topics/{topic}")
    http(node, "PUT", f"/v1/topics/{topic}", json={})
    assert not wire.produce(topic, batch(*records)).error_code


def wait_for_the_next_second():
    second = int(time.time())
    until(lambda: time.time() > second + 1.1)


def test_requests_with_another_epoch_are_fenced(wire, topic):
    wire.produce(topic, batch(b"x"))
    epoch = wire.leader_epoch(topic)

    def list_offset(current):
        wanted = {"timestamp": -1, "current_leader_epoch": current}
        request = {"topics": [{"name": topic, "partitions": [wanted]}]}
        return wire.call(LIST_OFFSETS, 6, request).topics[0].partitions[0]

    for current, expected in (
        (-1, ErrorCode.none),
        (0, ErrorCode.none),
        (epoch, ErrorCode.none),
        (epoch - 1, ErrorCode.fenced_leader_epoch),
        (epoch + 1, ErrorCode.unknown_leader_epoch),
    ):
        fetched, end = wire.fetch(topic, epoch=current), wire.epoch_end(topic, epoch, current)
        assert {one.error_code for one in (fetched, end, list_offset(current))} == {expected}
    assert list_offset(epoch).leader_epoch == epoch
    assert batch_epochs(wire.fetch(topic)) == [epoch]
    ends = [wire.epoch_end(topic, one) for one in (epoch - 1, epoch, epoch + 1, -1)]
    expected = [(epoch - 1, 0), (epoch, 1), (-1, -1), (-1, -1)]
    assert [(one.leader_epoch, one.end_offset) for one in ends] == expected


def test_a_connection_is_told_once_that_its_topic_was_replaced(node, wire, topic):
    wire.produce(topic, batch(*OLD))
    assert values(wire.fetch(topic)) == OLD
    recreate(node, wire, topic, NEW)
    assert wire.fetch(topic, 5).error_code == ErrorCode.offset_out_of_range
    assert values(wire.fetch(topic, 5)) == NEW


def read(consumer, count):
    return [one.value() for one in consumer.consume(count, 60)]


@pytest.mark.parametrize("epoch", [0, 1, 7, 100_000])
def test_an_epoch_from_kafka_ends_at_the_end_of_the_log(wire, topic, epoch):
    wire.produce(topic, batch(*OLD))
    end = wire.epoch_end(topic, epoch)
    assert (end.error_code, end.leader_epoch, end.end_offset) == (ErrorCode.none, epoch, len(OLD))
    assert (
        wire.epoch_end(f"{topic}-missing", epoch).error_code == ErrorCode.unknown_topic_or_partition
    )


@pytest.mark.long
@pytest.mark.parametrize("epoch", [0, 7])
def test_librdkafka_resumes_from_a_commit_with_an_epoch_from_kafka(node, wire, topic, epoch):
    wire.produce(topic, batch(*OLD))
    config = {"bootstrap.servers": address(node), "group.id": topic}
    with closing(confluent_kafka.Consumer(config)) as consumer:
        position = confluent_kafka.TopicPartition(topic, 0, 3, leader_epoch=epoch)
        consumer.commit(offsets=[position], asynchronous=False)
        consumer.assign([confluent_kafka.TopicPartition(topic, 0)])
        assert read(consumer, 2) == OLD[3:]


@pytest.mark.long
@pytest.mark.parametrize("reset", ["earliest", "latest"])
def test_librdkafka_reads_all_of_a_recreated_topic(node, wire, topic, reset):
    wire.produce(topic, batch(*OLD))
    config = {"bootstrap.servers": address(node), "group.id": topic, "auto.offset.reset": reset}
    with closing(confluent_kafka.Consumer(config)) as consumer:
        consumer.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, 0)], asynchronous=False)
        consumer.subscribe([topic])
        assert read(consumer, 5) == OLD
        wait_for_the_next_second()
        recreate(node, wire, topic, NEW)
        assert read(consumer, 10) == NEW


@pytest.mark.long
def test_librdkafka_reads_all_of_an_undeleted_topic(node, wire, topic):
    wire.produce(topic, batch(*NEW))
    topic_id = http(node, "GET", f"/v1/topics/{topic}")["topic_id"]
    wait_for_the_next_second()
    recreate(node, wire, topic, OLD)
    config = {"bootstrap.servers": address(node), "group.id": topic}
    with closing(confluent_kafka.Consumer(config | {"auto.offset.reset": "earliest"})) as consumer:
        consumer.subscribe([topic])
        assert read(consumer, 5) == OLD
        http(node, "DELETE", f"/v1/topics/{topic}")
        http(node, "POST", f"/v1/topics/{topic}:undelete", params={"topic_id": topic_id})
        assert read(consumer, 10) == NEW


@pytest.mark.long
def test_aiokafka_reads_all_of_a_recreated_topic(node, wire, topic):
    async def consume():
        consumer = AIOKafkaConsumer(bootstrap_servers=address(node), auto_offset_reset="earliest")
        async with asyncio.timeout(60), consumer:
            consumer.assign([TopicPartition(topic, 0)])
            assert [(await consumer.getone()).value for _ in OLD] == OLD
            recreate(node, wire, topic, NEW)
            assert [(await consumer.getone()).value for _ in NEW] == NEW

    wire.produce(topic, batch(*OLD))
    asyncio.run(consume())
