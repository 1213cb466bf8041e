"""One Fetch reads many partitions from disk."""

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.brokers import kafka_cluster
from tests.support.kafka.nodes import connect, evict, http, kafka_node, kafka_port
from tests.support.kafka.transactions import Transactor, ports_of
from tests.support.kafka.wire import FETCH, PRODUCE, batch, produce_batches, values
from tests.support.polling import until
from tests.support.storage.payloads import flip_text

pytestmark = pytest.mark.medium

PARTITIONS = range(40)
ROUNDS = 4


def value(partition, offset):
    return f"value {partition}-{offset}".encode().ljust(1_000, b".")


def expected(offsets):
    return {one: [value(one, at) for at in range(start, ROUNDS)] for one, start in offsets.items()}


def fill(node, topic):
    http(node, "PUT", f"/v1/topics/{topic}", json={"partitions": len(PARTITIONS)})
    with connect(node) as wire:
        for offset in range(ROUNDS):
            batches = [(one, batch(value(one, offset))) for one in PARTITIONS]
            wire.call(PRODUCE, 8, produce_batches(topic, batches))
    evict(node, topic)


def fetch(wire, topic, offsets, partition_max_bytes=1 << 20, **fields):
    """Return each partition's values, or its error code."""
    wanted = [
        {"partition": number, "fetch_offset": offset, "partition_max_bytes": partition_max_bytes}
        for number, offset in offsets.items()
    ]
    request = {"topics": [{"topic": topic, "partitions": wanted}], **fields}
    partitions = wire.call(FETCH, 11, request).responses[0].partitions
    return {one.partition_index: one.error_code or values(one) for one in partitions}


def test_one_response_has_every_partition(node, wire, name):
    fill(node, name)
    offsets = {one: one % (ROUNDS + 1) for one in PARTITIONS}
    assert fetch(wire, name, offsets) == expected(offsets)


@pytest.mark.parametrize(
    ("limits", "batches_max"),
    [({"max_bytes": 5_000}, 4), ({"max_bytes": 1}, 1), ({"partition_max_bytes": 1}, 1)],
)
def test_size_limits_hold_and_no_partition_starves(node, wire, name, limits, batches_max):
    fill(node, name)
    offsets = dict.fromkeys(PARTITIONS, 0)
    for _ in PARTITIONS:
        found = fetch(wire, name, offsets, **limits)
        assert 1 <= sum(map(len, found.values())) <= batches_max
        for partition, received in found.items():
            for one in received:
                assert one == value(partition, offsets[partition])
                offsets[partition] += 1
    assert all(offsets.values())


def test_a_seek_does_not_get_the_prefetched_batches(node, wire, name):
    fill(node, name)
    for offset in (0, 1, 0, 2, 3):
        found = fetch(wire, name, dict.fromkeys(PARTITIONS, offset), partition_max_bytes=1_500)
        assert found == {one: [value(one, offset)] for one in PARTITIONS}


def test_read_committed_omits_aborted_and_open_transactions(node, wire, name):
    http(node, "PUT", f"/v1/topics/{name}", json={"partitions": 8})
    producer, offsets = Transactor([kafka_port(node)]).started(), dict.fromkeys(range(8), 0)
    for text, finish in (
        ("aborted", producer.abort),
        ("committed", producer.commit),
        ("open", None),
    ):
        assert not any(producer.produce(name, text, one) for one in offsets)
        assert finish is None or not finish()
    evict(node, name)
    assert fetch(wire, name, offsets, isolation_level=1) == {one: [b"committed"] for one in offsets}
    assert not producer.abort()


@pytest.mark.long
def test_a_corrupt_batch_stops_only_its_partition(tmp_path):
    with kafka_node(tmp_path) as node:
        fill(node, "t")
        node.stop()
        (files,) = tmp_path.rglob("log/files")
        flip_text(files.parent.parent, b"value 7-2")
        node.start()
        received, errors = {one: [] for one in PARTITIONS}, {}
        with connect(node) as wire:
            for _ in PARTITIONS:
                offsets = {one: len(received[one]) for one in PARTITIONS}
                for partition, found in fetch(wire, "t", offsets).items():
                    if isinstance(found, list):
                        received[partition] += found
                    else:
                        errors[partition] = found
    assert errors == {7: ErrorCode.corrupt_message}
    assert received == expected(dict.fromkeys(PARTITIONS, 0)) | {7: [value(7, 0), value(7, 1)]}


@pytest.mark.long
def test_each_of_four_nodes_returns_all_partitions_that_it_leads(tmp_path):
    with kafka_cluster(tmp_path, 4) as cluster:
        http(cluster.nodes[0], "PUT", "/v1/topics/t", json={"partitions": len(PARTITIONS)})
        producer, offsets = (
            Transactor(ports_of(cluster.nodes)).started(),
            dict.fromkeys(PARTITIONS, 0),
        )
        for offset in range(ROUNDS):
            assert not any(
                producer.produce("t", value(one, offset).decode(), one) for one in offsets
            )
        assert not producer.commit()

        def fetch_from_leaders():
            found = {}
            for node in cluster.nodes:
                http(node, "POST", "/store/tiers", json={"topic": "t", "tier": "disk"})
            evict(cluster.nodes[0], "t")
            for node in cluster.nodes:
                with connect(node) as wire:
                    results = fetch(wire, "t", offsets).items()
                found |= {one: result for one, result in results if isinstance(result, list)}
            # A partition has no result while its leader changes.
            return found.keys() == offsets.keys() and found

        assert until(fetch_from_leaders) == expected(offsets)
