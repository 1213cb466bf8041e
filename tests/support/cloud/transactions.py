"""Start nodes for transactions, upload their logs, and restore them from the bucket."""

import json
from contextlib import closing

import pytest

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.metadata import decode_metadata
from sprawl.cloud.store.layout import METADATA_KEY
from tests.support.api.calls import call
from tests.support.api.tiers import post
from tests.support.cloud.queries import settings_of
from tests.support.kafka.nodes import KafkaNodes, kafka_port
from tests.support.kafka.transactions import Transactor
from tests.support.nodes.sharded import start_sharded
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.polling import until

PARTITIONS = range(6)
NO_OFFSET = -1
SIZES = [pytest.param(1, marks=pytest.mark.medium), pytest.param(4, marks=pytest.mark.long)]


@pytest.fixture
def nodes(tmp_path):
    with closing(KafkaNodes(tmp_path, no_failover=True)) as started:
        yield started


def start(nodes, size, **settings):
    cluster = (
        start_sharded(nodes, size, **settings) if size > 1 else [nodes.start("n0", **settings)]
    )
    for topic in ("orders", "payments"):
        call(cluster[0], "PUT", f"topics/{topic}", partitions=len(PARTITIONS), dedup_window_s=3600)
    return cluster


def start_producer(cluster, version):
    return Transactor(map(kafka_port, cluster), version, timeout_s=600).started()


def request_upload(node):
    until(lambda: post(node, "/store/tiers", {"topic": "orders", "tier": "cloud"}).is_success)


def read_metadata(objects):
    return decode_metadata(until(lambda: next(objects.rglob(METADATA_KEY), None)).read_bytes())


def until_uploaded(objects, count):
    """Wait until the bucket has ``count`` messages, and its metadata object covers them."""

    def is_uploaded():
        paths = objects.glob("*/sprawl/*/_sprawl/manifest/*/[0-9a-f]*")
        manifests = [SegmentManifest(path.read_bytes()) for path in paths]
        covers = read_metadata(objects).covers
        return sum(one.records for one in manifests) == count and all(
            covers.get(slot, -1) >= last
            for one in manifests
            for slot, _, _, last in one.covers
            if dict(one.slots(1 << 16)).get(slot)
        )

    until(is_uploaded)


def restore_bucket(nodes, name, cluster, objects, *options):
    """Kill a cluster, and return a node that is restored from its bucket, and the summary."""
    for running in cluster:
        running.kill()
    node = nodes.make(name, **settings_of(objects))
    target = ("--path", str(node.directory), "--bindPort", str(node.bind_port))
    options = options or ("--hide-partial-transactions",)
    done = ctl_tier(settings_of(objects), "restore", "--take-over", *target, *options)
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stdout)
    assert ("warning" in done.stderr) == bool(summary["hidden_records"])
    node.start()
    return node, summary
