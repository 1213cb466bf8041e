"""``sprawlctl tier compact`` erases the bytes of removed messages, and backups omit them."""

import json
import os
import time
from itertools import count
from pathlib import Path

import httpx
import pytest

from sprawl.cloud.tools.verify import verify
from tests.cluster.backup_workload import bucket_options
from tests.support.api.backups import (
    create_backup,
    create_backup_with_hook,
    move_to,
    restore_and_start,
    sprawlctl,
)
from tests.support.api.calls import ask, call, payloads, store
from tests.support.api.compaction import start, write
from tests.support.api.erasure import (
    PURGED,
    REMOVED,
    Removals,
    messages,
    tier_compact,
)
from tests.support.cloud.compacted_topic import upload
from tests.support.cloud.payloads import open_bucket, stored_payloads
from tests.support.cloud.queries import settings_of
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.polling import until
from tests.support.storage.markers import labels_in, labels_in_bytes, marker

SIZES = [pytest.param(1, marks=pytest.mark.medium), pytest.param(4, marks=pytest.mark.long)]


def start_cluster(nodes, size, **settings):
    return start_sharded(nodes, size, **settings) if size > 1 else [nodes.start("n0", **settings)]


def labels_on(*cluster):
    return labels_in(*(node.directory for node in cluster))


@pytest.mark.long
@pytest.mark.no_failover
@pytest.mark.parametrize("size", SIZES)
def test_removed_messages_leave_every_data_directory(nodes, size):
    cluster = start_cluster(nodes, size)
    workload = Removals(cluster[0])
    workload.remove(cluster[0])
    assert labels_on(*cluster) == REMOVED | {"live"}
    rows = tier_compact(cluster[-1])
    assert {name: row["status"] for name, row in rows.items()} == {
        node.name: "compaction_completed" for node in cluster
    }
    assert rows[cluster[-1].name]["node"] == cluster[-1].url
    assert labels_on(*cluster) == {"live"}
    for node in cluster:
        workload.check(node)
    for node in cluster:
        node.kill()
    for node in cluster:
        node.spawn()
    for node in cluster:
        until(node.is_ready)
    workload.check(cluster[0])
    compaction_id = call(cluster[0], "POST", "compactions").json()["id"]
    until(lambda: ask(cluster[-1], f"/v1/compactions/{compaction_id}")["state"] == "completed")


@pytest.mark.long
def test_replica_that_is_down_is_reported_and_catches_up_afterwards(nodes):
    *running, down = cluster = start_sharded(nodes, 4)
    workload = Removals(cluster[0], partitions=4)
    # Key compaction skips the slots of a peer until it has reported that it pruned nothing.
    tier_compact(cluster[0])
    down.stop()
    for number in range(4):
        store(running[0], "purged", marker("purged"), params={"partition": number})
    workload.remove(running[0])
    rows = tier_compact(running[0], status=1)
    assert [rows[node.name]["status"] for node in cluster] == [
        *["compaction_completed"] * 3,
        "unreachable",
    ]
    assert labels_on(*running) == {"live"}
    assert labels_on(down) > {"live"}
    down.start()
    until_settled(cluster)
    assert len(tier_compact(down, "-n", running[0].url)) == 4
    assert labels_on(*cluster) == {"live"}
    workload.check(down)


@pytest.mark.long
def test_new_replicas_copy_erased_batches(nodes):
    first = nodes.start("a")
    workload = Removals(first)
    workload.remove(first)
    tier_compact(first)
    others = [nodes.start(name, first) for name in "bc"]
    until_settled([first, *others])
    first.stop()
    assert labels_on(*others) == {"live"}
    workload.check(others[0])


@pytest.mark.long
def test_crash_before_any_write_loses_nothing(nodes):
    def is_finished(node):
        try:
            path = "/v1/compactions/" + call(node, "POST", "compactions").json()["id"]
            return until(lambda: ask(node, path)["state"] == "completed")
        except httpx.TransportError:
            return False

    for number in count(1):
        node = start(nodes, f"n{number}", CRASH_IN_ERASURE="1")
        workload = Removals(node, partitions=1)
        workload.remove(node)
        Path(f"{node.directory}.crash").write_text(str(number))
        if is_finished(node):
            break
        node.wait(60)
        node.start()
        tier_compact(node)
        assert labels_on(node) == {"live"}
        workload.check(node)
        node.kill()
    assert number > 5


