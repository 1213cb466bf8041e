"""Consumers with ``client.rack`` read committed records from a follower in their zone."""

import json
from contextlib import closing, contextmanager
from dataclasses import replace

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient

from sprawl.kafka.errors import ErrorCode
from tests.support.api.calls import ask
from tests.support.cloud.compacted_topic import Cloud, upload
from tests.support.cloud.servers import new_bucket
from tests.support.cloud.tier import minio_place
from tests.support.kafka.apache import run_tool
from tests.support.kafka.nodes import KafkaNodes, address, connect, http, kafka_node, kafka_port
from tests.support.kafka.transactions import Transactor
from tests.support.kafka.wire import FETCH, PRODUCE, batch, fetch_request, produce_request, values
from tests.support.nodes.sharded import partition_row, until_settled
from tests.support.polling import until

__all__ = ["minio_place"]  # fixture

pytestmark = [pytest.mark.long, pytest.mark.needs("minio")]
NOT_LEADER = ErrorCode.not_leader_or_follower


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, minio_place):
    """Four nodes, each in a zone that has its name."""
    folder = tmp_path_factory.mktemp("racks")
    settings = Cloud(replace(minio_place, bucket=new_bucket())).settings
    with closing(KafkaNodes(folder)) as nodes:
        for name in "abcd":
            hold = str(folder / f"{name}.hold")
            node = nodes.make(name, *nodes.all[:1], SPRAWL_ZONE=name, HOLD_ACKS=hold, **settings)
            node.program = "held-replication"
            node.spawn()
        yield nodes.all
        assert not any("Traceback" in node.log.read_text() for node in nodes.all)


class Partition:
    """A topic with one partition. ``follower`` is in the consumer's rack."""

    def __init__(self, cluster, topic):
        until_settled(cluster)
        http(cluster[0], "PUT", f"/v1/topics/{topic}", json={})
        # A node that has just restarted looks settled until its slots fail over, which the request
        # waits for. They return to it afterwards.
        until_settled(cluster)
        row, self.topic = partition_row(cluster[0], topic), topic
        self.leader, self.follower, self.other_follower, self.non_replica = sorted(
            cluster, key=lambda node: (node.name != row["leader"], node.name not in row["replicas"])
        )
        self.rack = self.follower.name
        with connect(self.leader) as wire:
            until(lambda: len(wire.metadata().brokers) == len(cluster))
            self.ids = {one.rack: one.node_id for one in wire.metadata().brokers}
        self.until_redirected()

    def until_redirected(self):
        until(lambda: self.fetch(self.leader).preferred_read_replica == self.ids[self.rack])
        until(lambda: not self.fetch(self.follower).error_code)

    def fetch(self, node, offset=0, version=11, **fields):
        request = fetch_request(self.topic, offset) | {"rack_id": self.rack} | fields
        with connect(node) as wire:
            return wire.call(FETCH, version, request).responses[0].partitions[0]

    def produce(self, *records):
        producer = confluent_kafka.Producer(
            {"bootstrap.servers": address(self.leader), "enable.idempotence": True}
        )
        for record in records:
            producer.produce(self.topic, record)
        assert producer.flush(60) == 0


class RackConsumer:
    """A ``read_committed`` librdkafka consumer that knows which broker it fetches from."""

    def __init__(self, partition):
        self._partition, self._broker_id, self._values = partition, None, []
        self._consumer = confluent_kafka.Consumer(
            {
                "bootstrap.servers": address(partition.non_replica),
                "group.id": partition.topic,
                "client.rack": partition.rack,
                "enable.auto.commit": False,
                "auto.offset.reset": "error",
                "statistics.interval.ms": 100,
                "stats_cb": self._on_statistics,
            }
        )
        self._consumer.assign([confluent_kafka.TopicPartition(partition.topic, 0, 0)])
        self.close = self._consumer.close

    def _on_statistics(self, text):
        for topic in json.loads(text)["topics"].values():
            self._broker_id = topic["partitions"].get("0", {}).get("broker")

    def expect(self, expected, node=None):
        """Wait until exactly these values have arrived, and the consumer fetches from ``node``."""

        def poll():
            while (message := self._consumer.poll(0)) is not None:
                assert not message.error()
                self._values.append(message.value())
            is_at_node = node is None or self._broker_id == self._partition.ids[node.name]
            return len(self._values) >= len(expected) and is_at_node

        until(poll, lambda: f"{self._values} from broker {self._broker_id}")
        assert self._values == expected


@pytest.fixture
def partition(cluster, name):
    return Partition(cluster, name)


@contextmanager
def holding(node, entries_for=None):
    """Hold back a node's replication acks, or else the entries that it sends to a follower."""
    path = node.log.with_suffix(f".hold.{entries_for.name}" if entries_for else ".hold")
    path.touch()
    try:
        yield
    finally:
        path.unlink()


def delivered_by(node):
    members = ask(node, "/v1/cluster?load=true")["members"]
    return next(one["load"]["messages_delivered"] for one in members if one["node_id"] == node.name)


