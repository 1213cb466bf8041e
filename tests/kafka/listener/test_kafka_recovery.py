"""Running consumers across a failover, a restore from a backup and a restore from a bucket."""

import shutil
from contextlib import closing

import confluent_kafka
import pytest

from tests.support.api.backups import create_backup, move_to, restore_and_start, sprawlctl
from tests.support.kafka.nodes import KafkaNodes, address, connect, http
from tests.support.kafka.wire import batch, batch_epochs, values
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.long


@pytest.fixture
def nodes(tmp_path):
    with closing(KafkaNodes(tmp_path)) as created:
        yield created


def produce(node, *records):
    with connect(node) as wire:
        wire.metadata("t")
        for record in records:
            assert not wire.produce("t", batch(record)).error_code


def consumer_of(*cluster):
    config = {"bootstrap.servers": ",".join(map(address, cluster)), "group.id": "g"}
    consumer = confluent_kafka.Consumer(config | {"auto.commit.interval.ms": 100})
    consumer.assign([confluent_kafka.TopicPartition("t", 0, 0)])
    return closing(consumer)


def read(consumer, count):
    found = consumer.consume(count, 60)
    assert not any(one.error() for one in found)
    return [one.value() for one in found]


def test_a_consumer_past_the_recovery_point_of_a_backup_misses_no_new_record(nodes, tmp_path):
    node = nodes.make("a")
    node.start()
    produce(node, *[b"kept"] * 21)
    create_backup(node, tmp_path / "backup")
    produce(node, *[b"lost"] * 3)
    new = [b"new %d" % number for number in range(30)]
    with consumer_of(node) as consumer, connect(node) as wire:
        assert read(consumer, 24)[-1] == b"lost"
        epoch = wire.leader_epoch("t")
        node.stop()
        shutil.rmtree(node.directory)
        produce(restore_and_start(node, tmp_path / "backup"), *new)
        assert read(consumer, 30) == new
    move_to("disk", node, "t")
    node.stop()
    node.start()
    with connect(node) as wire:
        end = wire.epoch_end("t", epoch, wire.leader_epoch("t"))
        first_new = wire.offset("t", -1).offset - len(new)
        assert (end.error_code, end.leader_epoch, end.end_offset) == (0, epoch, first_new)
        assert first_new > 2**24


def test_a_consumer_crosses_the_offset_jump_of_a_bucket_restore(nodes, tmp_path, monkeypatch):
    cloud = {"SPRAWL_STORAGE_CLOUD_ENABLED": "true", "MINIO_ENDPOINT": f"file://{tmp_path}/objects"}
    node = nodes.make("a", **cloud)
    node.start()
    produce(node, b"a", b"b")
    move_to("cloud", node, "t")
    node.kill()
    shutil.rmtree(node.directory)
    for name, value in cloud.items():
        monkeypatch.setenv(name, value)
    sprawlctl(
        "tier", "restore", "--take-over", "--path", node.directory, "--bindPort", node.bind_port
    )
    node.start()

    http(node, "PUT", "/offsets/t/stopped", json={"partition": 0, "offset": 1})
    assert http(node, "GET", "/v1/consumer-groups/stopped")["lag"] == 1

    def committed():
        assert consumer.poll(0.1) is None
        return consumer.committed([confluent_kafka.TopicPartition("t", 0)], 60)[0].offset

    with consumer_of(node) as consumer, connect(node) as wire:
        assert read(consumer, 2) == [b"a", b"b"]
        end = wire.offset("t", -1).offset
        assert end > 2**24
        until(lambda: committed() == end)
        assert wire.offset("t", 2**60).offset == -1
        produce(node, b"c")
        assert read(consumer, 1) == [b"c"]
        for version in (10, 11):
            for offset in (2, 7, end - 1):
                assert values(wire.fetch("t", offset, version=version)) == [b"c"]

    http(node, "PUT", "/offsets/t/stopped", json={"partition": 0, "offset": end + 1})
    node.stop()
    node.start()
    diagnosis = http(node, "GET", "/v1/consumer-groups/stopped")["diagnosis"]
    assert diagnosis["code"] == "offset_gap" and "committed offset 1." in diagnosis["detail"]


def test_a_failover_raises_the_epoch_and_keeps_positions_valid(nodes):
    cluster = start_sharded(nodes, 4)
    http(cluster[0], "PUT", "/v1/topics/t", json={})

    def leader(asked):
        with connect(asked) as wire:
            response = wire.metadata("t", version=13)
        if response.topics[0].error_code:
            return None
        [partition] = response.topics[0].partitions
        ports = [one.port for one in response.brokers if one.node_id == partition.leader_id]
        found = [node for node in cluster if ports and address(node).endswith(f":{ports[0]}")]
        return found and (found[0], response.topics[0].topic_id, partition.leader_epoch)

    [(old, uuid, epoch)] = {until(lambda node=node: leader(node)) for node in cluster}
    produce(old, b"a", b"b")
    with consumer_of(*cluster) as consumer:
        assert read(consumer, 2) == [b"a", b"b"]
        old.kill()
        cluster.remove(old)
        new, _, _ = until(lambda: leader(cluster[0]))
        with connect(new) as wire:
            until(
                lambda: (
                    not wire.produce(uuid, batch(b"c", producer=(1, 0, 0)), version=13).error_code
                )
            )
            assert (
                wire.fetch(uuid, version=17, epoch=epoch).error_code.name == "fenced_leader_epoch"
            )
            epochs = batch_epochs(wire.fetch("t"))
            assert epochs[:2] == [epoch] * 2 and epochs[2] > epoch
            assert wire.epoch_end("t", epoch).end_offset == 2
        assert read(consumer, 1) == [b"c"]
        http(new, "DELETE", "/v1/topics/t")
        produce(new, *[b"new"] * 5)
        assert read(consumer, 5) == [b"new"] * 5
