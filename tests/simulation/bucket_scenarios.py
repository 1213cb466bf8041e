"""Scripted runs against a bucket that loses, archives or protects objects."""

import json
import os
import time
from pathlib import Path
from typing import Any, Final

from sprawl.cli.ctl.common.exits import TIMED_OUT
from sprawl.limits import CLOUD_RENEWAL_AGE_S
from sprawl.log.recovery.lost_entries import DELETED_CORRUPT_STATE
from sprawl.log.store.log_store import LogStore
from sprawl.system.clock import SystemClock
from tests.accounting.bucket_contents import cluster_objects, find_payloads
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes
from tests.support.polling import until

_SEGMENTS: Final = "data/*/*.parquet"


def _ctl(deployment: Deployment, *words: object, status: int = 0, node: int = 0) -> Any:
    url = deployment.nodes[node].url
    return deployment.sprawlctl("-n", url, *words, "-o", "json", status=status)


def _upload(deployment: Deployment, topic: str, count: int = 5, tag: str = "") -> list[str]:
    """Publish messages and move them to the bucket, which must have them at once."""
    payloads = [f"{topic}-{tag}{number}" for number in range(count)]
    for payload in payloads:
        deployment.call("POST", f"/v1/topics/{topic}/messages", content=payload)
    assert (
        json.loads(_ctl(deployment, "tier", "move", "--to", "cloud").stdout)["status"] == "success"
    )
    assert _stored(deployment, payloads) == set(payloads)
    return payloads


def _stored(deployment: Deployment, payloads: list[str]) -> set[str]:
    assert deployment.bucket is not None
    return set(find_payloads(cluster_objects(deployment.bucket, _SEGMENTS), payloads))


def _problems(deployment: Deployment) -> dict[str, str]:
    found = deployment.call("GET", "/v1/cluster?load=true")["problems"]
    return {one["code"]: one["detail"] for one in found}


def _wait_for_problem(deployment: Deployment, code: str, *, is_present: bool = True) -> None:
    until(lambda: (code in _problems(deployment)) == is_present, code, timeout_s=60, interval_s=1)


def _led_counts(deployment: Deployment) -> dict[str, int]:
    members = deployment.call("GET", "/v1/cluster")["members"]
    return {one["node_id"]: one["leads"] for one in members}


def _key_of(path: Path) -> str:
    return "sprawl/" + str(path).rpartition("/sprawl/")[2]


def missing_segment(nodes: SimulatedNodes, folder: Path) -> None:
    """``doctor`` names lost messages without a read, until the object returns or they are purged."""
    deployment = Deployment(nodes, 1, folder / "bucket", 0)
    deployment.call("PUT", "/v1/topics/jobs", {"partitions": 1})
    _upload(deployment, "jobs")
    (segment,) = cluster_objects(folder / "bucket", _SEGMENTS)
    segment.rename(folder / "lost")
    _wait_for_problem(deployment, "data_lost")
    time.sleep(1)
    deployment.stop(deployment.nodes[0], is_graceful=False)
    deployment.start_stopped()
    assert "data_lost" in _problems(deployment), "the restart has cleared the problem"
    report = _ctl(deployment, "doctor", status=1).stdout
    assert "topic jobs partition 0 offsets 0 to 4" in report and segment.name in report, report
    (folder / "lost").rename(segment)
    _wait_for_problem(deployment, "data_lost", is_present=False)

    deployment.call("PUT", "/v1/subscriptions/workers", {"topics": ["jobs"], "from": "earliest"})
    segment.unlink()
    _wait_for_problem(deployment, "data_lost")
    assert not deployment.call("POST", "/v1/subscriptions/workers:pull", {"wait_s": 2})["messages"]
    assert "Retention" not in _ctl(deployment, "doctor", status=1).stdout
    deployment.call("POST", "/v1/topics/jobs:purge", {})
    _wait_for_problem(deployment, "data_lost", is_present=False)


