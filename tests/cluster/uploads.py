"""Upload topic ``a`` to the bucket, and fork, verify and restore that bucket."""

import json
from pathlib import Path

import httpx

from sprawl._native import SegmentManifest
from sprawl.cloud.store.bucket_reader import Bucket, choose_cluster
from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.location import parse_location
from sprawl.errors import ObjectDamaged
from sprawl.node.data.restore import restore_directory
from sprawl.system.clock import SystemClock
from tests.support.api.calls import ask, store
from tests.support.cloud.queries import BUCKET
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sprawlctl import ctl, ctl_tier
from tests.support.polling import until


def cloud_status(node: NodeProcess):
    return ask(node, "/v1/tiers")["tiers"][-1]


def until_cloud_state(state: str, *nodes: NodeProcess) -> None:
    until(lambda: all(cloud_status(node)["state"] == state for node in nodes))


def request_move(node: NodeProcess) -> httpx.Response:
    return httpx.post(f"{node.url}/store/tiers", json={"topic": "a", "tier": "cloud"}, timeout=60)


def upload(node: NodeProcess, payload: str, segments: int) -> None:
    """Publish one message and wait until it is in the bucket as the given segment."""
    store(node, "a", payload)
    upload_stored(node, segments)


def upload_stored(node: NodeProcess, segments: int) -> None:
    """Upload the stored messages, and wait until the bucket has that many segments."""
    until(lambda: request_move(node).is_success and cloud_status(node)["segments"] == segments)
    endpoint = node.settings["MINIO_ENDPOINT"]
    if endpoint.startswith("file://"):
        top = Path(endpoint.removeprefix("file://"), BUCKET, cloud_status(node)["prefix"])
        until(
            lambda: (
                sum(p.read_text().count(".parquet") for p in top.glob("_sprawl/inventory/*"))
                == segments
            )
        )


def fork(node: NodeProcess) -> str:
    done = ctl(node, "tier", "fork", "-o", "json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["prefix"]


def verified_records(node: NodeProcess) -> int:
    done = ctl_tier(
        node.settings, "verify", "--cluster", cloud_status(node)["prefix"].split("/")[1]
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["records"]


def restore(node: NodeProcess) -> None:
    """Restore the directory of a new node from its bucket."""
    settings, clock = node.settings, SystemClock()
    endpoint, name = settings["MINIO_ENDPOINT"], settings["SPRAWL_STORAGE_CLOUD_BUCKET"]
    store = FolderStore(parse_location(endpoint, bucket=name, region=""))

    def fault(key: str, why: str) -> None:
        raise ObjectDamaged(f"{key}: {why}")

    restore_directory(
        Bucket(store, choose_cluster(store, clock, "", endpoint), clock),
        str(node.directory),
        bind_port=node.bind_port,
        node_id="",
        version="1",
        clock=clock,
        fault=fault,
        partial_transactions="hide",
    )


def move(coordinator: NodeProcess, objects: Path, count: int) -> None:
    """Wait until the messages are in the bucket and the coordinator has recorded the upload."""

    def is_moved() -> bool:
        httpx.post(
            f"{coordinator.url}/store/tiers", json={"topic": "a", "tier": "cloud"}, timeout=60
        )
        # The trash has the manifests of uploads that a new epoch aborted.
        paths = objects.glob("*/sprawl/*/_sprawl/manifest/*/*")
        copies = [path.read_bytes() for path in paths]
        tiers = {tier["tier"]: tier for tier in ask(coordinator, "/v1/tiers")["tiers"]}
        return (tiers["cloud"]["segments"], count) == (
            len(copies),
            sum(SegmentManifest(copy).records for copy in copies),
        )

    until(is_moved)
