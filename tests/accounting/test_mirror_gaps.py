"""No reader reports a loss at a mirror's offset gaps, wherever the records are stored."""

import random
import shutil
from contextlib import closing
from functools import partial

import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from sprawl._native import decode_batches
from tests.accounting.deployment import DEADLINE_S, Deployment
from tests.support.api.backups import create_backup, restore_and_start, sprawlctl
from tests.support.api.imports import FIRST_TIMESTAMP_MS, IMPORT, SOURCE, import_body, record
from tests.support.api.topic_reads import BATCH
from tests.support.cloud.merging import merge_segments
from tests.support.kafka.nodes import connect
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

OFFSET_FETCH = 9
TOPIC = "/v1/topics/copy"
# Each partition's start offset, its records per import, and the gaps that can precede a record.
SHAPES = [
    (0, 200, [1]),  # a marker after every record
    (5 << 32, 30, [0, 0, 3]),  # trimmed
    (0, 20, [0, 7, 20_000, 1 << 24, 3 << 32]),  # compacted
    (1 << 33, 0, []),  # empty
    (0, 0, []),  # only aborted records
]


class Mirror:
    """A mirror topic with one partition of each shape, and the offsets that it must have."""

    def __init__(self, deployment, **config):
        self.deployment, self.call = deployment, deployment.call
        self.offsets, self.ends = [[] for _ in SHAPES], [0] * len(SHAPES)
        self._random, self._checks_count = random.Random(1), 0
        # The tests kill all replicas right after an import.
        config |= {"durability": "disk"}
        self.call("PUT", TOPIC, {"partitions": len(SHAPES), "mirror": SOURCE, **config})
        self.call("PUT", "/v1/subscriptions/first", {"topics": ["copy"], "ack": "auto"})

    def store(self, partition, records, end):
        codec = self._random.choice([0, 3, 4])
        body = import_body(self.ends[partition], records, end, SHAPES[partition][0], codec)
        path = f"{TOPIC}/messages?partition={partition}"
        self.call("POST", path, content=body, headers=IMPORT, if_repeated=(412,))
        self.offsets[partition] += [one[0] for one in records]
        self.ends[partition] = end

    def extend(self):
        for partition, (start, count, gaps) in enumerate(SHAPES):
            end, records = max(start, self.ends[partition]), []
            for _ in range(count):
                end += self._random.choice(gaps) + 1
                records.append(record(end - 1))
            self.store(partition, records, end + [1, 0, 1 << 32, 0, 9][partition])

    def move(self, tier):
        def is_moved():
            self.call("POST", "/store/tiers", {"topic": "copy", "tier": tier})
            partitions = self.call("GET", TOPIC)["partitions"]
            return sum(one["tiers"][tier]["messages"] for one in partitions) == self.count

        until(is_moved, interval_s=1)

    @property
    def count(self):
        return sum(map(len, self.offsets))

    def check(self):
        topic = self.call("GET", TOPIC)
        assert [one["high_offset"] for one in topic["partitions"]] == self.ends
        assert topic["messages"] == self.count
        # After a crash, `low_offset` follows the logged start offset at the next retention pass.
        until(
            lambda: all(
                one["low_offset"] >= SHAPES[one["partition"]][0]
                for one in self.call("GET", TOPIC)["partitions"]
            )
        )
        self._compare(self.deployment.read_all(f"{TOPIC}/messages"))
        self._check_batches()
        self._check_kafka()
        self._checks_count += 1
        name = f"check-{self._checks_count}"
        config = {"topics": ["copy"], "from": "earliest", "ack": "auto"}
        self.call("PUT", f"/v1/subscriptions/{name}", config)
        self.check_subscription(name)

    def check_subscription(self, name):
        path, messages = f"/v1/subscriptions/{name}", []

        def is_drained():
            page = self.call("POST", f"{path}:pull", {"max": 333})
            assert not page.get("gaps")
            messages.extend(page["messages"])
            stats = self.call("GET", path)
            assert stats["lost"] == 0
            return len(messages) >= self.count and stats["backlog"] == 0

        until(is_drained)
        self._compare(messages)
        self.call("DELETE", path, if_repeated=(404,))

    def _compare(self, messages):
        assert sorted((one["partition"], one["offset"], one["payload"]) for one in messages) == [
            (partition, offset, str(offset))
            for partition, offsets in enumerate(self.offsets)
            for offset in offsets
        ]

    def _check_batches(self):
        path = f"{TOPIC}/messages?partition=0&from=earliest&limit=150"
        response = self.deployment.request("GET", path, headers={"Accept": BATCH})
        assert "sprawl-gap" not in response.headers
        assert [one[0] for one in decode_batches(response.content)] == self.offsets[0][:150]

    def kafka_config(self):
        ports = (node.settings["SPRAWL_KAFKA_PORT"] for node in self.deployment.running)
        return {"bootstrap.servers": ",".join(f"127.0.0.1:{port}" for port in ports)}

    def _check_kafka(self):
        config = {"group.id": "g", "auto.offset.reset": "error", "enable.partition.eof": True}
        config |= {"enable.auto.commit": False, "check.crcs": True, "fetch.wait.max.ms": 20}
        found, ends = [[] for _ in SHAPES], {}
        with closing(Consumer(self.kafka_config() | config)) as consumer:
            consumer.assign([TopicPartition("copy", at, one[0]) for at, one in enumerate(SHAPES)])
            while len(ends) < len(SHAPES):
                one = consumer.poll(DEADLINE_S)
                assert one is not None, f"only {ends} have ended"
                if one.error():
                    assert one.error().code() == KafkaError._PARTITION_EOF, one.error()
                    ends[one.partition()] = one.offset()
                else:
                    fields = one.offset(), one.timestamp()[1], one.key(), one.value(), one.headers()
                    found[one.partition()].append(fields)
            self._check_searches(consumer)
        assert found == [list(map(record, offsets)) for offsets in self.offsets]
        assert ends == dict(enumerate(self.ends))

    def _check_searches(self, consumer):
        for wanted_ms in (FIRST_TIMESTAMP_MS + delta_ms for delta_ms in (0, 300, 700, 997)):
            wanted = [TopicPartition("copy", at, wanted_ms) for at in range(len(SHAPES))]
            for one in consumer.offsets_for_times(wanted, DEADLINE_S):
                matches = (at for at in self.offsets[one.partition] if record(at)[1] >= wanted_ms)
                assert (one.error, one.offset) == (None, next(matches, -1)), (one, wanted_ms)

    def stop_all(self, *, is_graceful=False):
        for node in self.deployment.running:
            self.deployment.stop(node, is_graceful=is_graceful)

    def restart(self):
        self.stop_all()
        self.deployment.start_stopped()

    def restore_from_bucket(self, *, is_graceful=False):
        self.stop_all(is_graceful=is_graceful)
        node = self.deployment.make_separate_node("restored")
        target = "--path", node.directory, "--bindPort", node.bind_port
        sprawlctl("tier", "verify", "--s3-endpoint", node.settings["SPRAWL_S3_ENDPOINT"])
        sprawlctl(
            "tier",
            "restore",
            "--take-over",
            "--hide-partial-transactions",
            "--s3-endpoint",
            node.settings["SPRAWL_S3_ENDPOINT"],
            *target,
        )
        node.start()
        self._switch_to(node)
        return node

    def _switch_to(self, node):
        self.deployment.nodes, self.deployment.stopped = [node], []
        self.deployment.is_cluster = False

    def continue_on(self, node):
        """Check a restored node, on which the copy must also resume."""
        self._switch_to(node)
        self.check()
        self.extend()
        self.restart()
        self.check()

    def erase(self):
        path = f"/v1/compactions/{self.call('POST', '/v1/compactions')['id']}"
        until(lambda: self.call("GET", path)["state"] != "running", interval_s=0.5)


