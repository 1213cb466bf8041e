"""Transactions with real clients, and the behaviour that is specific to Sprawl."""

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka import TopicPartition as AioTopicPartition
from aiokafka.errors import ProducerFenced
from confluent_kafka import KafkaException, Producer, TopicPartition

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.apache import run_tool
from tests.support.kafka.deployment import TIMEOUT_S, eventually, unique
from tests.support.kafka.transactions import INIT, WRITE_MARKERS, Transactor, ports_of


def confluent_producer(sprawl, name, **config):
    producer = Producer(sprawl.config | {"transactional.id": name, "retry.backoff.ms": 10} | config)
    producer.init_transactions(TIMEOUT_S)
    return producer


@pytest.fixture
def reader(sprawl):
    return Transactor(ports_of(sprawl.nodes))


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_confluent_consume_transform_produce(sprawl, reader, protocol):
    source, sink, group = sprawl.topic(), sprawl.topic(4), unique("g")
    sprawl.publish(source, "abc")
    member = sprawl.member(group, source, group_protocol=protocol)
    eventually(lambda: len(member.values) == 3, member)
    producer = confluent_producer(sprawl, unique("txn"))
    for offset, value in enumerate(member.values, 1):
        producer.begin_transaction()
        for partition in range(4):
            producer.produce(sink, value.upper(), partition=partition)
        producer.send_offsets_to_transaction(
            [TopicPartition(source, 0, offset)],
            member.consumer.consumer_group_metadata(),
            TIMEOUT_S,
        )
        producer.flush(TIMEOUT_S)
        (producer.abort_transaction if value == "c" else producer.commit_transaction)(TIMEOUT_S)
    assert sprawl.committed(group, source).offset == 2
    output = sprawl.member(unique("g"), sink, group_protocol="consumer")
    eventually(lambda: sorted(output.values) == list("AAAABBBB"), output)
    assert reader.read(sink, 3) == ["A", "B"]


def test_confluent_producer_is_fenced_by_its_successor(sprawl, reader):
    topic, name = sprawl.topic(), unique("txn")
    old = confluent_producer(sprawl, name)
    old.begin_transaction()
    old.produce(topic, "old")
    old.flush(TIMEOUT_S)
    confluent_producer(sprawl, name)
    with pytest.raises(KafkaException, match="FENCED"):
        old.commit_transaction(TIMEOUT_S)
    assert reader.read(topic) == []
    with pytest.raises(KafkaException, match="INVALID_TRANSACTION_TIMEOUT"):
        confluent_producer(sprawl, name, **{"transaction.timeout.ms": 3_600_000})


async def test_aiokafka_commits_aborts_and_is_fenced(sprawl, reader):
    topic, group, name = sprawl.topic(), unique("g"), unique("txn")
    config = {
        "bootstrap_servers": sprawl.address(),
        "transactional_id": name,
        "retry_backoff_ms": 10,
    }
    producer = AIOKafkaProducer(**config)
    await producer.start()
    async with producer.transaction():
        await producer.send(topic, b"kept")
        await producer.send_offsets_to_transaction({AioTopicPartition(topic, 0): 9}, group)
    await producer.begin_transaction()
    await producer.send_and_wait(topic, b"aborted")
    await producer.abort_transaction()
    await producer.begin_transaction()
    await producer.send_and_wait(topic, b"fenced")
    async with AIOKafkaProducer(**config):
        with pytest.raises(ProducerFenced):
            await producer.commit_transaction()
    await producer.stop()
    assert (reader.read(topic), reader.offset(group, topic)) == (["kept"], 9)


def test_a_marker_reaches_a_deleted_topic_but_not_its_successor(sprawl):
    topic, producer = sprawl.topic(), Transactor(ports_of(sprawl.nodes)).started()
    assert not producer.send(topic, "first")
    sprawl.recreate(topic)
    assert not producer.commit()
    producer.wait_for_state("CompleteCommit")
    assert producer.fetch(topic).high_watermark == 0
    assert not producer.send(topic, "second")
    sprawl.call("DELETE", f"/v1/topics/{topic}").raise_for_status()
    assert not producer.commit()
    producer.wait_for_state("CompleteCommit")
    sprawl.call("POST", f"/v1/topics/{topic}:undelete").raise_for_status()
    assert producer.read(topic) == ["second"]


def test_an_admin_abort_in_one_partition_aborts_the_whole_transaction(sprawl):
    topic, producer = sprawl.topic(2), Transactor(ports_of(sprawl.nodes)).started()
    assert not producer.send(topic, "a") and not producer.send(topic, "b", 1)

    def write_marker(**fields):
        topics = [{"name": topic, "partition_indexes": [0]}]
        request = {"markers": [producer.identity() | {"topics": topics} | fields]}
        return producer.ask(
            WRITE_MARKERS, 1, request, lambda one: one.markers[0].topics[0].partitions[0]
        ).error_code

    assert write_marker(transaction_result=True) == ErrorCode.invalid_request
    assert write_marker(producer_epoch=7) == ErrorCode.invalid_producer_epoch
    assert not write_marker()
    assert producer.commit() == ErrorCode.invalid_txn_state
    assert producer.read(topic) == producer.read(topic, 1) == []


@pytest.mark.parametrize("name", ["$http/x", "x" * 1025], ids=["reserved", "long"])
def test_invalid_transactional_ids(reader, name):
    assert reader.ask(INIT, 4, {"transactional_id": name}).error_code == ErrorCode.invalid_request


@pytest.mark.long
@pytest.mark.needs("apache-kafka")
def test_java_producer_and_transactions_tool(sprawl, reader):
    def tool(command):
        return run_tool(
            "transactions", "--bootstrap-server", sprawl.address(), *command.split()
        ).stdout

    topic, name = sprawl.topic(4), unique("txn")
    arguments = f"""--topic {topic} --num-records 3000 --record-size 100 --throughput 2000
        --transaction-duration-ms 100 --transactional-id {name} --bootstrap-server {sprawl.address()}"""
    run_tool("producer-perf-test", *arguments.split())
    assert sum(len(reader.read(topic, number)) for number in range(4)) == 3000
    # The transaction stays open while five JVMs start.
    producer = Transactor(reader.ports, name=name, timeout_s=600)
    assert producer.describe().producer_epoch > 1, "each transaction has its own epoch"

    assert not producer.started().send(topic, "open")
    assert name in tool("list")
    assert f"{topic}-0" in tool(f"describe --transactional-id {name}")
    assert str(producer.producer[0]) in tool(f"describe-producers --topic {topic} --partition 0")
    assert topic not in tool(f"find-hanging --topic {topic} --max-transaction-timeout 0")
    tool(
        f"abort --topic {topic} --partition 0 --start-offset {producer.fetch(topic).last_stable_offset}"
    )
    assert not producer.abort() and not producer.send(topic, "open")
    tool(f"forceTerminateTransaction --transactionalId {name}")
    assert producer.commit() == ErrorCode.producer_fenced
    assert "open" not in reader.read(topic)