def expired_control_objects(nodes: SimulatedNodes, folder: Path) -> None:
    """A node and ``tier restore`` work without the marker, and then without generations too."""
    deployment = Deployment(nodes, 1, folder / "bucket", 0)
    payloads = _upload(deployment, "orders")
    (marker,) = cluster_objects(folder / "bucket", "_sprawl/history")
    content = marker.read_bytes()
    for patterns in ["history"], ["history", "owner/*", "metadata"]:
        deployment.stop(deployment.nodes[0], is_graceful=True)
        for pattern in patterns:
            for path in marker.parent.glob(pattern):
                path.unlink()
        deployment.start_stopped()
        assert marker.read_bytes() == content
        payloads += _upload(deployment, "orders", tag=f"{len(patterns)}-")

    deployment.stop(deployment.nodes[0], is_graceful=True)
    marker.unlink()
    restored = deployment.make_separate_node("restored")
    source = "--from", f"file://{marker.parents[3]}"
    target = "--path", restored.directory, "--bindPort", restored.bind_port
    deployment.sprawlctl("tier", "restore", "--take-over", *source, *target)
    restored.start()
    read = deployment.sprawlctl(
        "-n", restored.url, "sub", "orders", "--from", "earliest", "--end", "--skip-gaps"
    )
    assert all(payload in read.stdout for payload in payloads), read.stdout


def renewed_control_objects(nodes: SimulatedNodes, folder: Path) -> None:
    """An idle node writes a generation and its metadata again before a rule could expire them."""
    deployment = Deployment(nodes, 1, folder / "bucket", 0)
    _upload(deployment, "orders")
    time.sleep(40)
    (metadata,) = cluster_objects(folder / "bucket", "_sprawl/metadata")
    generations = sorted(metadata.parent.glob("owner/0*"))
    old_s = time.time() - CLOUD_RENEWAL_AGE_S
    for path in metadata, *generations:
        os.utime(path, (old_s, old_s))
    time.sleep(25)
    assert metadata.stat().st_mtime > old_s + CLOUD_RENEWAL_AGE_S
    assert max(metadata.parent.glob("owner/0*")).stat().st_mtime > old_s + CLOUD_RENEWAL_AGE_S
    metadata.unlink()
    until(metadata.exists, timeout_s=30, interval_s=1)


def archived_segment(nodes: SimulatedNodes, folder: Path) -> None:
    """``tier compact`` reports an archived segment, and erases and compacts the other topics."""
    deployment = Deployment(nodes, 1, folder / "bucket", 0)
    compacted = {"partitions": 1, "compaction": True, "min_compaction_lag_s": 0}
    for topic in "old-state", "state":
        deployment.call("PUT", f"/v1/topics/{topic}", compacted)

    def publish_values(topic: str) -> None:
        for value in "replaced", "current":
            _ctl(deployment, "pub", topic, f"{topic}-{value}", "--key", "k")

    publish_values("old-state")
    old = _upload(deployment, "old")
    nodes.buckets.archived.update(map(_key_of, cluster_objects(folder / "bucket", _SEGMENTS)))
    publish_values("state")
    new = _upload(deployment, "new")
    _wait_for_problem(deployment, "data_archived")
    for topic in "old", "new":
        deployment.call("POST", f"/v1/topics/{topic}:purge", {})
    failed = _ctl(deployment, "tier", "compact", "--timeout", "60s", status=1)
    assert "is archived" in failed.stdout, failed.stdout
    assert _stored(deployment, [*old, *new, "state-replaced"]) == set(old)
    assert "data_lost" not in _problems(deployment)

    nodes.buckets.archived.clear()
    _wait_for_problem(deployment, "data_archived", is_present=False)
    _ctl(deployment, "tier", "compact")
    assert not _stored(deployment, [*old, "old-state-replaced"])