@pytest.fixture(params=[1, 4], ids=["one_node", "four_nodes"])
def size(request):
    return request.param


def test_gaps_on_disk_and_in_a_backup(nodes, tmp_path, size):
    with closing(Deployment(nodes, size, None, 2)) as deployment:
        mirror = Mirror(deployment)
        mirror.extend()
        mirror.check()
        mirror.move("disk")
        mirror.extend()
        mirror.restart()
        mirror.check()
        mirror.erase()
        if size > 1:
            leader = deployment.call("GET", TOPIC)["partitions"][2]["leader"]
            victim = next(node for node in deployment.nodes if node.name == leader)
            deployment.stop(victim, is_graceful=False)
            mirror.extend()
            mirror.check()
            removal = f"/v1/cluster/members/{victim.name}:remove"
            until(lambda: deployment.request("POST", removal).is_success, interval_s=1)
            shutil.rmtree(victim.directory)
            deployment.start_stopped()
            assert "snapshot" in victim.log.read_text()
        else:
            mirror.restart()
        mirror.check()
        mirror.extend()
        create_backup(deployment.nodes[0], tmp_path / "backup")
        mirror.stop_all()
        restored = deployment.make_separate_node("restored")
        mirror.continue_on(restore_and_start(restored, tmp_path / "backup"))
        mirror.check_subscription("first")


