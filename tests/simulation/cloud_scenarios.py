"""Scripted runs of uploads that meet failovers, cleanups and a faulty bucket."""

import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.backup.archive import digest_of, segment_digest
from sprawl.cloud.store.layout import DATA_PREFIX, MANIFESTS_PREFIX, TOPICS_PREFIX
from sprawl.errors import SprawlError
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNode, SimulatedNodes
from tests.support.polling import until

_TOPIC: Final = "/v1/topics/orders"
_PARTITIONS: Final = range(6)
# Longer than the interval of the bucket's cleanup.
_CLEANUP_S: Final = 25


class _Uploads:
    """Nodes with a bucket, and one local message in each partition of their only topic."""

    def __init__(self, nodes: SimulatedNodes, folder: Path, node_count: int) -> None:
        self._nodes: Final = nodes
        self._bucket: Final = folder / "bucket"
        self.deployment: Final = Deployment(nodes, node_count, self._bucket, 0)
        self.deployment.call("PUT", _TOPIC, {"partitions": len(_PARTITIONS)})
        for partition in _PARTITIONS:
            self.deployment.call("POST", f"{_TOPIC}/messages?partition={partition}", content="m")

    def request(self) -> None:
        """Request an upload, without waiting for it."""
        body = {"topic": "orders", "tier": "cloud"}
        self.deployment.try_once("POST", "/store/tiers", self.deployment.running[0], 0.2, json=body)

    def stall_at(self, node: SimulatedNode, method: str, prefix: str, until_s: float) -> None:
        """Start an upload, and stall a node's worker from its first such request to ``until_s``."""
        buckets, scheduler, keys = self._nodes.buckets, self._nodes.scheduler, []

        def on_request(name: str, key: str) -> None:
            is_wanted = name == method and f"/{prefix}" in key and not keys
            if is_wanted and scheduler.current.name == node.name:
                keys.append(key)
                node.stall_worker(until_s - time.monotonic())

        buckets.on_request = on_request
        self.request()
        assert scheduler.run(10, keys.__len__), f"{node.name} uploads nothing"

    def problem(self) -> str:
        """Describe how the bucket differs from one intact copy of each message, or return ""."""
        (prefix,) = self._bucket.glob("*/sprawl/*")
        objects = set((prefix / DATA_PREFIX).rglob("*.parquet"))
        copies = Counter[int]()
        for path in (prefix / MANIFESTS_PREFIX).glob("*/[!.]*"):
            with suppress(SprawlError, FileNotFoundError):
                manifest = SegmentManifest(path.read_bytes())
                expected = segment_digest(manifest)
                if digest_of([(prefix / manifest.key).read_bytes()], like=expected) == expected:
                    objects.discard(prefix / manifest.key)
                    copies.update(span.partition_id[1] for span in manifest.partitions)
        if copies != dict.fromkeys(_PARTITIONS, 1):
            return f"the bucket has {[copies[one] for one in _PARTITIONS]} copies of the messages"
        return f"the bucket has {len(objects)} orphaned objects" if objects else ""

    def wait_until_complete(self) -> None:
        def is_complete() -> bool:
            self.request()
            return not self.problem()

        until(is_complete, self.problem, timeout_s=_CLEANUP_S, interval_s=2)

    def check_after(self, seconds: float) -> None:
        time.sleep(seconds)
        assert not self.problem(), self.problem()


def truncated_upload(nodes: SimulatedNodes, folder: Path) -> None:
    """A node repeats an upload of which the bucket has stored only a part."""
    uploads = _Uploads(nodes, folder, 1)
    nodes.buckets.truncation_rate = 1
    uploads.request()
    time.sleep(1)
    nodes.buckets.truncation_rate = 0
    uploads.wait_until_complete()


def crash_during_upload(nodes: SimulatedNodes, folder: Path) -> None:
    """The next coordinator deletes the objects of the upload that a crash has interrupted."""
    uploads = _Uploads(nodes, folder, 3)
    deployment = uploads.deployment
    uploads.stall_at(deployment.nodes[2], "has_content", DATA_PREFIX, time.monotonic() + 60)
    for node in deployment.nodes:
        deployment.stop(node, is_graceful=False)
    deployment.start_stopped()
    uploads.wait_until_complete()


def transfer_during_upload(nodes: SimulatedNodes, folder: Path) -> None:
    """New leaders upload the slots of a slow node, whose own upload is then not committed."""
    uploads = _Uploads(nodes, folder, 3)
    node = uploads.deployment.nodes[2]
    uploads.stall_at(node, "put", TOPICS_PREFIX, time.monotonic() + 8)
    time.sleep(2)
    uploads.deployment.call("POST", f"/v1/cluster/members/{node.name}:drain")
    time.sleep(6)
    uploads.wait_until_complete()


def two_leaders_upload(nodes: SimulatedNodes, folder: Path) -> None:
    """A deposed leader cannot commit its upload while its successor uploads the same slots."""
    uploads = _Uploads(nodes, folder, 3)
    _, successor, node = uploads.deployment.nodes
    resumes_s = time.monotonic() + 3.5
    uploads.stall_at(node, "put", TOPICS_PREFIX, resumes_s)
    time.sleep(0.7)
    uploads.deployment.call("POST", f"/v1/cluster/members/{node.name}:drain")
    uploads.stall_at(successor, "put", TOPICS_PREFIX, resumes_s)
    time.sleep(4)
    uploads.wait_until_complete()


def cleanup_during_upload(nodes: SimulatedNodes, folder: Path) -> None:
    """A cleanup keeps the objects of an upload in progress, and those of other leaders' slots."""
    uploads = _Uploads(nodes, folder, 3)
    node = uploads.deployment.nodes[2]
    uploads.stall_at(node, "has_content", DATA_PREFIX, time.monotonic() + _CLEANUP_S)
    time.sleep(_CLEANUP_S)
    uploads.wait_until_complete()
    uploads.check_after(_CLEANUP_S)


CLOUD_SCENARIOS: Final = {
    scenario.__name__: scenario
    for scenario in (
        *(truncated_upload, crash_during_upload, transfer_during_upload),
        *(two_leaders_upload, cleanup_during_upload),
    )
}
