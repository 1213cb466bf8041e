"""Produce stores whatever fits the size limit, and names the records that it rejects."""

import asyncio
from itertools import islice

import httpx
import pytest
from aiokafka import AIOKafkaProducer
from confluent_kafka import Producer

from sprawl.client.pure import record_batch as pure
from sprawl.client.sync import Client
from sprawl.limits import PAYLOAD_BYTES_MAX
from tests.kafka.clients.drivers import clients
from tests.kafka.clients.records import Record
from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.dead_letters import listed, run_job
from tests.support.api.queues import Queue
from tests.support.api.tiers import put, to_disk
from tests.support.cloud.compacted_topic import cloud, upload
from tests.support.cloud.queries import settings_of
from tests.support.cloud.tier import minio_place, restored, to_cloud
from tests.support.kafka.extended_records import (
    MANY,
    ODD,
    assert_readable,
    decode,
    fetch_all,
    produce,
    raw_batch,
)
from tests.support.kafka.nodes import KafkaNodes, address, connect, http
from tests.support.nodes.cluster import nodes
from tests.support.nodes.sharded import partition_row, start_sharded
from tests.support.polling import until
from tests.support.ports import free_port

__all__ = ["cloud", "minio_place", "nodes"]  # fixtures


def test_every_reader_gets_them_from_memory_and_disk(node, topic):
    produce(node, topic, raw_batch(ODD), raw_batch(MANY, codec=1))
    assert_readable(node, node, topic)
    to_disk(node, topic)
    assert_readable(node, node, topic)


@pytest.mark.long
def test_a_record_with_very_many_headers_round_trips_through_the_bucket(nodes, tmp_path):
    settings = settings_of(tmp_path / "objects")
    node = nodes.start("a", SPRAWL_KAFKA_PORT=str(free_port()), **settings)
    sent = [(b"k", b"v", [(b"\xff", None), *[(b"", b"")] * 100_000]), *ODD]
    http(node, "PUT", "/v1/topics/t", json={})
    produce(node, "t", raw_batch(sent))
    to_cloud(node, "t")
    assert fetch_all(node, "t") == sent


def test_the_pure_python_decoder_keeps_an_empty_header_name():
    assert list(decode(raw_batch(ODD), pure.decode_batches).values()) == ODD


@pytest.mark.parametrize("records", [*([one] for one in ODD), MANY], ids=lambda one: one[0][1])
def test_http_publishes_keep_their_limits(node, topic, records):
    response = httpx.post(
        f"{node.url}/v1/topics/{topic}/messages",
        content=raw_batch(records),
        headers={"Content-Type": "application/x-sprawl-batch"},
    )
    assert response.json()["code"] in ("too_large", "invalid_batch")


def dead_letter_and_redrive(leader, node, name):
    queue = Queue(node, name)
    produce(leader(), name, raw_batch(ODD))
    queue.respond("term", queue.take(len(ODD)))
    # Lists and pulls are JSON, which has text names.
    expected = {
        key: [(name.decode(errors="replace").encode(), value) for name, value in headers]
        for key, _, headers in ODD
    }
    assert {one.key: one.header_list[: len(expected[one.key])] for one in listed(queue)} == expected
    with Client(node.url) as client:
        stored = {one.key: one.header_list for one in client.read(f"{name}.dead", follow=False)}
        assert stored[b"c"][:4] == ODD[3][2]
        assert run_job(queue, "redrive") == len(ODD)
        with client.subscription(name) as jobs:
            assert {one.key: one.header_list[:-4] for one in islice(jobs, len(ODD))} == expected


def test_dead_letters_and_redriven_copies_are_complete(node, name):
    dead_letter_and_redrive(lambda: node, node, name)


def test_a_subscription_delivers_a_batch_of_many_records(node, name):
    queue, keys = Queue(node, name), []
    produce(node, name, raw_batch(MANY, codec=1))
    while len(keys) < len(MANY):
        messages = queue.take(1_000)
        keys += [message["key"].encode() for message in messages]
        queue.respond("ack", messages)
    assert keys == [key for key, _, _ in MANY]


def test_compaction_keeps_the_latest_of_large_keys(node, name):
    put(node, name, cleanup_policy="compact")
    produce(node, name, raw_batch(ODD + MANY), raw_batch(MANY[1:]))
    to_disk(node, name)

    def is_compacted():
        http(node, "POST", "/store/compact")
        return fetch_all(node, name) == ODD + MANY

    until(is_compacted, "replaced records are removed")


def test_invalid_records_are_named_and_logged(node, wire, name):
    put(node, name, cleanup_policy="compact", max_message_bytes=30_000)
    good, keyless = (b"k", b"v", []), (None, b"v", [])
    for records, code, indexes in (
        ([good, keyless, good, keyless], "invalid_record", [1, 3]),
        ([good, (b"k", b"v", [(b"\x09", b"reserved")])], "invalid_record", [1]),
        ([good, good, (b"k" * 20_000, b"v", [(b"h", bytes(20_000))])], "message_too_large", [2]),
        ([(b"k", bytes(PAYLOAD_BYTES_MAX + 1), [])], "message_too_large", [0]),
    ):
        for version in (8, 12):
            result = wire.produce(name, raw_batch(records), version=version)
            assert result.error_code.name == code
            assert [one.batch_index for one in result.record_errors] == indexes
            assert all(one.batch_index_error_message for one in result.record_errors)
    assert wire.offset(name, -1).offset == 0
    until(lambda: "rejected a Kafka batch from 127.0.0.1" in node.log, "the rejection is logged")
    assert node.log.count(f"of topic {name}") <= 2


