"""With a replicated cloud tier, each message is in the bucket once, whichever node uploads it."""

import signal
import subprocess
from pathlib import Path

import pytest

from tests.cluster.uploads import move, restore
from tests.support.api.calls import ask, payloads, publish, store
from tests.support.cloud.queries import settings_of
from tests.support.cloud.uploading_cluster import Moving
from tests.support.nodes.cluster import Nodes, until_both_replicate
from tests.support.nodes.process import StartFailed
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until


@pytest.mark.needs("duckdb")
@pytest.mark.timeout(900)
@pytest.mark.long
def test_leader_crashes_during_uploads_leave_each_message_in_the_bucket_once(
    nodes: Nodes, tmp_path: Path
) -> None:
    cluster = Moving(nodes, tmp_path, seed=1)
    for _ in range(2):
        cluster.publish(20)
        dead = cluster.kill_leader()
        cluster.publish(10)
        cluster.start(dead)
    cluster.wait_until_moved()
    cluster.wait_until_cleared()
    for topic, sent in cluster.acknowledged.items():
        assert cluster.read(topic) == sent
    nodes.close()
    count = sum(map(len, cluster.acknowledged.values()))
    assert cluster.in_bucket() == (count, count)


@pytest.mark.long
@pytest.mark.no_failover
def test_a_new_cluster_with_a_cloud_tier_replicates_immediately(
    nodes: Nodes, tmp_path: Path
) -> None:
    cloud = {
        "SPRAWL_STORAGE_CLOUD_ENABLED": "true",
        "MINIO_ENDPOINT": f"file://{tmp_path}/objects",
    }
    made = [nodes.make(name, **cloud) for name in ("one", "two", "three")]
    seeds = ",".join(f"127.0.0.1:{node.bind_port}" for node in made)
    for node in made:
        node.settings["SPRAWL_CLUSTER_SEEDS"] = seeds
        node.spawn()
    for node in made:
        until(node.is_ready)
    # Nothing was published: the cluster acquires the bucket on first contact.
    until(lambda: all(len(row["replicas"]) == 3 for row in ask(made[0], "/v1/slots")["slots"]))


@pytest.mark.long
def test_a_restore_fences_the_old_nodes_from_the_bucket(nodes: Nodes, tmp_path: Path) -> None:
    objects = tmp_path / "objects"
    settings = settings_of(objects)
    old = nodes.start("a", **settings)
    pair = old, nodes.start("b", old, **settings)
    until_both_replicate(pair)
    store(old, "a", "before")
    move(old, objects, 1)

    # A restored node that finds the bucket's current owner exits without changing anything.
    early = nodes.make("early", old, **settings)
    restore(early)
    old.signal(signal.SIGSTOP)
    early.spawn()
    with pytest.raises(subprocess.TimeoutExpired):
        early.wait(4)
    old.signal(signal.SIGCONT)
    assert early.wait(60) == 1
    assert "would lose them in the cluster" in early.log.read_text()
    # The cluster was paused and needs to elect a leader again.
    until(lambda: publish(old, "a", "and on").is_success)
    move(old, objects, 2)

    for node in pair:
        assert node.stop() == 0
    # This directory was restored before the last upload and has no record of it.
    early.settings["SPRAWL_CLUSTER_SEEDS"] = ""
    with pytest.raises(StartFailed, match="that are not in this log"):
        early.start()
    new = nodes.make("new", old, **settings)
    restore(new)
    new.start()
    joined = nodes.start("joined", new, **settings)
    until_both_replicate((new, joined))
    store(new, "a", "after")
    move(new, objects, 3)
    for node in pair:
        with pytest.raises(StartFailed, match="holds objects of another log"):
            node.start()
    assert payloads(joined, "a") == ["before", "and on", "after"]


@pytest.mark.long
def test_the_last_survivor_fences_abandoned_nodes_from_the_bucket(
    nodes: Nodes, tmp_path: Path
) -> None:
    objects = tmp_path / "objects"
    settings = settings_of(objects)
    last = nodes.start("a", **settings)
    others = [nodes.start(name, last, **settings) for name in ("b", "c")]
    until(lambda: all(len(row["replicas"]) == 3 for row in ask(last, "/v1/slots")["slots"]))
    until_settled([last, *others])
    store(last, "a", "before")
    move(last, objects, 1)
    for node in (last, *others):
        node.kill()
    (last.directory / "raft").rename(last.directory / "raft.lost")
    # The object store may have been on the lost machines.
    away = {"MINIO_ENDPOINT": "127.0.0.1:9", "MINIO_ACCESS_KEY": "a", "MINIO_SECRET_KEY": "secret"}
    last.settings.update(away)
    last.start()
    store(last, "a", "after")
    last.stop()
    last.settings.update(settings)
    last.start()
    move(last, objects, 2)
    for node in others:
        with pytest.raises(StartFailed, match="holds objects of another log"):
            node.start()
    new = nodes.start("new", last, **settings)
    until_both_replicate((last, new))
    assert payloads(new, "a") == ["before", "after"]


@pytest.mark.long
def test_the_last_survivor_does_not_bootstrap_without_its_cloud_data(
    nodes: Nodes, tmp_path: Path
) -> None:
    objects = tmp_path / "objects"
    settings = settings_of(objects)
    lost = nodes.start("a", **settings)
    last = nodes.start("b", lost, **settings)
    until_both_replicate((lost, last))
    store(lost, "a", "before")
    last.stop()
    store(lost, "a", "without it")
    move(lost, objects, 2)
    lost.kill()
    (last.directory / "raft").rename(last.directory / "raft.lost")
    last.settings["SPRAWL_CLUSTER_SEEDS"] = ""
    with pytest.raises(StartFailed, match="that are not in this log"):
        last.start()
    new = nodes.make("new", **settings)
    restore(new)
    new.start()
    assert payloads(new, "a") == ["before", "without it"]
