"""Metadata and ListOffsets on one node and on four, and while a cluster forms or fails over."""

from contextlib import closing, suppress
from datetime import timedelta
from functools import partial

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.nodes import KafkaNodes, connect, http, kafka_node, kafka_port
from tests.support.kafka.transactions import Transactor
from tests.support.kafka.wire import LIST_OFFSETS, METADATA, batch, values
from tests.support.nodes.sharded import SETTLE_S, start_sharded, until_settled
from tests.support.polling import until

pytestmark = pytest.mark.medium

CREATE_TOPICS, DELETE_TOPICS, CREATE_PARTITIONS, DESCRIBE_CLUSTER = 19, 20, 37, 60
LATEST, EARLIEST = -1, -2
TIMEOUT = {"timeout": timedelta(seconds=60)}
UNKNOWN = ErrorCode.unknown_topic_or_partition


@pytest.fixture(scope="module", params=[1, pytest.param(4, marks=pytest.mark.long)])
def cluster(request, tmp_path_factory):
    if request.param == 1:
        # The package's node may have undeleted topics, whose epochs are omitted.
        with kafka_node(tmp_path_factory.mktemp("kafka")) as node:
            yield [node]
        return
    with closing(KafkaNodes(tmp_path_factory.mktemp("kafka"), no_failover=True)) as nodes:
        yield start_sharded(nodes, 4)


def checked_metadata(node):
    """Return the metadata of all topics, after checking the invariants of Kafka's responses."""
    with connect(node) as wire:
        described, response = wire.call(DESCRIBE_CLUSTER, 2, {}), wire.metadata(version=13)
    assert response.cluster_id and response.cluster_id == described.cluster_id
    assert described.controller_id in {one.broker_id for one in described.brokers}
    brokers = {one.node_id for one in response.brokers}
    assert len(brokers) == len(response.brokers) and response.controller_id in brokers
    for one in (partition for topic in response.topics for partition in topic.partitions):
        replicas, in_sync = set(one.replica_nodes), set(one.isr_nodes)
        assert len(replicas) == len(one.replica_nodes) and min(replicas) >= 0
        assert in_sync and in_sync <= replicas and one.leader_epoch > 0
        assert set(one.offline_replicas) == replicas - brokers
        if one.error_code:
            assert (one.error_code, one.leader_id) == (ErrorCode.leader_not_available, -1)
        else:
            assert one.leader_id in in_sync and in_sync <= brokers
    return response


def partitions_of(node, name):
    return next((one.partitions for one in checked_metadata(node).topics if one.name == name), ())


def until_partitions(cluster, name, count):
    until(lambda: all(len(partitions_of(node, name)) == count for node in cluster))


def test_every_broker_reports_the_changes_of_a_topic(cluster, name):
    http(cluster[0], "PUT", f"/v1/topics/{name}", json={"partitions": 2})
    until_partitions(cluster, name, 2)
    with connect(cluster[-1]) as wire:
        grown = {"name": name, "count": 9, "assignments": None}
        wire.call(CREATE_PARTITIONS, 3, {"topics": [grown]} | TIMEOUT)
        until_partitions(cluster, name, 9)
        until(
            lambda: (
                wire.metadata(name, version=13).topics[0].partitions
                == partitions_of(cluster[0], name)
            )
        )
    http(cluster[0], "DELETE", f"/v1/topics/{name}")
    until_partitions(cluster, name, 0)


def test_only_leaders_list_offsets_at_each_isolation_level(cluster, name):
    def offsets(timestamp, isolation_level):
        wanted = [{"partition_index": at, "timestamp": timestamp} for at in range(12)]
        request = {
            "isolation_level": isolation_level,
            "topics": [{"name": name, "partitions": wanted}],
        }
        results = []
        for node in cluster:
            with connect(node) as wire:
                results += wire.call(LIST_OFFSETS, 10, request).topics[0].partitions
        assert {one.error_code.name for one in results} <= {"none", "not_leader_or_follower"}
        results.sort(key=lambda one: one.partition_index)
        return [one.offset for one in results if not one.error_code]

    http(cluster[0], "PUT", f"/v1/topics/{name}", json={"partitions": 12})
    until_partitions(cluster, name, 12)
    producer = Transactor(map(kafka_port, cluster)).started()
    for partition in range(0, 12, 2):
        assert not producer.send(name, "x", partition)
    until(lambda: offsets(LATEST, 0) == [1, 0] * 6)
    until(lambda: offsets(LATEST, 1) == offsets(EARLIEST, 0) == [0] * 12)
    producer.commit()
    until(lambda: offsets(LATEST, 1) == offsets(LATEST, 0) == [2, 0] * 6)