@pytest.mark.long
def test_recycled_files_and_the_journal_of_an_earlier_boot_are_erased(nodes):
    node = nodes.start("a", SPRAWL_STORAGE_DISK_MAX_SIZE=str(64 << 20))
    for _ in range(3):
        for _ in range(12):
            store(node, "t", marker("purged") * 20_000)
        move_to("disk", node, "t")
        call(node, "POST", "topics/t:purge")
    store(node, "t", marker("live"))
    tier_compact(node)
    assert labels_on(node) == {"live"}
    store(node, "other", marker("purged"))
    call(node, "POST", "topics/other:purge")
    node.kill()
    node.start()
    tier_compact(node)
    assert labels_on(node) == {"live"}
    assert len(payloads(node, "t")) == 1


@pytest.mark.long
@pytest.mark.no_failover
@pytest.mark.parametrize("size", SIZES)
def test_command_warns_of_values_that_stay_in_the_bucket(nodes, tmp_path, size):
    node = start_cluster(nodes, size, **settings_of(tmp_path / "objects"))[0]
    call(node, "PUT", "topics/lagging", cleanup_policy="compact", min_compaction_lag_s=3600)
    call(node, "PUT", "topics/state", cleanup_policy="compact")
    for topic in ("lagging", "state"):
        write(node, topic, "k=old", "k")
    warnings = sprawlctl("tier", "compact", "-n", node.url).stderr
    assert "topic lagging may keep older values" in warnings
    assert "topic state" not in warnings


@pytest.mark.long
@pytest.mark.no_failover
@pytest.mark.parametrize(("size", "has_bucket"), [(1, False), (1, True), (4, False)])
def test_command_warns_of_values_in_a_keys_former_partition(nodes, tmp_path, size, has_bucket):
    settings = settings_of(tmp_path / "objects") if has_bucket else {}
    node = start_cluster(nodes, size, **settings)[0]
    for topic in ("grown", "unchanged", "grown-empty"):
        call(node, "PUT", f"topics/{topic}", cleanup_policy="compact")
    for topic in ("grown", "unchanged"):
        write(node, topic, "eve=Oslo")
    for topic in ("grown", "grown-empty"):
        call(node, "PUT", f"topics/{topic}?force=true", cleanup_policy="compact", partitions=2)
    time.sleep(1)  # Append times on disk can be rounded down.
    write(node, "grown-empty", "eve=Oslo")

    def erase(partition):
        tombstone = "--key", "eve", "--tombstone", "--partition", str(partition)
        sprawlctl("pub", "grown", *tombstone, "-n", node.url)
        return sprawlctl("tier", "compact", "-n", node.url).stderr

    assert "moved to other partitions: grown; to erase a key" in erase(1)
    assert (0, "Oslo") in messages(node, "grown", 0)
    erase(0)
    assert (0, "Oslo") not in messages(node, "grown", 0)


@pytest.mark.long
def test_command_reports_what_it_cannot_erase(nodes, tmp_path):
    node = nodes.start("a")
    call(node, "PUT", "topics/lagging", cleanup_policy="compact", min_compaction_lag_s=3600)
    call(node, "PUT", "topics/state", cleanup_policy="compact")
    for topic in ("lagging", "state"):
        write(node, topic, "k=old", "k")
    store(node, "restorable", "kept")
    call(node, "DELETE", "topics/restorable")
    warnings = sprawlctl("tier", "compact", "-n", node.url).stderr
    assert "topic lagging may keep older values" in warnings
    assert "deleted topic restorable keeps its messages" in warnings
    assert "topic state" not in warnings
    call(node, "POST", "topics/restorable:undelete")
    assert payloads(node, "restorable") == ["kept"]

    store(node, "t", marker("purged"))
    active = min((node.directory / "log/files").iterdir())
    os.link(active, tmp_path / "link")
    call(node, "POST", "topics/t:purge")
    row = tier_compact(node, status=1)["a"]
    assert row["status"] == "incomplete"
    assert f"{active} has another hard link" in row["detail"]
    (tmp_path / "link").unlink()
    tier_compact(node)
    assert not labels_on(node)
    assert httpx.get(f"{node.url}/v1/compactions/unknown").status_code == 404


