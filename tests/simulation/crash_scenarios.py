"""Scripted runs in which a node stops during a resync, or during or after an upload."""

import shutil
import signal
import time
from itertools import count
from pathlib import Path
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.store.layout import DATA_PREFIX, TOPICS_PREFIX
from sprawl.log.store.journal import JOURNAL_NAME
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNode, SimulatedNodes
from tests.support.api.backlogs import Broker, assert_each_once, drain, jobs_of
from tests.support.api.calls import ask, call, payloads, store
from tests.support.api.cluster_status import starts
from tests.support.api.tiers import metric, offsets, publish, tiers, to_disk
from tests.support.cloud.queries import BUCKET, settings_of
from tests.support.cloud.transactions import request_upload, start_producer, until_uploaded
from tests.support.nodes.sharded import leader_first
from tests.support.polling import until


def _make_stale(node: SimulatedNode, witness: SimulatedNode) -> None:
    """Stop a node, and replace its directory with a copy from before its last start."""
    before = starts(node)[node.name]
    node.kill()
    copy = shutil.copytree(node.directory, node.directory.with_suffix(".copy"), symlinks=True)
    node.start()
    until(lambda: starts(witness)[node.name] > before)
    node.kill()
    shutil.rmtree(node.directory)
    copy.rename(node.directory)


def crash_during_a_resync(nodes: SimulatedNodes, _: Path) -> None:
    """A node with a stale disk archives it once and rejoins, whichever rename it crashes after."""
    deployment, sent = Deployment(nodes, 3, None, 0), []
    node, witness, third = deployment.nodes
    archive = node.directory / "old.1"

    def has_rejoined() -> bool:
        return archive.exists() and "resync" not in (node.directory / "node.json").read_text()

    for renames_count in count(1):
        _make_stale(node, witness)
        node.kill_after_renames(renames_count)
        node.spawn()
        assert node.wait(60) == -signal.SIGKILL
        is_last = has_rejoined()
        sent.append(str(renames_count))
        store(witness, "t", sent[-1])
        node.spawn()
        until(has_rejoined, node.log.read_text, interval_s=0.5)
        deployment.wait_until_settled()
        assert list(node.directory.glob("old.*")) == [archive]
        assert {path.name for path in archive.iterdir()} == {"node.json", "raft", "log"}
        shutil.rmtree(archive)
        if is_last:
            break
    # From here on every ack needs the node.
    deployment.stop(witness, is_graceful=False)
    deployment.call(
        "POST", "/v1/topics/t/messages", content="last", headers={"Idempotency-Key": "k"}
    )
    assert payloads(node, "t") == payloads(third, "t") == [*sent, "last"]


def _start_with_bucket(nodes: SimulatedNodes, name: str, bucket: Path) -> SimulatedNode:
    node = nodes.make(name, SPRAWL_ENABLE_AI="false", **settings_of(bucket))
    node.start()
    return node


def _hold_commits(nodes: SimulatedNodes) -> set[str]:
    """Hold back the check of each upload's last object. Return the keys of those that wait."""
    keys = set[str]()

    def is_held(method: str, key: str) -> bool:
        if method == "has_content" and f"/{TOPICS_PREFIX}" in key:
            keys.add(key)
        return method == "has_content" and key in keys

    nodes.buckets.is_held = is_held
    return keys


def _release_commits(nodes: SimulatedNodes) -> None:
    nodes.buckets.is_held = lambda _method, _key: False


def _counts(node: SimulatedNode) -> tuple[int, ...]:
    """Return the number of messages in memory, on disk and in the bucket."""
    reported = ask(node, "/store")
    return tuple(reported[tier]["messages"] for tier in ("memory", "disk", "cloud"))


