"""A rehearsal leaves production alone, and a takeover leaves the original's messages readable."""

import json
import socket
import time
from contextlib import closing

import httpx
import pytest
from confluent_kafka import Producer

from sprawl.cloud.store.location import parse_location
from sprawl.cloud.store.objects import Deadline
from sprawl.cloud.store.worker import open_store
from sprawl.errors import ObjectExists
from sprawl.system.clock import SystemClock
from tests.support.api.backups import create_backup, restore_and_start, sprawlctl
from tests.support.api.calls import ask, call, payloads, store
from tests.support.api.tiers import publish
from tests.support.cloud.behaviours import OTHER_STORES
from tests.support.cloud.tier import (
    KINDS,
    cloud,
    minio_place,
    node_in_directory,
    s3s_place,
    seaweedfs_place,
    to_cloud,
)
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import StartFailed
from tests.support.nodes.sprawlctl import ctl_tier
from tests.support.polling import until
from tests.support.ports import free_ports
from tests.support.programs.push_receiver import OK, Receiver

__all__ = ["cloud", "minio_place", "s3s_place", "seaweedfs_place"]  # fixtures

pytestmark = pytest.mark.long


@pytest.fixture
def nodes(tmp_path):
    with closing(Nodes(tmp_path)) as created:
        yield created


def open_bucket(cloud):
    place = parse_location(
        cloud["MINIO_ENDPOINT"],
        bucket=cloud.get("SPRAWL_STORAGE_CLOUD_BUCKET", "sprawl-messages"),
        region="",
        access_key=cloud.get("MINIO_ACCESS_KEY", ""),
        secret_key=cloud.get("MINIO_SECRET_KEY", ""),
    )
    return closing(open_store(place))


def list_bucket(cloud):
    with open_bucket(cloud) as bucket:
        return bucket.page("sprawl/", Deadline(SystemClock(), 60))


def test_only_a_real_restore_calls_webhooks_and_its_ids_are_new(nodes, tmp_path):
    def received(count):
        until(lambda: len(receiver.requests) == count)
        return [request.headers["webhook-id"] for request in receiver.requests]

    def last_backup_s():
        text = httpx.get(f"{node.url}/metrics", headers={"Accept": "text/plain"}).text
        name = "sprawl_last_backup_timestamp_seconds "
        return next(float(line.split()[1]) for line in text.splitlines() if line.startswith(name))

    settings, backup, started_s = (
        {"SPRAWL_PUSH_ALLOW": "127.0.0.1"},
        tmp_path / "backup",
        time.time(),
    )
    node = nodes.start("original", **settings)
    with Receiver(lambda _: OK) as receiver:
        call(node, "PUT", "topics/t", partitions=1)
        call(node, "PUT", "subscriptions/hook", topics=["t"], push={"url": receiver.url()})
        assert last_backup_s() == 0 and ask(node, "/v1/node")["last_backup"] is None
        create_backup(node, backup)
        node.kill()
        node.start()
        assert started_s - 1 <= last_backup_s() <= time.time()
        assert ask(node, "/v1/node")["last_backup"]
        store(node, "t", "lost")
        received(1)
        node.kill()

        drill = nodes.make("drill", node, SPRAWL_PROCESSES="2", **settings)
        restore_and_start(drill, backup, "--rehearse")
        assert "starting 2 processes" not in drill.log.read_text()
        assert ask(drill, "/v1/subscriptions/hook")["paused"]
        sprawlctl("subscription", "resume", "hook", "-n", drill.url)
        store(drill, "t", "drill")
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", drill.bind_port))

        paused = restore_and_start(nodes.make("paused", **settings), backup, "--pause-webhooks")
        store(paused, "t", "paused")
        real = restore_and_start(nodes.make("real", **settings), backup)
        store(real, "t", "real")
        received(2)
        sprawlctl("subscription", "resume", "hook", "-n", paused.url)
        assert len(set(received(3))) == 3
        assert receiver.texts == ["lost", "real", "paused"]


