"""Searches and retention by record time in every tier, and after every way of copying a log."""

import random
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest
from msgspec import msgpack

from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.subscriptions import pull, subscribe
from tests.support.api.tiers import metric, put
from tests.support.cloud.queries import settings_of
from tests.support.cloud.tier import to_cloud
from tests.support.cloud.transactions import restore_bucket
from tests.support.kafka.extended_records import produce, raw_batch
from tests.support.kafka.nodes import KafkaNodes, connect, evict, http
from tests.support.kafka.timestamps import DAY_MS, MAX_TIMESTAMP, found, scan, stamped
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

pytestmark = pytest.mark.long

TOPIC = "stamped"
NOW_MS = time.time_ns() // 1_000_000
# Each batch is a span of the index.
BATCHES_COUNT, BATCH_RECORDS, RECORD_BYTES = 12, 10, 105_000


@pytest.fixture
def nodes(tmp_path):
    with closing(KafkaNodes(tmp_path)) as started:
        yield started
    assert not any("Traceback" in log.read_text() for log in tmp_path.glob("*.log"))


def leader_of(cluster):
    def leads(node):
        with connect(node) as wire:
            return not wire.offset(TOPIC, -1).error_code

    return until(lambda: next(filter(leads, cluster), None), "the partition has a leader")


def fill(cluster):
    """Store a record a day in rough order, with one from the future. Return the timestamps."""
    http(cluster[0], "PUT", f"/v1/topics/{TOPIC}", json={"time_basis": "record"})
    chance, count, leader = random.Random(1), BATCHES_COUNT * BATCH_RECORDS, leader_of(cluster)
    stored = [NOW_MS - (count - at + chance.randint(0, 15)) * DAY_MS for at in range(count)]
    stored[-15] = NOW_MS + 400 * DAY_MS
    for at in range(0, count, BATCH_RECORDS):
        produce(leader, TOPIC, stamped(stored[at : at + BATCH_RECORDS], RECORD_BYTES))
    until_indexed(leader)
    return stored


def until_indexed(leader):
    runs = 'sprawl_background_job_runs_total{name="broker.time-index"}'
    until(lambda: runs in httpx.get(f"{leader.url}/metrics", headers={"Accept": "text/plain"}).text)
    before = metric(leader, runs)
    until(lambda: metric(leader, runs) > before + 1, "the index is stored")


def start_at(timestamp_ms):
    return "time:" + datetime.fromtimestamp(timestamp_ms / 1000, UTC).isoformat()


def check_searches(cluster, stored, start=0):
    with connect(leader_of(cluster)) as wire:
        for wanted in (*stored[5::23], 0, NOW_MS, max(stored) + 1, MAX_TIMESTAMP):
            assert found(wire, TOPIC, wanted) == scan(stored, wanted, start)
    for node in cluster:
        for wanted in (stored[77], NOW_MS, max(stored) + 1):
            query = {"from": start_at(wanted), "limit": 1}
            page = http(node, "GET", f"/v1/topics/{TOPIC}/messages", params=query)
            offsets = [message["offset"] for message in page["messages"]]
            assert (offsets or [-1]) == [scan(stored, wanted, start)[0]]


