"""After the documented procedure, no file, bucket object or new backup has a user's data."""

import gzip
import os
import zlib
from base64 import b64encode, urlsafe_b64encode
from compression import zstd

import pytest
from confluent_kafka import Consumer, KafkaError, TopicPartition

from sprawl._native import encode_batch
from sprawl.log.checkpoint.kinds import KINDS
from tests.sqs.support import SDK_ENVIRONMENT, with_sqs_port
from tests.support.api import user_data
from tests.support.api.backups import create_backup, move_to
from tests.support.api.calls import call
from tests.support.api.erasure import tier_compact
from tests.support.api.user_data import WORKLOADS, User
from tests.support.cloud.queries import settings_of
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until
from tests.support.ports import free_port
from tests.support.storage.markers import labels_in, labels_in_bytes, locate_labels, marker

# These have only numbers, hashes, and the names and settings of resources.
KINDS_WITHOUT_USER_DATA = {
    *("LEASES", "CONFIG", "SCHEDULE_PROGRESS", "USER", "MIRROR"),
    *("GROUP", "GROUP_PARTITION_COUNTS", "GROUP_MEMBERS", "GROUP_CONFIG"),
    *("OFFSET", "NEGATIVE_OFFSET", "OFFSET_TOPIC_ID", "OFFSET_METADATA", "OFFSET_LEADER_EPOCH"),
    *("OFFSET_JUMP", "PENDING_OFFSET", "OFFSET_HISTORY"),
    *("START_OFFSET", "DELAY_HOLD", "SETTLED_RANGES", "REPLACED_RANGES", "TIME_INDEX"),
    *("RELEASED_KEY", "HIDDEN_ROWS", "LOST_BATCH"),
    *("ACK_KEYS", "SLOTTED_MARKER", "SHARDED_MARKER", "COPIED_MARKER", "METADATA_VERSION"),
}
# The audit log names what an administrative request has changed.
AUDITED = {"job_batch_id", "paused_key", "schedule_key", "filter_id", "filter_key"}


def test_each_record_kind_has_a_workload_or_no_user_data():
    assert KINDS.keys() - KINDS_WITHOUT_USER_DATA == user_data.RECORD_KINDS


@pytest.mark.parametrize(
    "encode",
    [
        zstd.compress,
        zlib.compress,
        gzip.compress,
        b64encode,
        urlsafe_b64encode,
        lambda data: data.hex().encode(),
        lambda data: zlib.compress(b"x" + b64encode(b"xy" + data)),
        *(lambda data, n=n: encode_batch([(None, data, None, 1)], n) for n in range(1, 5)),
    ],
)
def test_search_finds_an_encoded_marker(encode):
    encoded = encode(b"mark-hid " * 30 + marker("hidden").encode() + b" " * 300)
    assert b"mark-hidden" not in encoded
    assert labels_in_bytes(os.urandom(99) + b"\0" + encoded + os.urandom(99)) == {"hidden"}


def start_cluster(nodes, size, settings):
    cluster = []
    for number in range(size):
        cluster.append(nodes.make(f"n{number}", *cluster[:1], **with_sqs_port(**settings)))
        # The trash is otherwise emptied after a day.
        cluster[-1].program = "fast-trash"
        cluster[-1].spawn()
    until(cluster[0].is_ready)
    if size > 1:
        until_settled(cluster)
    return cluster


def advance(runs):
    for run in runs:
        next(run, None)


@pytest.mark.long
@pytest.mark.no_failover
@pytest.mark.parametrize("has_bucket", [False, True], ids=["disk", "bucket"])
@pytest.mark.parametrize("size", [1, 4])
def test_erasure_leaves_no_byte(nodes, tmp_path, monkeypatch, size, has_bucket):
    for name, value in SDK_ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    bucket = tmp_path / "objects"
    cluster = start_cluster(nodes, size, settings_of(bucket) if has_bucket else {})
    disks = [node.directory for node in cluster]
    user = User(cluster[-1])
    runs = [workload(user) for workload in WORKLOADS]
    advance(runs)
    assert labels_in(*disks) == user.labels
    for node in cluster:
        move_to("cloud" if has_bucket else "disk", node, "orders")
    if has_bucket:
        # The bucket gets no replies.
        expected = user.labels - {"reply"}
        until(lambda: labels_in(bucket) == expected, lambda: expected ^ labels_in(bucket))
    create_backup(cluster[0], tmp_path / "before")
    assert labels_in(tmp_path / "before") >= user.labels - {"reply"}

    advance(runs)
    tier_compact(cluster[0])
    create_backup(cluster[0], tmp_path / "after")

    def leaks(*paths):
        return {label: files for label, files in locate_labels(*paths).items() if label != "live"}

    assert leaks(*disks, tmp_path / "after") == {}
    assert all("/trash/" in file for files in leaks(bucket).values() for file in files)
    until(lambda: not leaks(bucket), lambda: leaks(bucket))
    assert labels_in(tmp_path / "after") == {"live"}

    for node in cluster:
        node.kill()
    for node in cluster:
        node.spawn()
    for node in cluster:
        until(node.is_ready)
    advance(runs)
    assert leaks(*disks, bucket) == {}
    for node in cluster:
        for line in node.log.read_bytes().splitlines():
            assert labels_in_bytes(line) <= (AUDITED if b" audit " in line else set()), line


@pytest.mark.medium
def test_kafka_consumer_skips_the_history_of_purged_jobs(nodes):
    port = free_port()
    user = User(nodes.start("a", SPRAWL_KAFKA_PORT=str(port)))
    user.subscribe("shared", "kept", "purged")
    for topic in ("kept", "purged") * 2:
        user.run_job("shared", topic, topic)

    def offsets():
        settings = {"group.id": "reader", "enable.partition.eof": True}
        consumer, found = Consumer({"bootstrap.servers": f"127.0.0.1:{port}", **settings}), []
        consumer.assign([TopicPartition("shared.history", 0, 0)])
        while not (message := consumer.poll(60)).error():
            found.append(message.offset())
        consumer.close()
        assert message.error().code() == KafkaError._PARTITION_EOF
        return found

    user.purge("purged")
    assert offsets() == [0, 1, 4, 5]
    tier_compact(user.node)
    assert offsets() == [0, 1, 4, 5]


@pytest.mark.medium
def test_purge_reports_the_histories_that_lose_records(nodes):
    user = User(nodes.start("a"))
    for name in ("billing", "other"):
        user.subscribe(name, name)
    job_id = user.run_job("billing", "billing", "job")
    user.run_job("other", "other", "live")

    def affected(**body):
        effects = call(user.node, "POST", "topics/billing:purge?dry_run=true", **body).json()
        return [one["name"] for one in effects["effects"] if one["name"].endswith(".history")]

    assert affected() == ["billing.history"]
    assert affected(below=[0]) == []
    # Retention removes the job, and keeps its history.
    user.call("PUT", "topics/billing", retention={"acknowledged": True})
    until(lambda: user.count("billing") == 0)
    assert user.result(job_id)
    assert affected() == ["billing.history"]
    user.call("DELETE", "topics/billing")
    assert affected(deleted=True) == ["billing.history"]
    user.purge("billing", deleted=True)
    assert (user.count("billing.history"), user.count("other.history")) == (0, 2)
    # A waiting job can get a record before the purge is confirmed.
    user.call("PUT", "topics/billing")
    user.call("POST", "topics/billing/messages", job="waiting")
    assert affected() == ["billing.history"]
