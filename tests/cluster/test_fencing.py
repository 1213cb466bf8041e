"""Clusters started from copies of their directories never cost the original any data.

Nodes run the janitor every second and with no grace period, so only fencing protects the bucket.
"""

import json
import shutil
from pathlib import Path

import httpx
import pytest

from tests.cluster.conftest import Nodes, ask, payloads, store, until, until_all_vote
from tests.cluster.test_cloud_replicas import restore
from tests.cluster.test_two_nodes import ctl
from tests.contract.test_cloud_tier import settings_of as s3_settings
from tests.contract.test_tier_restore import tier
from tests.faults.bucket import BUCKET, settings_of
from tests.faults.node import NodeProcess
from tests.unit.cloud import servers

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def objects(tmp_path: Path) -> Path:
    return tmp_path / "objects"


@pytest.fixture
def make(nodes: Nodes, objects: Path):
    def make_node(name, *seeds, copy_of=None, **settings):
        node = nodes.make(name, *seeds, **settings_of(objects) | settings)
        node.program = "fast-janitor"
        if copy_of is not None:
            # A node uses the subdirectory that is named after its cluster port.
            shutil.copytree(copy_of.directory, node.directory / str(node.bind_port))
            node.settings.update(copy_of.settings)
        return node

    return make_node


def cloud(node: NodeProcess):
    return ask(node, "/v1/tiers")["tiers"][-1]


def wait_for(state: str, *nodes: NodeProcess) -> None:
    until(lambda: all(cloud(node)["state"] == state for node in nodes))


def request_move(node: NodeProcess) -> httpx.Response:
    return httpx.post(f"{node.url}/store/tiers", json={"topic": "a", "tier": "cloud"}, timeout=60)


def upload(node: NodeProcess, payload: str, segments: int) -> None:
    """Publish one message and wait until it is in the bucket as the given segment."""
    store(node, "a", payload)
    until(lambda: request_move(node).is_success and cloud(node)["segments"] == segments)
    endpoint = node.settings["MINIO_ENDPOINT"]
    if endpoint.startswith("file://"):
        top = Path(endpoint.removeprefix("file://"), BUCKET, cloud(node)["prefix"])
        until(
            lambda: (
                sum(p.read_text().count(".parquet") for p in top.glob("_sprawl/inventory/*"))
                == segments
            )
        )


def contents(folder: Path, pattern: str = "*") -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob(pattern) if path.is_file()}