@pytest.mark.medium
def test_compaction_waits_for_a_running_backup(nodes, tmp_path):
    node, paths, payload = nodes.start("a"), [], marker("purged")
    store(node, "t", payload)

    def purge_and_compact(_step, fields):
        if fields.get("database") == "log" and not paths:
            call(node, "POST", "topics/t:purge")
            paths.append("/v1/compactions/" + call(node, "POST", "compactions").json()["id"])
            until(lambda: "waiting for a backup" in json.dumps(ask(node, paths[0])))
            tier_compact(node, "--timeout=100ms", status=5)

    assert create_backup_with_hook(node, tmp_path / "backup", purge_and_compact) == []
    until(lambda: ask(node, paths[0])["state"] == "completed")
    assert not labels_on(node)
    assert payloads(restore_and_start(nodes.make("b"), tmp_path / "backup"), "t") == [payload]


@pytest.mark.long
@pytest.mark.no_failover
@pytest.mark.parametrize("size", SIZES)
def test_backup_omits_purged_messages(nodes, tmp_path, size):
    cluster = start_cluster(nodes, size)
    workload = Removals(cluster[0])
    workload.remove(cluster[0])
    create_backup(cluster[0], tmp_path / "backup")
    assert labels_on(*cluster) > PURGED
    assert labels_in(tmp_path / "backup") & (PURGED | {"live"}) == {"live"}
    restored = restore_and_start(nodes.make("restored"), tmp_path / "backup")
    tier_compact(restored)
    workload.check(restored)


def labels_in_bucket(settings):
    found = stored_payloads(open_bucket(settings), "data/")
    return labels_in_bytes(b" ".join(found))


@pytest.mark.long
@pytest.mark.needs("duckdb")
@pytest.mark.parametrize(("size", "down_count"), [(1, 0), (4, 0), (4, 1)])
def test_removed_messages_leave_the_disks_and_the_bucket(nodes, tmp_path, size, down_count):
    settings = settings_of(tmp_path / "objects")
    cluster = start_cluster(nodes, size, **settings)
    workload = Removals(cluster[0])
    upload(*cluster)
    assert labels_in_bucket(settings) > PURGED
    if down_count:
        cluster.pop().stop()
    store(cluster[0], "other", marker("live"))
    store(cluster[0], "purged", marker("purged"))
    workload.remove(cluster[0])
    assert "purged" in labels_on(*cluster)
    assert (
        tier_compact(cluster[-1], status=down_count)["bucket"]["status"] == "compaction_completed"
    )
    assert labels_on(*cluster) <= {"live"}
    assert labels_in_bucket(settings) == {"live"}
    workload.check(cluster[0])


@pytest.mark.long
@pytest.mark.needs("duckdb")
@pytest.mark.no_failover
@pytest.mark.parametrize("size", [1, 4])
def test_backup_omits_purged_rows_of_segments(nodes, tmp_path, size):
    source, target = settings_of(tmp_path / "objects"), settings_of(tmp_path / "restored-objects")
    cluster = start_cluster(nodes, size, **source)
    workload = Removals(cluster[0])
    store(cluster[0], "restorable", "uploaded")
    upload(*cluster)
    store(cluster[0], "restorable", "local")
    call(cluster[0], "DELETE", "topics/restorable")
    workload.remove(cluster[0])
    create_backup(cluster[0], tmp_path / "backup")
    restored = nodes.make("restored", **target)
    restore_and_start(restored, tmp_path / "backup", *bucket_options(tmp_path / "restored-objects"))
    assert labels_in_bucket(target) & (PURGED | {"live"}) == {"live"}
    verify(open_bucket(target), lambda key, why: pytest.fail(f"{key}: {why}"))
    assert messages(restored, "prefix", 0) == workload.live["prefix", 0]
    tier_compact(restored)
    workload.check(restored)
    call(restored, "POST", "topics/restorable:undelete")
    assert payloads(restored, "restorable") == ["uploaded", "local"]
