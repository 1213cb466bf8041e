"""A slow backup of a node that keeps moving messages to its bucket at its disk limit."""

import os
import shutil
import time
from pathlib import Path

import httpx
import pytest

from sprawl._native import SegmentManifest
from sprawl.backup.client import BackupClient
from sprawl.backup.create import create_backup
from sprawl.cloud.store.layout import MANIFESTS_PREFIX
from sprawl.cloud.tools.progress import Progress
from sprawl.limits import CLOUD_GROWTH_PERIOD_S
from sprawl.system.clock import SystemClock
from tests.cluster.backup_workload import bucket_options
from tests.support.api.backups import create_backup_with_hook, move_to, restore_and_start, sprawlctl
from tests.support.api.calls import payloads, publish, store
from tests.support.api.tiers import metric
from tests.support.cloud.queries import BUCKET, settings_of
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

_DISK_BYTES = 32 << 20
_MESSAGE_BYTES = 64 << 10
_TOPICS = "abc"


class Publisher:
    """Publishes to the topics in turn, and remembers the acknowledged messages."""

    def __init__(self, node):
        self.sent = {topic: [] for topic in _TOPICS}
        self._node = node

    def publish(self, size_bytes):
        with httpx.Client(base_url=self._node.url, timeout=60) as client:
            for _ in range(size_bytes // _MESSAGE_BYTES // len(_TOPICS)):
                for topic in _TOPICS:
                    self._store(client, topic)

    def publish_until_blocked(self, size_bytes):
        """Publish to a topic that is not checked, until the node accepts nothing for 5 s."""
        deadline_s = time.monotonic() + 5
        with httpx.Client(base_url=self._node.url, timeout=5) as client:
            while size_bytes > 0 and time.monotonic() < deadline_s:
                try:
                    response = client.post("/v1/topics/z/messages", content=os.urandom(1 << 19))
                except httpx.TimeoutException:
                    return
                if response.is_success:
                    size_bytes, deadline_s = size_bytes - (1 << 19), time.monotonic() + 5
                else:
                    time.sleep(0.1)

    def _store(self, client, topic):
        text = os.urandom(_MESSAGE_BYTES // 2).hex()
        path, key = f"/v1/topics/{topic}/messages", {"Idempotency-Key": text[:32]}
        # The node responds with 507 until an upload has freed space.
        until(lambda: client.post(path, content=text, headers=key).is_success)
        self.sent[topic].append(text)


@pytest.mark.parametrize("is_overtaken_entirely", [False, True])
def test_uploads_overtake_the_backup_of_a_single_node(
    nodes, tmp_path, monkeypatch, is_overtaken_entirely
):
    objects, backup = tmp_path / "objects", tmp_path / "backup"
    settings = settings_of(objects)
    node = nodes.start("full", SPRAWL_STORAGE_DISK_MAX_SIZE=str(_DISK_BYTES), **settings)
    publisher = Publisher(node)
    rounds = 0
    # The backup starts on a disk that the later messages cannot fit in without an upload.
    while rounds < 10 or metric(node, "sprawl_disk_used_bytes") < _DISK_BYTES * 2 // 3:
        rounds += 1
        assert rounds < 100, "the disk never fills"
        if rounds > 10:
            # Uploads free room for the log's recent growth, so only a slow publisher fills the disk.
            time.sleep(CLOUD_GROWTH_PERIOD_S / 2)
        publisher.publish(_DISK_BYTES // (16 if rounds > 10 else 8))
        # Seal a window, so that an upload frees only part of the disk.
        httpx.post(
            f"{node.url}/store/tiers", json={"topic": _TOPICS[0], "tier": "disk"}, timeout=60
        ).raise_for_status()
    acknowledged = {topic: len(texts) for topic, texts in publisher.sent.items()}
    pages, batches = [], BackupClient.batches

    def slow_batches(client):
        """Stall after the first page, while new messages push the oldest off the disk."""
        for page in batches(client):
            pages.append(page)
            yield page
            if len(pages) == 1:
                publisher.publish(
                    _DISK_BYTES * 5 // 4 if is_overtaken_entirely else _DISK_BYTES // 3
                )

    monkeypatch.setattr(BackupClient, "batches", slow_batches)
    monkeypatch.setattr("sprawl.backup.create._BACKUP_ATTEMPTS_MAX", 1)
    clock = SystemClock()
    create_backup(node.url, backup, Progress(len, clock), clock, skip_damaged=False)
    assert pages[0].entries
    assert pages[1].watermarks
    assert bool(pages[1].entries) != is_overtaken_entirely
    node.kill()
    shutil.rmtree(objects)

    restored = nodes.make("restored", **settings)
    restore_and_start(restored, backup, *bucket_options(objects))
    for topic, texts in publisher.sent.items():
        for text in texts[: acknowledged[topic] : 20]:
            retry = publish(restored, topic, text, headers={"Idempotency-Key": text[:32]})
            assert retry.json()["duplicate"]
        store(restored, topic, "new")
        assert payloads(restored, topic) == [*texts[: acknowledged[topic]], "new"]
    move_to("cloud", restored, _TOPICS[0])
    sprawlctl("tier", "verify", *bucket_options(objects))
    stored_count = sum(acknowledged.values()) + len(_TOPICS)
    manifests = map(Path.read_bytes, objects.glob(f"{BUCKET}/sprawl/*/{MANIFESTS_PREFIX}*/*"))
    counts = [one.records for manifest in manifests for one in SegmentManifest(manifest).partitions]
    assert sum(counts) == stored_count, "the bucket has each message once"


def test_the_retry_of_a_cluster_backup_is_not_overtaken(nodes, tmp_path):
    objects, backup = tmp_path / "objects", tmp_path / "backup"
    settings = settings_of(objects)
    cluster = start_sharded(nodes, 3, SPRAWL_STORAGE_DISK_MAX_SIZE=str(_DISK_BYTES), **settings)
    publisher, steps = Publisher(cluster[0]), []

    def overtake(step, fields):
        """Publish more than the disk holds before each attempt reads the log."""
        if step == "begin" and not fields:
            steps.clear()
            publisher.publish(1 << 20)
        elif fields.get("database") == "log" and not steps:
            steps.append(step)
            publisher.publish_until_blocked(_DISK_BYTES * 3 // 2)

    retries = create_backup_with_hook(cluster[0], backup, overtake)
    assert sum("a full disk tier moved" in line for line in retries) == 1, retries
    acknowledged = {topic: list(texts) for topic, texts in publisher.sent.items()}
    publisher.publish(1 << 20)
    for node in cluster:
        node.kill()

    restored = nodes.make("restored", **settings)
    restore_and_start(restored, backup, *bucket_options(objects))
    assert {topic: payloads(restored, topic) for topic in _TOPICS} == acknowledged
