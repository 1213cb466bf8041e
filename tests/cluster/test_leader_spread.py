"""New partitions are led by different nodes, without moving those that exist."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from itertools import count

import pytest

from sprawl._native import slot_of
from tests.support.kafka.nodes import KafkaNodes, connect, http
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
