"""``sprawlctl backup create --base`` copies what has changed, and does not depend on its base."""

import errno
import os
import shutil
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest

from sprawl._native import encode_batch
from sprawl.backup.base import BaseBackup
from sprawl.backup.client import BackupClient
from sprawl.backup.create import create_backup as create_in_process
from sprawl.cloud.tools.progress import NO_PROGRESS
from sprawl.errors import Unavailable
from sprawl.limits import MIB
from sprawl.system.clock import SystemClock
from tests.cluster.backup_workload import bucket_options
from tests.support.api.backups import (
    create_backup,
    create_backup_with_hook,
    move_to,
    restore_and_start,
    sprawlctl,
)
from tests.support.api.calls import call, payloads, store
from tests.support.api.compaction import send
from tests.support.api.erasure import Removals, tier_compact
from tests.support.cloud.queries import settings_of
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.storage.markers import labels_in

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

TOPICS = "abcd"
DAY_BYTES = MIB


def publish_day(node):
    """Send one batch of two messages to each topic."""
    for topic in TOPICS:
        call(node, "PUT", f"topics/{topic}", partitions=1)
        values = [os.urandom(DAY_BYTES // 16).hex().encode() for _ in range(2)]
        send(node, topic, encode_batch([(None, value, None, 1) for value in values]), 0)


def replace_backup(node, path):
    """Replace a backup with one that is based on it. Return the bytes received and written."""
    base, sizes, send_step = path.rename(path.with_name("base")), [], BackupClient.call

    def count_bytes(*arguments, **fields):
        response = send_step(*arguments, **fields)
        sizes.append(len(msgspec.msgpack.encode(response)))
        return response

    with patch.object(BackupClient, "call", count_bytes):
        options = {
            "skip_damaged": False,
            "base": BaseBackup(base, NO_PROGRESS),
        }
        manifest = create_in_process(node.url, path, NO_PROGRESS, SystemClock(), **options)
    files = [(path / name).stat() for name in manifest.files]
    sprawlctl("backup", "verify", base)
    shutil.rmtree(base)
    return sum(sizes), sum(file.st_size for file in files if file.st_nlink == 1)


def assert_restores(nodes, source, backup, *options, **settings):
    restored = restore_and_start(nodes.make("restored", **settings), backup, *options)
    for topic in TOPICS:
        assert payloads(restored, topic) == payloads(source, topic)
    return restored


@pytest.mark.parametrize("has_bucket", [False, True])
def test_a_daily_backup_costs_about_one_day(nodes, tmp_path, has_bucket):
    objects, backup = tmp_path / "objects", tmp_path / "backup"
    settings = settings_of(objects) if has_bucket else {}
    node = nodes.start("source", **settings)
    for _ in range(6):
        publish_day(node)
    if has_bucket:
        move_to("cloud", node, "a")
    # The start offset is inside a batch, and inside a segment.
    call(node, "POST", "topics/a:purge", below=[1])
    create_backup(node, backup)
    for _ in range(2):
        publish_day(node)
        assert max(replace_backup(node, backup)) < 1.2 * DAY_BYTES
    if has_bucket:
        move_to("cloud", node, "a")
        assert max(replace_backup(node, backup)) < 2 * DAY_BYTES
    call(node, "POST", "topics/a:purge", below=[3])
    received, _ = replace_backup(node, backup)
    assert has_bucket or received < 0.2 * DAY_BYTES
    catalogue = {path: path.stat().st_ino for path in backup.glob("log/catalogue-*")}
    assert max(replace_backup(node, backup)) < 0.2 * DAY_BYTES
    assert bool(catalogue) == has_bucket
    assert all(path.stat().st_ino == inode for path, inode in catalogue.items())
    assert_restores(nodes, node, backup, *bucket_options(objects), **settings)


def test_files_are_reused_after_a_failover(nodes, tmp_path):
    cluster, backup = start_sharded(nodes, 4), tmp_path / "backup"
    for _ in range(3):
        publish_day(cluster[0])
    create_backup(cluster[0], backup)
    (partition,) = call(cluster[0], "GET", "topics/a").json()["partitions"]
    leader, survivor, *_ = sorted(cluster, key=lambda node: node.name != partition["leader"])
    assert leader.stop() == 0
    publish_day(survivor)
    assert max(replace_backup(survivor, backup)) < 1.2 * DAY_BYTES
    restored = assert_restores(nodes, survivor, backup)
    for node in cluster:
        node.kill()
    peers = [nodes.make(name, restored) for name in ("p1", "p2")]
    for peer in peers:
        peer.spawn()
    until_settled([restored, *peers])
    store(peer, "a", "new")
    assert len(payloads(peer, "a")) == 9


def test_erased_messages_are_not_taken_from_the_base(nodes, tmp_path):
    node, backup = nodes.start("source"), tmp_path / "backup"
    workload = Removals(node)
    create_backup(node, backup)
    workload.remove(node)
    tier_compact(node)
    replace_backup(node, backup)
    assert labels_in(backup) == {"live"}
    workload.check(restore_and_start(nodes.make("restored"), backup))


def test_a_base_with_other_messages_at_the_same_offsets_is_not_reused(nodes, tmp_path):
    node = nodes.start("source")
    publish_day(node)
    # Unlike a restore, a copied directory reuses offsets.
    node.stop()
    shutil.copytree(node.directory, tmp_path / "copy")
    node.start()
    store(node, "a", "lost")
    create_backup(node, tmp_path / "backup")
    node.stop()
    shutil.rmtree(node.directory)
    (tmp_path / "copy").rename(node.directory)
    node.start()
    store(node, "a", "kept")
    replace_backup(node, tmp_path / "backup")
    assert_restores(nodes, node, tmp_path / "backup")


def test_corrupt_and_missing_files_of_the_base_are_copied_again(nodes, tmp_path):
    node, base, backup = nodes.start("source"), tmp_path / "first", tmp_path / "backup"
    failed = sprawlctl("backup", "create", backup, "--base", base, "-n", node.url, status=1)
    assert "not a complete backup" in failed.stderr
    for _ in range(3):
        publish_day(node)
    create_backup(node, base)
    first, second, *_ = sorted(base.glob("log/entries-*"))
    first.write_bytes(first.read_bytes()[:-1] + b"?")
    second.unlink()
    assert create_backup(node, backup, "--base", base)["added_bytes"] > 2 * DAY_BYTES
    with patch.object(Path, "hardlink_to", side_effect=OSError(errno.EXDEV, "another device")):
        received, written = replace_backup(node, backup)
    assert received < 0.2 * DAY_BYTES and written > 3 * DAY_BYTES
    assert_restores(nodes, node, backup)


def test_verify_base_finds_corruption_that_keeps_the_size_and_time(nodes, tmp_path):
    node, base, backup = nodes.start("source"), tmp_path / "first", tmp_path / "backup"
    publish_day(node)
    create_backup(node, base)
    file = min(base.glob("log/entries-*"))
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)
    os.utime(file, (1, 1))
    rejected = sprawlctl("backup", "create", backup, "-n", node.url, "--verify-base", status=2)
    assert "--verify-base needs --base" in rejected.stderr
    create_backup(node, backup, "--base", base)
    assert_restores(nodes, node, backup)


def test_a_retry_keeps_the_segments_that_were_downloaded(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr("sprawl.backup.objects._DOWNLOADS_MAX", 1)
    node, requested = nodes.start("source", **settings_of(tmp_path / "objects")), []
    for _ in range(2):
        store(node, "a", "message")
        move_to("cloud", node, "a")

    def fail_second_segment(step, fields):
        if step == "read_object" and fields["key"].startswith("data/") and not fields["position"]:
            requested.append(fields["key"])
            if len(requested) == 2:
                raise Unavailable("cannot read the bucket", retry_after_s=1)

    assert len(create_backup_with_hook(node, tmp_path / "backup", fail_second_segment)) == 1
    assert requested[2:] == [requested[1]]
    sprawlctl("backup", "verify", tmp_path / "backup")