def test_librdkafka_and_aiokafka_send_them(node, topic):
    sent = [*ODD[:3], (b"c", b"empty name", [(b"", b"v")])]
    named = [(key, value, [(n.decode(), v) for n, v in headers]) for key, value, headers in sent]
    producer = Producer({"bootstrap.servers": address(node)})
    for key, value, headers in named:
        producer.produce(topic, value, key, headers=headers)
    assert producer.flush(60) == 0

    async def send():
        async with AIOKafkaProducer(bootstrap_servers=address(node)) as client:
            for key, value, headers in named:
                await client.send_and_wait(topic, value, key, headers=headers)

    asyncio.run(send())
    assert fetch_all(node, topic) == sent * 2


@pytest.mark.long
@clients("java", "kafkajs")
def test_other_clients_send_them(node, topic, client):
    records = [Record(1_000, key, b"v") for key, _, _ in MANY]
    records[5] = records[5]._replace(headers=(("trace", b"t" * 20_000),))
    client.produce(address(node), topic, records)
    found = fetch_all(node, topic)
    assert (len(found), found[5][2]) == (len(MANY), [(b"trace", b"t" * 20_000)])


@pytest.mark.long
@pytest.mark.needs("minio")
def test_they_survive_the_bucket_and_a_restore(nodes, cloud):
    settings = cloud.settings | {"SPRAWL_KAFKA_PORT": str(free_port())}
    node = nodes.start("a", **settings)
    kafka = {"timestamp_after_max_ms": 5, "hints": {"segment.ms": "7"}}
    config = http(node, "PUT", "/v1/topics/state", json={"kafka": kafka})["config"]
    produce(node, "state", raw_batch(ODD, [5, 9, 7, 9]), raw_batch(MANY, [8] * len(MANY), codec=1))
    upload(node)
    node.stop()
    node.start()
    assert_readable(node, node, "state")
    with connect(node) as wire:
        found = [wire.offset("state", wanted, 10).offset for wanted in (6, -3, -4, -5)]
    assert found == [1, 1, len(ODD + MANY), len(ODD + MANY) - 1]
    node.stop()
    copy = nodes.make("restored", **settings)
    restored(cloud.settings, copy.directory, copy.bind_port)
    copy.start()
    assert http(copy, "GET", "/v1/topics/state")["config"] == config
    with connect(copy) as wire:
        assert list(decode(wire.fetch("state").records).values())[: len(ODD)] == ODD


@pytest.mark.long
def test_they_survive_a_crash_and_a_backup(nodes, tmp_path):
    node = nodes.start("a", SPRAWL_KAFKA_PORT=str(free_port()))
    config = http(node, "PUT", "/v1/topics/t", json={"kafka": {"hints": {"a": "1"}}})["config"]
    produce(node, "t", raw_batch(ODD), raw_batch(MANY))
    node.kill()
    node.start()
    create_backup(node, tmp_path / "backup")
    copy = nodes.make("restored", SPRAWL_KAFKA_PORT=str(free_port()))
    restore_and_start(copy, tmp_path / "backup")
    assert http(copy, "GET", "/v1/topics/t")["config"] == config
    assert_readable(copy, copy, "t")


@pytest.mark.long
def test_four_nodes_replicate_them_and_count_in_sync_replicas(tmp_path):
    nodes = KafkaNodes(tmp_path)
    try:
        cluster = {one.name: one for one in start_sharded(nodes, 4)}
        first = cluster["n0"]

        def leader(topic="odd"):
            return cluster[partition_row(first, topic)["leader"]]

        http(first, "PUT", "/v1/topics/odd", json={"kafka": {"min_insync_replicas": 3}})
        produce(leader(), "odd", raw_batch(ODD), raw_batch(MANY))
        for reader in cluster.values():
            assert_readable(leader(), reader, "odd")
        for name in ("jobs-a", "jobs-b"):
            dead_letter_and_redrive(lambda name=name: leader(name), first, name)

        old = leader()
        old.kill()
        first = next(one for one in cluster.values() if one is not old)
        until(lambda: partition_row(first, "odd")["leader"] not in (old.name, None), "a new leader")
        with connect(leader()) as wire:
            until(lambda: wire.offset("odd", -1).offset == len(ODD + MANY), "it leads")
            assert wire.produce("odd", raw_batch(ODD)).error_code.name == "not_enough_replicas"
            assert_readable(leader(), first, "odd")
            assert not wire.produce("odd", raw_batch(ODD), acks=1).error_code
    finally:
        nodes.close()