def test_gaps_in_the_bucket(nodes, tmp_path, size):
    with closing(Deployment(nodes, size, tmp_path / "bucket", 1)) as deployment:
        mirror = Mirror(deployment)
        for _ in range(2):
            mirror.extend()
            mirror.move("cloud")
        mirror.check()
        merge_segments(deployment.running)
        mirror.erase()
        mirror.restart()
        mirror.check()
        mirror.continue_on(mirror.restore_from_bucket())
        mirror.check_subscription("first")


def test_retention_after_a_restore_loses_only_records(nodes, tmp_path):
    with closing(Deployment(nodes, 1, tmp_path / "bucket", 1)) as deployment:
        mirror = Mirror(deployment)
        mirror.extend()
        # These need more spans than the metadata object has.
        offsets = range(mirror.ends[1] + 1, mirror.ends[1] + 6_000_000, 10_001)
        mirror.store(1, list(map(record, offsets)), offsets.stop)
        mirror.move("cloud")
        mirror.restore_from_bucket(is_graceful=True)
        stats = partial(deployment.call, "GET", "/v1/subscriptions/first")
        assert (stats()["backlog"], stats()["lost"]) == (mirror.count, 0)
        for partition, end in enumerate(mirror.ends):
            path, body = f"{TOPIC}/messages?partition={partition}", import_body(end, [], end, end)
            deployment.call("POST", path, content=body, headers=IMPORT)
        until(lambda: stats()["backlog"] == 0 and stats()["lost"] >= mirror.count)
        assert stats()["lost"] == mirror.count


def test_a_restored_promoted_topic_reports_only_the_offset_jump(nodes, tmp_path):
    with closing(Deployment(nodes, 1, tmp_path / "bucket", 1)) as deployment:
        mirror = Mirror(deployment, cleanup_policy="compact")
        # The last record replaces the one between two wide gaps.
        last = 2 << 24
        mirror.store(0, [record(0), (1 << 24, *record(last)[1:]), record(last)], last + 1)
        mirror.move("cloud")
        mirror.erase()
        deployment.call("POST", f"{TOPIC}:promote")
        mirror.restore_from_bucket(is_graceful=True)
        page, offsets, gaps = {}, [], []
        while not page.get("up_to_date"):
            start = f"cursor:{page['cursor']}" if page else "earliest"
            page = deployment.call("GET", f"{TOPIC}/messages?partition=0&from={start}")
            offsets += [one["offset"] for one in page["messages"]]
            gaps += page.get("gaps", [])
        assert offsets == [0, last]
        assert [one["from"] for one in gaps] == [last + 1]