def check_subscription_and_retention(cluster, stored):
    subscribe(cluster[0], TOPIC, **{"from": start_at(stored[77])})
    assert min(one["offset"] for one in pull(cluster[-1], 1)) == scan(stored, stored[77])[0]
    age_ms = 80 * DAY_MS + DAY_MS // 2
    http(cluster[0], "PUT", f"/v1/topics/{TOPIC}", json={"retention": {"age_s": age_ms // 1000}})
    start, _ = scan(stored, NOW_MS - age_ms)
    with connect(leader_of(cluster)) as wire:
        assert until(lambda: wire.offset(TOPIC, -2).offset, "retention applies") == start
    check_searches(cluster, stored, start)


def count_pages_read(node, stored, tier):
    """Count the reads of 1 MiB for a search that would need seven or more without the index."""

    def total():
        if tier == "cloud":
            return metric(node, "sprawl_cloud_reads_total")
        return int(Path(f"/proc/{node.pid}/io").read_text().split()[1]) / 2**20

    with connect(leader_of([node])) as wire:
        before = total()
        assert found(wire, TOPIC, stored[77]) == scan(stored, stored[77])
    return round(total() - before)


def test_one_node_through_every_tier_and_restore(nodes, tmp_path):
    (objects := tmp_path / "objects").mkdir()
    node = nodes.start("a", **settings_of(objects))
    stored = fill([node])
    check_searches([node], stored)
    node.kill()
    node.start()
    assert 1 <= count_pages_read(node, stored, "disk") <= 3
    check_searches([node], stored)
    to_cloud(node, TOPIC)
    assert 1 <= count_pages_read(node, stored, "cloud") <= 2
    check_searches([node], stored)
    restored, _ = restore_bucket(nodes, "b", [node], objects)
    # A row group has four spans.
    assert 1 <= count_pages_read(restored, stored, "cloud") <= 5
    check_searches([restored], stored)
    check_subscription_and_retention([restored], stored)


def test_a_backup_keeps_the_index(nodes, tmp_path):
    node = nodes.start("a")
    stored = fill([node])
    create_backup(node, tmp_path / "backup")
    node.kill()
    restored = restore_and_start(nodes.make("b"), tmp_path / "backup")
    assert 1 <= count_pages_read(restored, stored, "disk") <= 3
    check_searches([restored], stored)


def test_searches_after_compaction_and_a_purge(nodes):
    node = nodes.start("a")
    put(node, TOPIC, cleanup_policy="compact")
    for timestamp_ms in (*range(100, 112), 50):
        produce(node, TOPIC, raw_batch([(b"key", bytes(1 << 20), [])], [timestamp_ms]))
    until_indexed(node)
    evict(node, TOPIC)
    with connect(node) as wire:
        http(node, "POST", "/store/compact")
        until(lambda: found(wire, TOPIC, 0) == (12, 50), "compaction keeps the last record")
        assert (found(wire, TOPIC, 51), found(wire, TOPIC, MAX_TIMESTAMP)) == ((-1, -1), (12, 50))
        http(node, "POST", f"/v1/topics/{TOPIC}:purge", json={})
        assert found(wire, TOPIC, 0) == found(wire, TOPIC, MAX_TIMESTAMP) == (-1, -1)


def test_a_mirror_expires_by_record_time_after_its_promotion(nodes):
    node = nodes.start("a")
    put(node, TOPIC, mirror={"cluster_id": "source", "topic_id": "1"})
    days = {100: 30, 103: 9, 5_000: 2, 5_002: 20}
    records = [(at, NOW_MS - age * DAY_MS, None, b"x", None) for at, age in days.items()]
    body = msgpack.encode((0, 100, 6_000, 4, records))
    headers = {"Content-Type": "application/vnd.sprawl.import+msgpack"}
    http(node, "POST", f"/v1/topics/{TOPIC}/messages?partition=0", content=body, headers=headers)
    node.kill()
    node.start()
    with connect(node) as wire:
        assert found(wire, TOPIC, NOW_MS - 25 * DAY_MS) == records[1][:2]
        assert found(wire, TOPIC, MAX_TIMESTAMP) == records[2][:2]
        page = http(node, "GET", f"/v1/topics/{TOPIC}/messages?from=-10d")
        assert [one["offset"] for one in page["messages"]] == [103, 5_000, 5_002]
        put(node, TOPIC, retention={"age_s": 7 * 86_400})
        until_indexed(node)  # Retention runs as often as indexing.
        assert wire.offset(TOPIC, -2).offset == 100
        http(node, "POST", f"/v1/topics/{TOPIC}:promote")
        put(node, TOPIC, promoted_at_s=0)  # This ends the grace period.
        until(lambda: wire.offset(TOPIC, -2).offset == 104, "retention applies")


def test_a_node_without_a_disk(nodes):
    node = nodes.start("a", SPRAWL_STORAGE_DISK_ENABLED="false")
    check_subscription_and_retention([node], fill([node]))


def test_four_nodes_after_a_failover(nodes):
    cluster = list(start_sharded(nodes, 4))
    stored = fill(cluster)
    check_searches(cluster, stored)
    cluster.remove(leader := leader_of(cluster))
    leader.kill()
    evict(leader := leader_of(cluster), TOPIC)
    assert 1 <= count_pages_read(leader, stored, "disk") <= 3
    stored.append(max(stored) + DAY_MS)
    produce(leader, TOPIC, stamped(stored[-1:]))
    check_subscription_and_retention(cluster, stored)
