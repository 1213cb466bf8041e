"""A librdkafka producer sends offsets again after its group's coordinator has left the metadata."""

from contextlib import closing
from functools import partial
from itertools import count

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from sprawl._native import slot_of
from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.transactions.records import slot_of_transaction
from sprawl.limits import KAFKA_STALLED_PRODUCER_TIMEOUT_S
from tests.support.kafka.deployment import TIMEOUT_S
from tests.support.kafka.nodes import KafkaNodes, address, connect, http, kafka_port
from tests.support.kafka.transactions import ADD_OFFSETS, FIND, Transactor
from tests.support.nodes.sharded import slot_rows, start_sharded
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

DISCONNECTED = "timed out waiting for TxnOffsetCommit"


def name_led_by(node, slot_of_name):
    rows, names = slot_rows(node), (f"name{number}" for number in count())
    return next(name for name in names if rows[slot_of_name(name)]["leader"] == node.name)


def test_only_a_stalled_producer_is_disconnected_and_it_commits(tmp_path):
    with closing(KafkaNodes(tmp_path, no_failover=True)) as nodes:
        survivor, _, _, stopped = start_sharded(nodes, 4)
        topic = name_led_by(survivor, lambda name: slot_of(name, 0))
        http(survivor, "PUT", f"/v1/topics/{topic}", json={})
        with closing(Consumer({"group.id": name_led_by(stopped, slot_of_group)})) as consumer:
            group = consumer.consumer_group_metadata()
        producer = Producer(
            {
                "bootstrap.servers": address(survivor),
                "transactional.id": name_led_by(survivor, slot_of_transaction),
                # A later connection would end the stall by chance.
                "enable.sparse.connections": False,
            }
        )
        producer.init_transactions(TIMEOUT_S)
        producer.begin_transaction()
        producer.send_offsets_to_transaction([TopicPartition(topic, 0, 1)], group, TIMEOUT_S)
        producer.poll(KAFKA_STALLED_PRODUCER_TIMEOUT_S + 2)
        producer.commit_transaction(TIMEOUT_S)
        assert DISCONNECTED not in survivor.log.read_text()

        stopped.stop()
        until(lambda: len(producer.list_topics(topic, TIMEOUT_S).brokers) == 3)
        producer.begin_transaction()
        producer.send_offsets_to_transaction([TopicPartition(topic, 0, 2)], group, TIMEOUT_S)
        producer.commit_transaction(TIMEOUT_S)


def test_a_producer_is_disconnected_if_a_coordinator_fails_during_its_offset_commit(tmp_path):
    with closing(KafkaNodes(tmp_path)) as nodes:
        survivor, _, _, failed = cluster = start_sharded(nodes, 4)
        ports, topic = list(map(kafka_port, cluster)), "orders"
        http(survivor, "PUT", f"/v1/topics/{topic}", json={})
        group = name_led_by(failed, slot_of_group)
        moved, kept = (
            Transactor(ports, 1, name=name_led_by(one, slot_of_transaction)).started()
            for one in (failed, survivor)
        )
        assert not moved.ask(ADD_OFFSETS, 0, {"group_id": group}).error_code
        with connect(survivor) as added, connect(survivor) as found, connect(survivor) as idle:
            assert not added.call(ADD_OFFSETS, 0, kept.identity() | {"group_id": group}).error_code
            assert not kept.commit_offset(group, topic, 0, adds_group=False)
            failed.kill()
            for wire, name in ((idle, "unused"), (found, moved.name)):
                lookup = partial(wire.call, FIND, 2, {"key": name, "key_type": 1})
                until(lambda lookup=lookup: not lookup().error_code)
            assert added.is_closed() and found.is_closed()
            assert idle.metadata(topic)
        assert not moved.commit_offset(group, topic, 0, adds_group=False)
        assert not moved.commit() and not kept.commit()