def test_a_rehearsal_neither_advertises_production_nor_writes_its_audit_file(nodes, tmp_path):
    audit, ports = tmp_path / "audit.jsonl", free_ports(2)
    shared = {
        "SPRAWL_AUDIT_FILE": str(audit),
        "SPRAWL_KAFKA_ADVERTISE_ADDR": f"127.0.0.1:{ports[0]}",
    }
    original = nodes.start("original", SPRAWL_KAFKA_PORT=str(ports[0]), **shared)
    call(original, "PUT", "topics/t", partitions=1)
    create_backup(original, backup := tmp_path / "backup")
    drill = nodes.make("drill", SPRAWL_KAFKA_PORT=str(ports[1]), **shared)
    restore_and_start(drill, backup, "--rehearse")

    producer = Producer({"bootstrap.servers": f"127.0.0.1:{ports[1]}"})
    producer.produce("t", b"test")
    assert producer.flush(60) == 0
    assert (payloads(drill, "t"), payloads(original, "t")) == (["test"], [])
    call(drill, "PUT", "topics/only-in-the-drill", partitions=1)
    assert drill.stop() == original.stop() == 0
    assert audit.read_text() and "only-in-the-drill" not in audit.read_text()


def test_doctor_and_cluster_report_a_rehearsal(nodes, tmp_path):
    original = nodes.start("original")
    create_backup(original, backup := tmp_path / "backup")
    drill = restore_and_start(nodes.make("drill"), backup, "--rehearse")
    for node in original, drill:
        note, is_drill = "this is a restore rehearsal", node is drill
        assert ask(node, "/v1/cluster").get("rehearsal", False) == is_drill
        assert (note in sprawlctl("doctor", "-n", node.url).stdout) == is_drill
        listed = sprawlctl("cluster", "-n", node.url, "-o", "json")
        assert (note in listed.stderr) == is_drill
        assert len(json.loads(listed.stdout)) == 1


@pytest.mark.parametrize("kind", [*KINDS, *OTHER_STORES])
def test_a_rehearsal_and_a_takeover_while_the_original_is_down(start, cloud, tmp_path):
    def restore(node, *options):
        target = "--path", str(node.directory), "--bindPort", str(node.bind_port)
        done = ctl_tier(cloud, "restore", *target, *options)
        assert done.returncode == 0, done.stderr
        return done

    original = start(**cloud)
    publish(original, "a", 3)
    to_cloud(original, "a")
    store(original, "a", "stranded")
    assert original.stop() == 0
    before = list_bucket(cloud)
    with node_in_directory(original, tmp_path / "drill") as drill:
        restore(drill, "--rehearse")
        drill.start()
        assert len(payloads(drill, "a")) == 3
        assert drill.stop() == 0
    assert list_bucket(cloud) == before

    with node_in_directory(original, tmp_path / "real") as real:
        done = restore(real, "--take-over")
        assert "-startFenced" in done.stderr
        real.start()
        publish(real, "a", 1)
        to_cloud(real, "a")
    with pytest.raises(StartFailed, match="-startFenced"):
        original.start()
    original.settings["SPRAWL_START_FENCED"] = "true"
    original.start()
    since = f"time:{json.loads(done.stdout)['recovery_point']}"
    exported = sprawlctl("sub", "a", "--from", since, "--end", "-o", "raw", "-n", original.url)
    assert exported.stdout.split() == ["stranded"]


@pytest.mark.parametrize("kind", [one for one in KINDS if "s3s" not in str(one)])
def test_a_replacement_fails_if_the_object_changes_after_the_comparison(cloud, monkeypatch):
    deadline = Deadline(SystemClock(), 60)
    with open_bucket(cloud) as bucket:
        bucket.prepare(deadline)
        bucket.put("key", b"first", deadline)
        bucket.replace("key", b"first", b"second", deadline)
        with pytest.raises(ObjectExists):
            bucket.replace("key", b"first", b"stale", deadline)
        if not cloud["MINIO_ENDPOINT"].startswith("file:"):
            read = bucket.get

            def read_and_overwrite(*arguments):
                monkeypatch.setattr(bucket, "get", read)
                data = read(*arguments)
                bucket.put("key", b"other", deadline)
                return data

            monkeypatch.setattr(bucket, "get", read_and_overwrite)
            with pytest.raises(ObjectExists):
                bucket.replace("key", b"second", b"late", deadline)
        assert bucket.get("key", deadline) in (b"second", b"other")