def crash_during_an_upload_commit(nodes: SimulatedNodes, folder: Path) -> None:
    """A restart applies the manifest records that are only in the log, without a new upload."""
    node = _start_with_bucket(nodes, "n0", folder / "bucket")
    call(node, "PUT", "topics/orders", partitions=5)
    publish(node, "orders", 100)
    publish(node, "payments", 10)
    held = _hold_commits(nodes)
    request_upload(node)
    until(held.__len__)
    journal = node.directory / "log" / JOURNAL_NAME
    before = journal.read_bytes()
    _release_commits(nodes)
    # The log's next commit has the manifest records.
    assert nodes.scheduler.run(10, lambda: journal.read_bytes() != before)
    # If the recovered state is not persisted yet, the next start recovers it again.
    for _ in range(2):
        node.kill()
        node.start()
        until(lambda: _counts(node) == (0, 0, 110), lambda: _counts(node))
        assert metric(node, "sprawl_cloud_uploaded_bytes_total") == 0
        assert tiers(node)["cloud"]["segments"] == 1
        assert len(payloads(node, "orders")) == 100
        assert offsets(node, "payments") == list(range(10))


def _topics(node: SimulatedNode) -> dict[str, object]:
    names = [topic["name"] for topic in ask(node, "/v1/topics")["topics"]]
    details = [ask(node, f"/v1/topics/{name}") for name in names]
    return {topic["name"]: (topic["topic_id"], topic["config"]) for topic in details}


def restore_after_an_uncommitted_upload(nodes: SimulatedNodes, folder: Path) -> None:
    """The objects of an uncommitted upload do not revert later changes in a restore."""
    node = _start_with_bucket(nodes, "first", bucket := folder / "bucket")
    call(node, "PUT", "topics/orders", partitions=1)
    call(node, "PUT", "subscriptions/removed", topics=["orders"])
    store(node, "orders", "committed")
    request_upload(node)
    until_uploaded(bucket, 1)
    store(node, "orders", "uncommitted")
    held = _hold_commits(nodes)
    request_upload(node)
    until(held.__len__)
    call(node, "DELETE", "subscriptions/removed")
    call(node, "PUT", "subscriptions/added", topics=["orders"])
    call(node, "POST", "subscriptions/added:seek", **{"from": "earliest"})
    call(node, "PUT", "topics/orders", ttl_s=86_400)
    call(node, "POST", "topics/orders:purge", below=[1])
    expected = _topics(node)
    assert tiers(node)["cloud"]["segments"] == 1
    assert node.stop() == 0
    _release_commits(nodes)

    node = nodes.make("restored", **settings_of(bucket))
    target = "--path", node.directory, "--bindPort", node.bind_port
    source = "--s3-endpoint", f"file://{bucket}", "--s3-bucket", BUCKET
    done = nodes.run_ctl("tier", "restore", "--take-over", *source, *target)
    assert done.returncode == 0, done.stderr
    node.start()
    assert _topics(node) == expected
    assert [one["name"] for one in ask(node, "/v1/subscriptions")["subscriptions"]] == ["added"]
    assert payloads(node, "orders") == ["uncommitted"]
    # A page can report only the gap that the purge left.
    pulled = until(lambda: call(node, "POST", "subscriptions/added:pull").json()["messages"])
    assert [message["payload"] for message in pulled] == ["uncommitted"]


def _uploaded_count(bucket: Path) -> int:
    paths = bucket.glob("*/sprawl/*/_sprawl/manifest/*/[0-9a-f]*")
    return sum(SegmentManifest(path.read_bytes()).records for path in paths)