def node_cannot_write(nodes: SimulatedNodes, folder: Path) -> None:
    """Each node in turn, the coordinator too, gives up its slots while it may not write."""
    deployment = Deployment(nodes, 3, folder / "bucket", 0)
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 12})

    for node in deployment.nodes:
        nodes.buckets.read_only_nodes.add(node.name)
        _upload(deployment, "orders", 24, f"{node.name}-")
        until(lambda name=node.name: not _led_counts(deployment)[name], timeout_s=30, interval_s=1)
        assert "cannot write" in _problems(deployment)["uploads_failing"]
        nodes.buckets.read_only_nodes.clear()
        until(
            lambda name=node.name: _led_counts(deployment)[name] > 1_000,
            timeout_s=120,
            interval_s=1,
        )

    # No transfer helps while no node may write.
    nodes.buckets.read_only_nodes.update(node.name for node in deployment.nodes)
    deployment.call("POST", "/v1/topics/orders/messages", content="waiting")
    timed_out = _ctl(
        deployment, "tier", "move", "--to", "cloud", "--timeout", "45s", status=TIMED_OUT
    )
    assert json.loads(timed_out.stdout)["status"] == "running"
    assert min(_led_counts(deployment).values()) > 1_000


def move_during_failover(nodes: SimulatedNodes, folder: Path) -> None:
    """``tier move`` waits for the slots that its node does not store, also across a failover."""
    deployment = Deployment(nodes, 4, folder / "bucket", 0)
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 16})
    payloads = _upload(deployment, "orders", 32) + [f"late-{number}" for number in range(32)]
    for payload in payloads[32:]:
        deployment.call("POST", "/v1/topics/orders/messages", content=payload)
    flush = deployment.call("POST", "/v1/tiers/cloud:flush")
    assert flush["state"] == "running"
    deployment.stop(deployment.nodes[3], is_graceful=False)

    def is_completed() -> bool:
        polled = deployment.call("POST", "/v1/tiers/cloud:flush", {"id": flush["id"]})
        return bool(polled["state"] == "completed")

    until(is_completed, timeout_s=90, interval_s=0.2)
    assert _stored(deployment, payloads) == set(payloads)


def incomplete_log_before_the_tier(nodes: SimulatedNodes, folder: Path) -> None:
    """When the tier is enabled, the peers upload instead of a node that has had corruption."""
    deployment = Deployment(nodes, 3, None, 0)
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 12})
    payloads = [f"before-{number}" for number in range(24)]
    for payload in payloads:
        deployment.call("POST", "/v1/topics/orders/messages", content=payload)
    suspect, deployment.bucket = deployment.nodes[0], folder / "bucket"
    for node in deployment.nodes:
        deployment.stop(node, is_graceful=True)
        node.settings |= {
            "SPRAWL_STORAGE_CLOUD_ENABLED": "true",
            "SPRAWL_S3_ENDPOINT": f"file://{deployment.bucket}",
        }
    with LogStore(suspect.directory, disk_bytes_max=0, is_new=False, clock=SystemClock()) as store:
        store.state.put({DELETED_CORRUPT_STATE: b"1"})
    for node in deployment.nodes:
        node.spawn()
    deployment.stopped.clear()
    until(lambda: _stored(deployment, payloads) == set(payloads), timeout_s=60, interval_s=1)
    deployment.wait_until_settled()

    def uploaded_bytes() -> int:
        return int(deployment.call("GET", "/v1/tiers", node=suspect)["tiers"][-1]["uploaded_bytes"])

    assert uploaded_bytes() == 0
    until(lambda: _led_counts(deployment)[suspect.name] > 1_000, timeout_s=120, interval_s=1)
    _upload(deployment, "orders", 24)
    assert uploaded_bytes() > 0


BUCKET_SCENARIOS: Final = (
    *(missing_segment, expired_control_objects, renewed_control_objects, archived_segment),
    *(node_cannot_write, move_during_failover, incomplete_log_before_the_tier),
)
