"""Clusters started from copies of their directories never cost the original any data.

Nodes run the janitor every second and with no grace period, so only fencing protects the bucket.
"""

import shutil
from pathlib import Path

import httpx
import pytest

from tests.cluster.uploads import (
    cloud_status,
    fork,
    request_move,
    restore,
    until_cloud_state,
    upload,
    verified_records,
)
from tests.support.api.calls import ask, payloads, store
from tests.support.cloud import servers
from tests.support.cloud.queries import BUCKET, settings_of
from tests.support.cloud.tier import settings_of as s3_settings
from tests.support.nodes.cluster import Nodes, until_all_vote
from tests.support.nodes.sharded import slot_rows, until_settled
from tests.support.nodes.sprawlctl import ctl
from tests.support.polling import until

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


def contents(folder: Path, pattern: str = "*") -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob(pattern) if path.is_file()}


def start_all(nodes) -> None:
    for node in nodes:
        node.spawn()
    for node in nodes:
        until(node.is_ready, timeout_s=120)


def stopped_original_and_copy(make, **settings):
    live = make("live", **settings)
    live.start()
    upload(live, "1", 1)
    live.stop()
    return live, make("copy", copy_of=live)


@pytest.mark.long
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
    until_cloud_state("fenced", copy)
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
    until_settled(cluster)
    upload(first, "1", 1)
    for node in cluster:
        node.stop()
        shutil.copytree(node.directory, node.directory.with_suffix(".copy"))
    start_all(cluster)
    upload(first, "2", 2)
    upload(first, "3", 3)
    old_prefix = cloud_status(first)["prefix"]
    for node in cluster:
        node.stop()
        assert "fenced" not in node.log.read_text()
        shutil.rmtree(node.directory)
        node.directory.with_suffix(".copy").rename(node.directory)
    before = contents(objects / BUCKET / old_prefix)
    adopter = make("adopter")
    restore(adopter)

    start_all(cluster)
    until_cloud_state("fenced", *cluster)
    status = ctl(first, "tier", "status").stdout
    assert all(text in status for text in ("fenced", "tier fork", "tier restore"))
    coordinator_id = until(lambda: slot_rows(first)[0]["leader"])
    follower, _, coordinator = sorted(cluster, key=lambda node: node.name == coordinator_id)
    new_prefix = fork(follower)
    until_cloud_state("ok", *cluster)
    assert {cloud_status(node)["prefix"] for node in cluster} == {new_prefix} != {old_prefix}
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
    until_cloud_state("fenced", copy)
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
        until_cloud_state("fenced", live)
        prefix = fork(live)
        live.kill()
        live.start()
        upload(live, "forked", 2)
        assert cloud_status(live)["prefix"] == prefix != cloud_status(copy)["prefix"]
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
    until_cloud_state("fenced", drill)
    upload(live, "2", 2)
    fork(drill)
    upload(drill, "drill", 2)
    assert payloads(drill, "a") == ["1", "drill"]
    assert payloads(live, "a") == ["1", "2"]
    assert verified_records(live) == verified_records(drill) == 2