@pytest.mark.parametrize(
    "internal",
    ["__consumer_offsets", "__transaction_state", "__share_group_state", "__cluster_metadata"],
)
def test_no_request_creates_an_internal_topic(cluster, internal):
    topic = {"name": internal, "num_partitions": 1, "replication_factor": -1}
    for node in cluster:
        with connect(node) as wire:
            for is_dry_run in (True, False):
                request = {"topics": [topic], "validate_only": is_dry_run} | TIMEOUT
                [created] = wire.call(CREATE_TOPICS, 7, request).topics
                assert created.error_code == ErrorCode.invalid_request
                assert "reserved" in created.error_message
            assert wire.produce(internal, batch(b"x")).error_code
            assert wire.fetch(internal).error_code and wire.offset(internal, LATEST).error_code
            for version in (0, 13):
                assert wire.metadata(internal, version=version).topics[0].error_code == UNKNOWN


def test_an_existing_topic_with_an_internal_name_is_readable_and_deletable(cluster):
    name = "__consumer_offsets"
    http(cluster[0], "PUT", f"/v1/topics/{name}", json={})
    http(cluster[0], "POST", f"/v1/topics/{name}/messages", content=b"old")
    until_partitions(cluster, name, 1)
    until(lambda: values(Transactor(map(kafka_port, cluster)).fetch(name)) == [b"old"])
    with connect(cluster[-1]) as wire:
        assert not wire.metadata(name).topics[0].error_code
        [deleted] = wire.call(DELETE_TOPICS, 5, {"topic_names": [name]} | TIMEOUT).responses
        assert not deleted.error_code
        until_partitions(cluster, name, 0)
        assert wire.metadata(name).topics[0].error_code == UNKNOWN


@pytest.mark.long
def test_metadata_is_valid_while_a_cluster_forms_and_fails_over(tmp_path):
    def is_served_by(members):
        responses = []
        for node in members:
            with suppress(ConnectionError):
                responses.append(checked_metadata(node))
        assert all(one.cluster_id == cluster_id for one in responses)
        assert all([topic.name for topic in one.topics] == ["t"] for one in responses)
        return len(responses) == len(members) and all(
            len(one.brokers) == len(members)
            and {it.leader_id for it in one.topics[0].partitions}
            == {it.node_id for it in one.brokers}
            for one in responses
        )

    def is_listening(node):
        with suppress(ConnectionError), connect(node) as wire:
            return wire.call(18, 0, {})

    with closing(KafkaNodes(tmp_path)) as nodes:
        first = nodes.start("n0")
        http(first, "PUT", "/v1/topics/t", json={"partitions": 64})
        cluster_id = checked_metadata(first).cluster_id
        first.stop()
        others = [nodes.make(f"n{at}", first) for at in (1, 2, 3)]
        others[0].spawn()
        until(partial(is_listening, others[0]))
        for key, version in ((METADATA, 13), (DESCRIBE_CLUSTER, 2)):
            with connect(others[0]) as wire:
                wire.send(key, version, {"topics": []})
                assert wire.is_closed()
        until(lambda: "has not joined its cluster" in others[0].log.read_text())

        for node in (first, *others[1:]):
            node.spawn()
        until(partial(is_served_by, nodes.all), timeout_s=SETTLE_S)
        until_settled(nodes.all)
        before = partitions_of(others[0], "t")
        first.kill()
        until(partial(is_served_by, others), timeout_s=SETTLE_S)
        for old, new in zip(before, partitions_of(others[0], "t"), strict=True):
            assert old.leader_id in (-1, new.leader_id) or new.leader_epoch > old.leader_epoch
        first.spawn()
        until(partial(is_served_by, nodes.all), timeout_s=SETTLE_S)