@pytest.mark.parametrize("tier", ["disk", "cloud"])
def test_gaps_after_key_compaction(nodes, tmp_path, tier):
    bucket = tmp_path / "bucket" if tier == "cloud" else None
    with closing(Deployment(nodes, 1, bucket, 1)) as deployment:
        mirror = Mirror(deployment, cleanup_policy="compact")
        # The second and fourth record of each batch replace the one before them.
        for partition, base in (0, 3), (2, 1 << 33):
            records = [(base + at, *record(base + (at | 2))[1:]) for at in (0, 2, 4, 6)]
            mirror.store(partition, records, base + 9)
            del mirror.offsets[partition][::2]
        mirror.extend()
        mirror.erase()
        mirror.check()
        mirror.restart()
        mirror.check()
        mirror.extend()
        mirror.check_subscription("first")


def test_more_gaps_than_a_partition_lists_exactly(nodes):
    with closing(Deployment(nodes, 1, None, 1)) as deployment:
        mirror = Mirror(deployment)
        mirror.extend()
        offsets = range(mirror.ends[1] + 1, mirror.ends[1] + 30_000_000, 10_001)
        mirror.store(1, list(map(record, offsets)), offsets.stop)
        assert deployment.call("GET", "/v1/subscriptions/first")["backlog"] == mirror.count
        mirror.check()
        mirror.erase()
        mirror.restart()
        mirror.check()


def test_kafka_producers_wait_for_the_promotion(nodes, size):
    with closing(Deployment(nodes, size, None, 1)) as deployment:
        mirror, offsets = Mirror(deployment), {}
        mirror.extend()
        aborting = Producer(mirror.kafka_config() | {"transactional.id": "early"})
        aborting.init_transactions(DEADLINE_S)
        aborting.begin_transaction()
        aborting.produce("copy", b"aborted", partition=0)
        assert aborting.flush(2) == 1
        until(lambda: deployment.request("POST", "/v1/transactions/early:abort").is_success)
        aborting.purge()

        def on_delivery(error, message):
            offsets[message.partition()] = error or message.offset()

        producer = Producer(mirror.kafka_config() | {"enable.idempotence": True})
        for partition in range(len(SHAPES)):
            producer.produce("copy", b"new", partition=partition, on_delivery=on_delivery)
        assert producer.flush(2) == len(SHAPES)
        mirror.extend()
        copied = {"topic": "copy", "partition": 1, "offset": mirror.ends[1], "metadata": "m"}
        deployment.call("PUT", "/v1/consumer-groups/a%2Fb/mirror-offsets", {"offsets": [copied]})
        report = {"topic": "copy", "partitions": [{"partition": 3, "error": "too large"}]}
        deployment.call("POST", "/v1/mirrors:report", {"topics": [report]})
        for node in deployment.nodes:
            assert (
                deployment.call("GET", "/v1/mirrors", node=node)["mirrors"][0]["state"] == "failed"
            )
        printed = run_ctl("doctor", "-n", deployment.nodes[-1].url).stdout
        assert "partition 3 of topic copy cannot be copied: too large" in printed

        deployment.call("POST", f"{TOPIC}:promote")
        for partition, end in enumerate(mirror.ends):
            path, body = f"{TOPIC}/messages?partition={partition}", import_body(end, [record(end)])
            response = deployment.request("POST", path, content=body, headers=IMPORT)
            assert response.json()["code"] == "not_mirror"
        assert producer.flush(DEADLINE_S) == 0
        assert offsets == dict(enumerate(mirror.ends))
        coordinator = deployment.call("GET", "/v1/consumer-groups/a%2Fb")["coordinator"]
        with connect(next(node for node in deployment.nodes if node.name == coordinator)) as wire:
            (topic,) = wire.call(OFFSET_FETCH, 5, {"group_id": "a/b", "topics": None}).topics
        (found,) = topic.partitions
        assert found.committed_offset == mirror.ends[1]
        assert (found.metadata, found.committed_leader_epoch) == ("m", -1)