def crash_with_deferred_slots(nodes: SimulatedNodes, folder: Path) -> None:
    """Uncommitted uploads beside an open transaction lead to no lost or duplicate message."""
    node = _start_with_bucket(nodes, "n0", bucket := folder / "bucket")
    call(node, "PUT", "topics/orders", partitions=1)
    assert not (producer := start_producer([node], 2)).send("orders", "committed")

    def publish_and_upload(payload: str, *topics: str) -> None:
        for topic in topics:
            store(node, topic, payload)
        request_upload(node)

    publish_and_upload("a", "orders", "payments")
    until_uploaded(bucket, 1)
    _hold_commits(nodes)
    publish_and_upload("b", "orders", "payments")
    # This window is complete, although the earlier ones are not.
    publish_and_upload("c", "payments")
    until(lambda: _uploaded_count(bucket) == 3, lambda: _uploaded_count(bucket))
    node.kill()
    _release_commits(nodes)
    node.start()
    assert not producer.commit()
    until(lambda: request_upload(node) or _counts(node) == (0, 0, 6), lambda: _counts(node))
    until_uploaded(bucket, 6)
    assert tiers(node)["cloud"]["state"] == "ok"
    assert payloads(node, "orders") == ["committed", "a", "b"]
    assert payloads(node, "payments") == ["a", "b", "c"]
    done = nodes.run_ctl(
        "tier", "verify", "--s3-endpoint", f"file://{bucket}", "--s3-bucket", BUCKET
    )
    assert done.returncode == 0, done.stdout + done.stderr


def failover_with_overlapping_tiers(nodes: SimulatedNodes, folder: Path) -> None:
    """A new leader whose disk begins inside a segment schedules each delayed job once."""
    # Each node seals a window ten seconds after its previous one.
    settings = {"SPRAWL_STORAGE_MEMORY_TO_DISK_AGE": "20", "SPRAWL_STORAGE_DISK_TO_CLOUD_AGE": "20"}
    deployment = Deployment(nodes, 3, bucket := folder / "bucket", 0, settings=settings)
    leader, *followers = leader_first(deployment.nodes, "jobs")
    broker = Broker(followers[0], "jobs", "jobs", leader.kill)
    queue, ids = broker.subscribe(), []
    # A new leader reloads the schedule at once if a job is due within ten minutes.
    jobs = [job | {"delay_s": 590} for job in jobs_of([None], 30)]
    assert queue.pull(wait_s=4) == []
    # This makes all nodes seal at once.
    store(leader, "other", "m")
    to_disk(leader, "jobs")
    time.sleep(4)
    ids += broker.publish(jobs[:10])
    time.sleep(0.2)
    # Unlike a tier move, a compaction seals a window on only one node.
    for node in followers:
        deployment.call("POST", "/store/compact", node=node)
    ids += broker.publish(jobs[10:20])
    time.sleep(8)
    ids += broker.publish(jobs[20:])
    until(lambda: _uploaded_count(bucket) > 1, interval_s=0.5)
    time.sleep(2)
    nodes.buckets.is_held = lambda method, key: method == "put" and f"/{DATA_PREFIX}" in key
    # The segment has offsets 0 to 19, and the followers keep their window with 10 to 29.
    assert _uploaded_count(bucket) == 1 + 20, _uploaded_count(bucket)
    until(
        lambda: to_disk(leader, "jobs") or all(_counts(node)[2] > 1 for node in followers),
        interval_s=1,
    )
    assert [_counts(node) for node in followers] == [(0, 20, 1 + 10)] * 2
    assert queue.pull() == []
    assert leader.stop() == 0

    ask(queue.node, queue.path)
    assert queue.pull(wait_s=3) == []
    assert queue.stat("delayed") == 30
    for message_id in ids[::2]:
        assert call(queue.node, "POST", f"messages/{message_id}:cancel").json()["cancelled"]
    for message_id in ids[1::2]:
        call(queue.node, "POST", f"messages/{message_id}:promote")
    assert_each_once(drain(queue), jobs[1::2])
    assert (queue.stat("delayed"), queue.stat("lost")) == (0, 0)


CRASH_SCENARIOS: Final = {
    scenario.__name__: scenario
    for scenario in (
        *(crash_during_a_resync, crash_during_an_upload_commit),
        *(restore_after_an_uncommitted_upload, crash_with_deferred_slots),
        failover_with_overlapping_tiers,
    )
}
