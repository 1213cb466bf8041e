"""New partitions are led by different nodes, without moving those that exist."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from itertools import count

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from bench.nodes import is_spread
from sprawl._native import slot_of
from sprawl.delivery.groups.names import slot_of_group
from sprawl.delivery.transactions.records import slot_of_transaction
from tests.support.kafka.deployment import TIMEOUT_S
from tests.support.kafka.nodes import KafkaNodes, address, connect, http
from tests.support.kafka.wire import METADATA, batch
from tests.support.nodes.sharded import leader_first, slot_rows, start_sharded, until_settled

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

CREATE_TOPICS = 19


@pytest.fixture(scope="module", params=[3, 4])
def cluster(request, tmp_path_factory):
    with closing(KafkaNodes(tmp_path_factory.mktemp("spread"), no_failover=True)) as nodes:
        yield start_sharded(nodes, request.param)


def slots_of(name, partitions=3):
    return [slot_of(name, number) for number in range(partitions)]


def unspread_names(node, prefix):
    """Yield names whose first three partitions have unused slots with the same leader."""
    rows, used = slot_rows(node), {0}
    with connect(node) as wire:
        for topic in wire.call(METADATA, 1, {"topics": None}).topics:
            used.update(slots_of(topic.name, len(topic.partitions)))
    for name in (f"{prefix}{number}" for number in count()):
        slots = slots_of(name)
        if len({*slots} - used) == 3 and len({rows[slot]["leader"] for slot in slots}) == 1:
            used.update(slots)
            yield name


def leaders(cluster, name):
    until_settled(cluster)
    rows = slot_rows(cluster[0])
    return [rows[slot]["leader"] for slot in slots_of(name)]


def put(node, name, partitions):
    http(node, "PUT", f"/v1/topics/{name}", json={"partitions": partitions})


def test_new_topics_are_spread_without_disturbing_a_producer(cluster):
    put(cluster[0], "busy", 1)
    candidates = unspread_names(cluster[0], "new")
    names = [next(candidates) for _ in range(12)]

    def create():
        topics = [{"name": one, "num_partitions": 3, "replication_factor": -1} for one in names]
        with connect(cluster[-1]) as wire:
            return wire.call(CREATE_TOPICS, 7, {"topics": topics, "timeout": timedelta(minutes=1)})

    with connect(leader_first(cluster, "busy")[0]) as wire, ThreadPoolExecutor() as pool:
        created = pool.submit(create)
        while not created.done():
            assert wire.produce("busy", batch(b"x")).error_code == 0
    assert {topic.error_code for topic in created.result().topics} == {0}
    assert {len(set(leaders(cluster, name))) for name in names} == {3}


def test_added_partitions_are_spread_and_return_to_a_restarted_node(cluster):
    name = next(unspread_names(cluster[0], "grown"))
    put(cluster[0], name, 1)
    first = leaders(cluster, name)[0]
    put(cluster[0], name, 3)
    spread = leaders(cluster, name)
    assert (spread[0], len(set(spread))) == (first, 3)
    (node,) = (one for one in cluster if one.name == spread[1])
    node.stop()
    node.start()
    assert leaders(cluster, name) == spread


def test_the_slot_of_an_existing_partition_keeps_its_leader(cluster):
    name = next(unspread_names(cluster[0], "shared"))
    others = (f"other{number}" for number in count())
    put(cluster[0], next(one for one in others if slot_of(one, 0) == slot_of(name, 1)), 1)
    before = leaders(cluster, name)
    put(cluster[0], name, 3)
    after = leaders(cluster, name)
    assert after[:2] == before[:2]
    assert after[2] != before[2]


def name_in(slot, slot_of_name):
    return next(name for name in map("name{}".format, count()) if slot_of_name(name) == slot)


def test_a_group_and_an_open_transaction_continue_when_their_slots_move(cluster):
    put(cluster[0], "input", 1)
    name = next(unspread_names(cluster[0], "moving"))
    _, group_slot, transaction_slot = slots_of(name)
    servers = {"bootstrap.servers": address(cluster[0])}
    group = {"group.id": name_in(group_slot, slot_of_group), "enable.auto.commit": False}
    transactional_id = name_in(transaction_slot, slot_of_transaction)
    with connect(leader_first(cluster, "input")[0]) as wire:
        assert wire.produce("input", batch(b"first")).error_code == 0
    with closing(Consumer(servers | group | {"auto.offset.reset": "earliest"})) as consumer:
        consumer.subscribe(["input"])
        assert consumer.poll(TIMEOUT_S).value() == b"first"
        generation = consumer.consumer_group_metadata()
        producer = Producer(servers | {"transactional.id": transactional_id})
        producer.init_transactions(TIMEOUT_S)
        producer.begin_transaction()
        producer.produce("input", b"second")
        assert producer.flush(TIMEOUT_S) == 0

        put(cluster[0], name, 3)
        assert len(set(leaders(cluster, name))) == 3

        producer.send_offsets_to_transaction([TopicPartition("input", 0, 1)], generation, TIMEOUT_S)
        producer.commit_transaction(TIMEOUT_S)
        assert consumer.poll(TIMEOUT_S).value() == b"second"
    # librdkafka reports NOT_COORDINATOR from `committed` until it has looked up the new coordinator.
    with closing(Consumer(servers | group)) as consumer:
        assert consumer.committed([TopicPartition("input", 0)], TIMEOUT_S)[0].offset == 1


def test_benchmarks_see_a_cluster_with_overrides_as_settled(cluster):
    put(cluster[0], next(unspread_names(cluster[0], "measured")), 3)
    until_settled(cluster)
    assert is_spread(cluster[0].port, len(cluster))