def fork(node: NodeProcess) -> str:
    done = ctl(node, "tier", "fork", "-o", "json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["prefix"]


def verified_records(node: NodeProcess) -> int:
    done = tier(node.settings, "verify", "--cluster", cloud(node)["prefix"].split("/")[1])
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["records"]


def start_all(nodes) -> None:
    for node in nodes:
        node.spawn()
    for node in nodes:
        until(node.is_ready, 120)


def stopped_original_and_copy(make, **settings):
    live = make("live", **settings)
    live.start()
    upload(live, "1", 1)
    live.stop()
    return live, make("copy", copy_of=live)


@pytest.mark.parametrize("has_generations", [True, pytest.param(False, marks=pytest.mark.long)])
def test_stale_copy_is_fenced_and_changes_nothing(make, objects, has_generations):
    live, copy = stopped_original_and_copy(make)
    live.start()
    upload(live, "2", 2)
    live.stop()
    if not has_generations:
        # Earlier versions write none.
        shutil.rmtree(next(objects.rglob("owner")))
    before = contents(objects)
    copy.start()
    wait_for("fenced", copy)
    store(copy, "a", "diverged")
    assert request_move(copy).status_code == 503
    assert payloads(copy, "a") == ["1", "diverged"]
    copy.stop()
    assert "sprawlctl tier fork" in copy.log.read_text()
    assert contents(objects) == before


@pytest.mark.long
def test_three_stale_copies_can_fork_and_the_newer_data_can_be_adopted(make, objects):
    first = make("a")
    cluster = [first, make("b", first), make("c", first)]
    for node in cluster:
        node.start()
    until(lambda: all(len(row["replicas"]) == 3 for row in ask(first, "/v1/slots")["slots"]))
    until_all_vote(cluster)
    upload(first, "1", 1)
    for node in cluster:
        node.stop()
        shutil.copytree(node.directory, node.directory.with_suffix(".copy"))
    start_all(cluster)
    upload(first, "2", 2)
    upload(first, "3", 3)
    old_prefix = cloud(first)["prefix"]
    for node in cluster:
        node.stop()
        assert "fenced" not in node.log.read_text()
        shutil.rmtree(node.directory)
        node.directory.with_suffix(".copy").rename(node.directory)
    before = contents(objects / BUCKET / old_prefix)
    adopter = make("adopter")
    restore(adopter)

    start_all(cluster)
    wait_for("fenced", *cluster)
    status = ctl(first, "tier", "status").stdout
    assert all(text in status for text in ("fenced", "tier fork", "tier restore"))
    leads = {m["node_id"]: m["leads"] for m in ask(first, "/v1/cluster")["members"]}
    follower, _, coordinator = sorted(cluster, key=lambda node: leads[node.name])
    new_prefix = fork(follower)
    wait_for("ok", *cluster)
    assert {cloud(node)["prefix"] for node in cluster} == {new_prefix} != {old_prefix}
    upload(follower, "forked", 2)
    until_all_vote(cluster)
    coordinator.kill()
    until(lambda: payloads(follower, "a") == ["1", "forked"])
    upload(follower, "after failover", 3)
    coordinator.start()
    assert payloads(coordinator, "a") == ["1", "forked", "after failover"]
    assert verified_records(coordinator) == 3
    assert contents(objects / BUCKET / old_prefix) == before
    for node in cluster:
        node.kill()

    adopter.start()
    upload(adopter, "4", 4)
    assert payloads(adopter, "a") == ["1", "2", "3", "4"]


@pytest.mark.long
@pytest.mark.parametrize("starts_first", ["live", "copy"])
def test_up_to_date_copy_loses_to_the_original(make, objects, starts_first):
    live, copy = stopped_original_and_copy(make)
    before = contents(objects, "*.parquet")
    if starts_first == "live":
        live.start()
    copy.start()
    store(copy, "a", "drill")
    retention = {"retention": {"count": 1}}
    assert httpx.put(f"{copy.url}/v1/topics/a", json=retention, timeout=60).is_success
    until(lambda: payloads(copy, "a") == ["drill"])
    assert httpx.delete(f"{copy.url}/v1/topics/a", timeout=60).is_success
    if starts_first == "copy":
        until(lambda: any(objects.rglob("probe")))
        live.start()
    wait_for("fenced", copy)
    assert contents(objects, "*.parquet") == before
    upload(live, "2", 2)
    assert payloads(live, "a") == ["1", "2"]
    assert "is fenced" not in live.log.read_text()
    assert "is not fenced" in ctl(live, "tier", "fork").stderr


@pytest.mark.long
@pytest.mark.needs("minio")
def test_moved_directory_takes_over_and_the_original_can_fork(make, tmp_path):
    (tmp_path / "minio").mkdir()
    with servers.minio(tmp_path / "minio") as place:
        settings = s3_settings(place.url, BUCKET, place.access_key, place.secret_key)
        live, copy = stopped_original_and_copy(make, **settings)
        copy.start()
        upload(copy, "moved", 2)
        live.start()
        wait_for("fenced", live)
        prefix = fork(live)
        live.kill()
        live.start()
        upload(live, "forked", 2)
        assert cloud(live)["prefix"] == prefix != cloud(copy)["prefix"]
        assert payloads(live, "a") == ["1", "forked"]
        assert payloads(copy, "a") == ["1", "moved"]
        assert verified_records(live) == verified_records(copy) == 2


@pytest.mark.long
def test_restore_from_the_bucket_does_not_displace_a_running_cluster(make):
    live, drill = make("live"), make("drill")
    live.start()
    upload(live, "1", 1)
    restore(drill)
    drill.start()
    wait_for("fenced", drill)
    upload(live, "2", 2)
    fork(drill)
    upload(drill, "drill", 2)
    assert payloads(drill, "a") == ["1", "drill"]
    assert payloads(live, "a") == ["1", "2"]
    assert verified_records(live) == verified_records(drill) == 2