def test_a_single_node_reports_its_zone_and_serves_every_rack(tmp_path):
    with kafka_node(tmp_path, zone="a") as node, connect(node) as wire:
        assert wire.metadata("t").brokers[0].rack == "a"
        wire.produce("t", batch(b"x"))
        for rack in ("a", "b"):
            response = wire.call(FETCH, 12, fetch_request("t") | {"rack_id": rack})
            [found] = response.responses[0].partitions
            assert (values(found), found.preferred_read_replica) == ([b"x"], -1)


def test_the_leader_redirects_only_to_a_replica_in_the_rack(partition):
    admin = AdminClient({"bootstrap.servers": address(partition.leader)})
    assert {one.rack: one.id for one in admin.describe_cluster().result(60).nodes} == partition.ids
    partition.produce(b"x")
    for rack in ("", "unknown", partition.leader.name, partition.non_replica.name):
        found = partition.fetch(partition.leader, rack_id=rack)
        assert (values(found), found.preferred_read_replica) == ([b"x"], -1)
    until(lambda: values(partition.fetch(partition.follower, version=12)) == [b"x"])
    assert partition.fetch(partition.follower, rack_id="").error_code == NOT_LEADER
    assert partition.fetch(partition.non_replica).error_code == NOT_LEADER
    # Only the leader may make a consumer reset its position.
    assert partition.fetch(partition.follower, 5).error_code == NOT_LEADER
    assert partition.fetch(partition.leader, 5).error_code == ErrorCode.offset_out_of_range


def test_the_leader_serves_a_consumer_that_returns_from_the_follower(partition):
    partition.produce(b"x")
    request = fetch_request(partition.topic) | {"rack_id": partition.rack}
    with connect(partition.leader) as wire:

        def fetch():
            found = wire.call(FETCH, 12, request).responses[0].partitions[0]
            return values(found), found.preferred_read_replica, found.high_watermark

        until(lambda: fetch() == ([], partition.ids[partition.rack], 1))
        assert fetch() == ([b"x"], -1, 1)


def test_a_follower_hides_records_above_the_high_watermark(partition):
    with connect(partition.leader) as wire:
        with holding(partition.follower), holding(partition.other_follower):
            wire.send(PRODUCE, 8, produce_request(partition.topic, batch(b"x")))
            # Offset 1 is valid once the follower has the record.
            until(lambda: not partition.fetch(partition.follower, 1).error_code)
            found = partition.fetch(partition.follower)
            assert (found.error_code, values(found), found.high_watermark) == (0, [], 0)
        until(lambda: values(partition.fetch(partition.follower)) == [b"x"])


def test_a_follower_hides_open_and_aborted_transactions(cluster, partition):
    producer = Transactor(map(kafka_port, cluster)).started()
    with closing(RackConsumer(partition)) as consumer:
        consumer.expect([], partition.follower)
        assert not producer.send(partition.topic, "aborted")
        partition.produce(b"plain")
        until(lambda: values(partition.fetch(partition.follower)) == [b"aborted", b"plain"])
        found = partition.fetch(partition.follower, isolation_level=1)
        assert (values(found), found.last_stable_offset, found.high_watermark) == ([], 0, 2)
        assert not producer.abort()
        assert not producer.send(partition.topic, "committed")
        assert not producer.commit()
        consumer.expect([b"plain", b"committed"], partition.follower)


def test_a_consumer_leaves_a_follower_that_lags(partition):
    with closing(RackConsumer(partition)) as consumer:
        consumer.expect([], partition.follower)
        with holding(partition.leader, entries_for=partition.follower):
            partition.produce(b"x")
            consumer.expect([b"x"], partition.leader)
            until(lambda: partition.fetch(partition.leader).preferred_read_replica == -1)
    partition.until_redirected()


def test_a_consumer_leaves_a_follower_that_dies(partition):
    partition.produce(b"before")
    with closing(RackConsumer(partition)) as consumer:
        consumer.expect([b"before"], partition.follower)
        partition.follower.kill()
        try:
            partition.produce(b"after")
            consumer.expect([b"before", b"after"])
            assert partition.fetch(partition.leader).preferred_read_replica == -1
        finally:
            partition.follower.start()


@pytest.mark.needs("apache-kafka")
def test_a_follower_serves_committed_records_from_the_bucket(cluster):
    partition, producer = (
        Partition(cluster, "state"),
        Transactor(map(kafka_port, cluster)).started(),
    )
    for value, end in (("aborted", producer.abort), ("committed", producer.commit)):
        assert not producer.send("state", value)
        assert not end()
    partition.produce(b"uploaded")
    upload(partition.leader, partition.follower)
    partition.produce(b"recent")
    expected = [b"committed", b"uploaded", b"recent"]
    until(lambda: values(partition.fetch(partition.follower, 5)) == [b"recent"])
    partition.until_redirected()
    before = delivered_by(partition.follower)
    with closing(RackConsumer(partition)) as consumer:
        consumer.expect(expected, partition.follower)
    java = run_tool(
        "console-consumer",
        f"--bootstrap-server={address(partition.non_replica)}",
        f"--consumer-property=client.rack={partition.rack}",
        *("--topic=state", "--partition=0", "--offset=earliest", "--max-messages=3"),
        "--isolation-level=read_committed",
    )
    assert java.stdout.encode().splitlines()[-3:] == expected
    assert delivered_by(partition.follower) - before >= 2 * len(expected)
