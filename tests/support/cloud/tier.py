"""Cloud tier settings and fixtures for real nodes, and restores from their bucket."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from sprawl.cloud.store.location import StoreLocation
from tests.support.api.tiers import ask, post, tiers
from tests.support.cloud import servers
from tests.support.cloud.behaviours import server_of
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.polling import until

KINDS = [
    "folder",
    pytest.param("minio", marks=pytest.mark.needs("minio")),
    pytest.param("s3s", marks=pytest.mark.needs("s3s-fs")),
]


@pytest.fixture(scope="module")
def minio_place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreLocation]:
    with servers.minio(tmp_path_factory.mktemp("minio")) as place:
        yield place


@pytest.fixture(scope="module")
def s3s_place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreLocation]:
    with servers.s3s(tmp_path_factory.mktemp("s3s") / "server") as place:
        yield place


@pytest.fixture(scope="module")
def seaweedfs_place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoreLocation]:
    with servers.seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as place:
        yield place


@pytest.fixture
def cloud(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[dict[str, str]]:
    """Provide cloud tier settings with a dedicated bucket."""
    bucket = servers.new_bucket()
    if kind == "folder":
        yield settings_of(f"file://{tmp_path}/objects", bucket)
        return
    with server_of(kind, request) as place:
        yield settings_of(place.url, bucket, place.access_key, place.secret_key)


def settings_of(endpoint: str, bucket: str, access: str = "", secret: str = "") -> dict[str, str]:
    keys = {"MINIO_ACCESS_KEY": access, "MINIO_SECRET_KEY": secret} if access else {}
    return {
        "SPRAWL_STORAGE_CLOUD_ENABLED": "true",
        "MINIO_ENDPOINT": endpoint,
        "SPRAWL_STORAGE_CLOUD_BUCKET": bucket,
        **keys,
    }


def to_cloud(node: NodeProcess, topic: str) -> None:
    """Move the topic to the cloud tier and wait until reads are served from there."""
    response = post(node, "/store/tiers", {"topic": topic, "tier": "cloud"})
    assert response.json() == {"status": "success", "tier": "cloud", "topic": topic}

    def is_there() -> bool:
        held = [p["tiers"] for p in ask(node, f"/v1/topics/{topic}")["partitions"]]
        return not any(h["memory"]["messages"] or h["disk"]["messages"] for h in held)

    until(is_there, f"{topic} is in the cloud tier")
    # Messages count as cloud messages a few commits before their local window is deleted. Until
    # then, reads use the window.
    until(lambda: not tiers(node)["disk"]["bytes"], "all windows are deleted")


def restored(cloud: dict[str, str], path: Path, port: int) -> dict[str, Any]:
    done = ctl_tier(
        cloud,
        "restore",
        "--take-over",
        "--hide-partial-transactions",
        "--path",
        str(path),
        "--bindPort",
        str(port),
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert isinstance(found, dict)
    return found


def node_in_directory(node: NodeProcess, path: Path) -> NodeProcess:
    """Start a node with the same settings and a different directory."""
    return NodeProcess(path, path.with_suffix(".log"), node.settings)
