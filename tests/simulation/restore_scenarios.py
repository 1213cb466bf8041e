"""Scripted restores, takeovers and forced removals."""

import json
import mmap
import random
import shutil
import socket
import time
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import pytest

from sprawl.cloud.store.layout import manifest_key
from sprawl.log.store.files.layout import FILES_FOLDER_NAME
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes
from tests.support.api.calls import ask, payloads
from tests.support.kafka.nodes import kafka_port
from tests.support.kafka.transactions import Transactor
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

_MESSAGES: Final = "/v1/topics/orders/messages"
_JUMP_MIN: Final = 1 << 24


def _publish(
    deployment: Deployment, text: str, node: NodeProcess | None = None, partition: int = 0
) -> dict[str, Any]:
    path = f"{_MESSAGES}?partition={partition}"
    return deployment.call("POST", path, content=text, node=node)


def _upload(deployment: Deployment, node: NodeProcess | None = None) -> None:
    url = (node or deployment.nodes[0]).url
    deployment.sprawlctl("tier", "move", "orders", "--to", "cloud", "-n", url)
    time.sleep(5)


def _restore(
    deployment: Deployment, name: str, *words: object, status: int = 0
) -> tuple[NodeProcess, Any]:
    """Run a restore command. Return the stopped node, and the report or the error."""
    node = deployment.make_separate_node(name)
    endpoint = node.settings.get("SPRAWL_S3_ENDPOINT")
    options = "--path", node.directory, "--bindPort", node.bind_port, "-o", "json"
    bucket = ("--s3-endpoint", endpoint) if endpoint else ()
    mode = () if "--rehearse" in words else ("--take-over",)
    done = deployment.sprawlctl(*words, *mode, *options, *bucket, status=status)
    return node, done.stderr if status else json.loads(done.stdout)


def _read(node: NodeProcess) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Return all messages and gaps."""
    messages, gaps, start = [], [], "earliest"
    while True:
        page = ask(node, f"{_MESSAGES}?from={start}")
        messages, gaps = messages + page["messages"], gaps + page.get("gaps", [])
        if page["up_to_date"]:
            return messages, gaps
        start = f"cursor:{page['cursor']}"


def _files(folder: Path) -> dict[Path, tuple[int, int]]:
    files = (path for path in folder.rglob("*") if path.is_file())
    return {path: (path.stat().st_ino, path.stat().st_mtime_ns) for path in files}


def restores_reuse_no_id(nodes: SimulatedNodes, folder: Path) -> None:
    """Two restores of an old backup assign new ids, and count no skipped offset as a message."""
    deployment = Deployment(nodes, 1, None, 0)
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 1})
    deployment.call("PUT", "/v1/subscriptions/work", {"topics": ["orders"], "from": "earliest"})
    _publish(deployment, "kept")
    deployment.sprawlctl("backup", "create", folder / "backup", "-n", deployment.nodes[0].url)
    offsets = [_publish(deployment, "lost")["offset"]]
    deployment.nodes[0].kill()
    # The skip then exceeds 32 bits.
    time.sleep(2 * 3_600)
    for name in ("first", "second"):
        node, _ = _restore(deployment, name, "backup", "restore", folder / "backup")
        node.start()
        offsets += [_publish(deployment, name, node)["offset"] for _ in range(2)]
        for _ in range(2):
            messages, gaps = _read(node)
            assert ([one["payload"] for one in messages], gaps) == (["kept", name, name], [])
            stats = ask(node, "/v1/subscriptions/work")
            assert (stats["backlog"], stats["lost"]) == (3, 0), stats
            node.kill()
            node.start()
        node.kill()
        time.sleep(1)
    assert offsets == sorted(set(offsets)) and offsets[1] > 1 << 32, offsets


def restored_cluster_hides_its_skip(nodes: SimulatedNodes, folder: Path) -> None:
    """On four nodes, only the reader of a lost message notices the skip of a year-old topic."""
    deployment = Deployment(nodes, 1, folder / "bucket", 0)
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 1})
    _publish(deployment, "kept")
    deployment.sprawlctl("backup", "create", folder / "backup", "-n", deployment.nodes[0].url)
    _publish(deployment, "lost")
    stale = deployment.call("GET", f"{_MESSAGES}?from=latest")["cursor"]
    deployment.nodes[0].kill()
    time.sleep(365 * 86_400)
    node, _ = _restore(deployment, "restored", "backup", "restore", folder / "backup")
    node.start()
    deployment.nodes[:] = [node]
    for _ in range(3):
        deployment.add_node()
    deployment.wait_until_settled()
    offset = _publish(deployment, "new")["offset"]
    assert offset > 1 << 44
    for is_uploaded in (False, True):
        if is_uploaded:
            _upload(deployment)
        for one in deployment.nodes:
            messages, gaps = _read(one)
            assert ([message["offset"] for message in messages], gaps) == ([0, offset], [])
            rejected = deployment.request("GET", f"{_MESSAGES}?from=cursor:{stale}", node=one)
            assert rejected.json().get("code") == "cursor_diverged", rejected.text


def rehearsal_leaves_the_bucket_alone(nodes: SimulatedNodes, folder: Path) -> None:
    """Both kinds of rehearsal run while the original is down, which then starts as before."""
    bucket = folder / "bucket"
    deployment = Deployment(nodes, 1, bucket, 0)
    (original,) = deployment.nodes
    _publish(deployment, "uploaded")
    _upload(deployment)
    deployment.sprawlctl("backup", "create", folder / "backup", "-n", original.url)
    _publish(deployment, "local")
    original.kill()
    before = _files(bucket)
    for words in (("tier", "restore"), ("backup", "restore", folder / "backup")):
        node, _ = _restore(deployment, f"{words[0]}-drill", *words, "--rehearse")
        node.settings["SPRAWL_CLUSTER_SEEDS"] = f"127.0.0.1:{original.bind_port}"
        for _ in range(2):
            node.start()
            _publish(deployment, "drill", node)
            if words[0] == "backup":
                _upload(deployment, node)
            time.sleep(60)
            assert _read(node)[0][0]["payload"] == "uploaded"
            assert nodes.run_ctl("tier", "fork", "-n", node.url).returncode
            assert node.stop() == 0
        assert _files(bucket) == before
    original.start()
    _upload(deployment)
    assert payloads(original, "orders") == ["uploaded", "local"]


def rehearsal_at_a_members_address_stays_alone(nodes: SimulatedNodes, folder: Path) -> None:
    """A rehearsal has the cluster's id, but the members that reach its port do not talk to it."""
    deployment = Deployment(nodes, 3, folder / "bucket", 0)
    first, _, stopped = deployment.nodes
    _publish(deployment, "uploaded")
    time.sleep(2)
    _upload(deployment)
    deployment.stop(stopped, is_graceful=False)
    for name in ("drill", stopped.name):
        node = deployment.make_separate_node(f"as-{name}")
        node.bind_port, node.settings["SPRAWL_NODE_ID"] = stopped.bind_port, name
        target = "--path", node.directory, "--bindPort", node.bind_port, "--node-id", name
        bucket = "--s3-endpoint", node.settings["SPRAWL_S3_ENDPOINT"]
        deployment.sprawlctl("tier", "restore", "--rehearse", *target, *bucket)
        node.start()
        time.sleep(20)
        assert "Link to node" not in node.log.read_text(), "a member has reached the rehearsal"
        _publish(deployment, "drill", node)
        assert payloads(node, "orders") == ["uploaded", "drill"]
        assert [one["node_id"] for one in ask(node, "/v1/cluster")["members"]] == [name]
        states = {one["node_id"]: one["state"] for one in ask(first, "/v1/cluster")["members"]}
        assert len(states) == 3 and states[stopped.name] != "alive", states
        node.kill()
    deployment.start_stopped()
    deployment.wait_until_settled()
    assert payloads(stopped, "orders") == ["uploaded"]


def rehearsal_of_a_clusters_backup_serves_alone(nodes: SimulatedNodes, folder: Path) -> None:
    """A replica's log becomes ready without a cluster port, also after a restart."""
    deployment = Deployment(nodes, 3, None, 0)
    _publish(deployment, "kept")
    deployment.sprawlctl("backup", "create", folder / "backup", "-n", deployment.nodes[0].url)
    node, _ = _restore(deployment, "drill", "backup", "restore", folder / "backup", "--rehearse")
    expected = ["kept"]
    for text in ("first", "second"):
        node.start()
        _publish(deployment, text, node)
        expected.append(text)
        assert payloads(node, "orders") == expected
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", node.bind_port))
        node.kill()
    assert payloads(deployment.nodes[0], "orders") == ["kept"]


def corrupt_batch_after_a_segment_is_a_gap(nodes: SimulatedNodes, folder: Path) -> None:
    """A page that begins in the bucket ends before a corrupt batch on disk, instead of failing."""
    deployment = Deployment(nodes, 1, folder / "bucket", 0)
    (node,) = deployment.nodes
    _publish(deployment, "uploaded")
    _upload(deployment)
    victim, _ = (_publish(deployment, text)["offset"] for text in ("<victim>", "intact"))
    deployment.call("POST", "/store/tiers", {"topic": "orders", "tier": "disk"})
    for path in node.directory.rglob(f"{FILES_FOLDER_NAME}/*"):
        with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as data:
            if (position := data.find(b"<victim>")) >= 0:
                data[position] ^= 1
    messages, gaps = _read(node)
    assert [one["payload"] for one in messages] == ["uploaded", "intact"], messages
    assert [(one["from"], one["to"]) for one in gaps] == [(victim, victim + 1)], gaps


def original_survives_a_takeover(nodes: SimulatedNodes, folder: Path) -> None:
    """The original's last messages can be exported, and it can continue under a new prefix."""
    bucket = folder / "bucket"
    deployment = Deployment(nodes, 3, bucket, 0)
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 1})
    _publish(deployment, "uploaded")
    time.sleep(2)
    _upload(deployment)
    _publish(deployment, "stranded")
    for node in deployment.nodes:
        deployment.stop(node, is_graceful=False)
    restored, report = _restore(deployment, "restored", "tier", "restore")
    restored.start()
    _publish(deployment, "new", restored)
    time.sleep(10)
    _upload(deployment, restored)
    assert restored.stop() == 0
    before = _files(bucket)
    for node in deployment.nodes:
        node.settings["SPRAWL_START_FENCED"] = "true"
    deployment.start_stopped()
    url, since = deployment.nodes[1].url, f"time:{report['recovery_point']}"
    done = deployment.sprawlctl(
        "sub", "orders", "--from", since, "--end", "-o", "ndjson", "-n", url
    )
    assert [json.loads(line)["payload"] for line in done.stdout.splitlines()] == ["stranded"]
    deployment.sprawlctl("backup", "create", folder / "backup", "-n", url)
    time.sleep(60)
    assert _files(bucket) == before
    deployment.sprawlctl("tier", "fork", "-n", url)
    time.sleep(5)
    _upload(deployment)
    assert before.items() < _files(bucket).items()
    assert payloads(deployment.nodes[2], "orders") == ["uploaded", "stranded"]


def leaders_upload_at_different_times(nodes: SimulatedNodes, folder: Path) -> None:
    """The recovery point waits for the slowest leader, and passes the messages once it has uploaded."""
    deployment = Deployment(nodes, 3, folder / "bucket", 0)
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 12})
    for at, node in enumerate(deployment.nodes):
        deployment.stop(node, is_graceful=True)
        node.settings["SPRAWL_STORAGE_MEMORY_TO_DISK_AGE"] = "1" if at == 0 else "3600"
        node.settings["SPRAWL_STORAGE_DISK_TO_CLOUD_AGE"] = "2" if at == 0 else "3600"
        deployment.start_stopped()
    for number in range(36):
        _publish(deployment, f"m{number}", partition=number % 12)
        time.sleep(0.5)
    time.sleep(40)
    stored = {one["id"]: one["timestamp"] for one in _read(deployment.nodes[0])[0]}
    counts = []
    for name in ("early", "late"):
        node, report = _restore(deployment, name, "tier", "restore", "--rehearse")
        node.start()
        found = {one["id"] for one in _read(node)[0]}
        point = datetime.fromisoformat(report["recovery_point"])
        due = {key for key, at in stored.items() if datetime.fromisoformat(at) < point}
        assert report["recovery_point_exact"] and due <= found, (report, due - found)
        counts.append((len(due), len(found)))
        node.kill()
        _upload(deployment)
    assert counts[0][0] < counts[0][1] < 36 and counts[1] == (36, 36), counts


def vanished_upload_is_a_gap(nodes: SimulatedNodes, folder: Path) -> None:
    """The restore stops at a missing first upload, and with ``--skip-damaged`` readers get a gap."""
    bucket = folder / "bucket"
    deployment = Deployment(nodes, 1, bucket, 0)
    # A short age limit keeps the two uploads from being merged.
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 1, "retention": {"age_s": 86_400}})
    deployment.call("PUT", "/v1/subscriptions/work", {"topics": ["orders"], "from": "earliest"})
    _publish(deployment, "vanished")
    _upload(deployment)
    (segment,) = bucket.rglob("*.parquet")
    _publish(deployment, "kept")
    _upload(deployment)
    deployment.nodes[0].kill()
    prefix = segment.parents[2]
    (prefix / manifest_key(str(segment.relative_to(prefix)))).unlink()
    segment.unlink()
    assert "missing data" in _restore(deployment, "stopped", "tier", "restore", status=1)[1]
    for name in ("with-inventory", "without-inventory"):
        node, _ = _restore(deployment, name, "tier", "restore", "--rehearse", "--skip-damaged")
        node.start()
        messages, gaps = _read(node)
        assert [one["payload"] for one in messages] == ["kept"]
        assert (gaps[0]["from"], gaps[0]["to"], gaps[0]["reason"]) == (0, 1, "damaged"), gaps
        until(lambda node=node: ask(node, "/v1/subscriptions/work")["lost"] == 1)
        node.kill()
        shutil.rmtree(prefix / "_sprawl/inventory", ignore_errors=True)


def lost_checkpoints_keep_earlier_redrives(nodes: SimulatedNodes, folder: Path) -> None:
    """A redrive that is not in the bucket does not undo the record of one that is."""
    deployment, path = Deployment(nodes, 1, folder / "bucket", 0), "/v1/subscriptions/work"
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 1})
    deployment.call("PUT", path, {"topics": ["orders"], "from": "earliest"})

    def settle(verb: str) -> None:
        (found,) = deployment.call("POST", f"{path}:pull", {"wait_s": 5})["messages"]
        deployment.call("POST", f"{path}:{verb}", {"ack_ids": [found["ack_id"]]})

    def fail_and_redrive(text: str) -> None:
        _publish(deployment, text)
        settle("term")
        deployment.call("POST", f"{path}:redrive", {})
        settle("ack")

    # The segment has so many live bytes that it is not rewritten without the old checkpoints.
    fail_and_redrive(random.randbytes(20_000).hex())
    _upload(deployment)
    fail_and_redrive("lost")
    # The next metadata object has the start offset of the new checkpoints.
    time.sleep(35)
    deployment.nodes[0].kill()
    node, _ = _restore(deployment, "restored", "tier", "restore")
    node.start()
    listed = ask(node, f"{path}/dead-letters?from=earliest")["messages"]
    assert not listed, f"the restored node lists {[one['id'] for one in listed]}"


def forced_removal_reuses_no_id(nodes: SimulatedNodes, _: Path) -> None:
    """The survivor of three nodes continues above the offsets that only the other two had."""
    deployment = Deployment(nodes, 3, None, 0)
    survivor, *lost = deployment.nodes
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 3})
    deployment.call("PUT", "/v1/subscriptions/work", {"topics": ["orders"], "from": "earliest"})
    for partition in range(3):
        _publish(deployment, "kept", partition=partition)
    time.sleep(2)
    deployment.stop(survivor, is_graceful=False)
    ids = {_publish(deployment, "lost", partition=at % 3)["id"] for at in range(6)}
    for node in lost:
        deployment.stop(node, is_graceful=False)
    survivor.spawn()
    time.sleep(20)
    for node in lost:
        nodes.run_ctl("-n", survivor.url, "cluster", "remove", node.name, "--force", "--yes")
    deployment.nodes[:], deployment.stopped[:] = [survivor], []
    receipts = [_publish(deployment, "new", partition=at) for at in range(3)]
    assert ids.isdisjoint(one["id"] for one in receipts)
    assert all(one["offset"] >= _JUMP_MIN for one in receipts), receipts
    deployment.stop(survivor, is_graceful=False)
    deployment.start_stopped()
    for _ in range(3):
        deployment.add_node()
    deployment.wait_until_settled()
    assert _publish(deployment, "last")["offset"] == receipts[0]["offset"] + 1
    for node in deployment.nodes:
        messages, gaps = _read(node)
        assert (len(messages), gaps) == (7, []), (messages, gaps)
    until(lambda: ask(survivor, "/v1/subscriptions/work")["backlog"] == 7)
    assert ask(survivor, "/v1/subscriptions/work")["lost"] == 0


def _hide_a_transaction_after_compaction(nodes: SimulatedNodes, folder: Path, count: int) -> None:
    deployment = Deployment(nodes, count, folder / "bucket", 0)
    first = deployment.nodes[0]
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 1, "cleanup_policy": "compact"})
    deployment.call("PUT", "/v1/topics/payments", {"partitions": 1})
    producer = Transactor(map(kafka_port, deployment.nodes), timeout_s=600).started()
    assert not producer.produce("orders", "old", key=b"k")
    assert not producer.commit()
    assert not producer.produce("orders", "new", key=b"k")
    deployment.call("POST", "/store/tiers", {"topic": "orders", "tier": "cloud"})
    assert not producer.send("payments", "not uploaded")
    assert not producer.commit()
    time.sleep(50)
    words = "tier", "restore", "--rehearse", "--hide-partial-transactions"
    node, report = _restore(deployment, "drill", *words)
    node.start()
    assert report["hidden_records"] == 1, report
    assert payloads(node, "orders") == ["old"], "a key is lost"
    node.kill()
    options = "--path", folder / "again", "--s3-endpoint", node.settings["SPRAWL_S3_ENDPOINT"]
    assert "compacted topics orders;" in deployment.sprawlctl(*words, *options).stderr
    _upload(deployment)
    until(lambda: payloads(first, "orders") == ["new"], timeout_s=120, interval_s=5)


def hidden_transaction_loses_no_key(nodes: SimulatedNodes, folder: Path) -> None:
    """Compaction keeps a key's value until a restore would keep the transaction that replaced it."""
    _hide_a_transaction_after_compaction(nodes, folder, 1)


def hidden_transaction_loses_no_key_in_a_cluster(nodes: SimulatedNodes, folder: Path) -> None:
    """The same holds if the partition's leader is not the coordinator."""
    _hide_a_transaction_after_compaction(nodes, folder, 4)


def old_topic_works_across_its_skip(nodes: SimulatedNodes, folder: Path) -> None:
    """Lag, counts, compaction and a second restore ignore the skip of a three-year-old topic."""
    deployment = Deployment(nodes, 1, folder / "bucket", 0)
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 1, "cleanup_policy": "compact"})
    deployment.call("PUT", "/v1/subscriptions/work", {"topics": ["orders"], "from": "earliest"})
    node = deployment.nodes[0]

    def write(*changes: str) -> None:
        for change in changes:
            deployment.call("POST", _MESSAGES, content=change, headers={"Sprawl-Key": change[0]})

    def lag() -> int:
        return int(ask(node, "/v1/consumer-groups/readers")["lag"])

    write("a1", "b1")
    producer = Transactor([kafka_port(node)]).started()
    assert not producer.commit_offset("readers", "orders", 1)
    assert not producer.commit()
    deployment.sprawlctl("backup", "create", folder / "backup", "-n", node.url)
    source: tuple[object, ...] = (folder / "backup",)
    for name in ("backup", "tier"):
        before = lag()
        node.kill()
        time.sleep(3 * 365 * 86_400 if name == "backup" else 60)
        node, report = _restore(deployment, f"from-{name}", name, "restore", *source)
        source = ("--cluster", report["cluster_id"])
        node.start()
        deployment.nodes[:] = [node]
        time.sleep(10)
        assert lag() == before, (name, lag(), before)
        write(f"a-{name}")
        assert lag() == before + 1, (name, lag(), before)
        _upload(deployment)
        deployment.sprawlctl("tier", "compact", "-n", node.url)
        messages, _ = _read(node)
        assert [one["payload"] for one in messages] == ["b1", f"a-{name}"], messages
        assert 1 << 46 < messages[-1]["offset"] < 1 << 53
        assert ask(node, "/v1/topics/orders")["messages"] == 2
        assert ask(node, "/v1/subscriptions/work")["backlog"] <= 4
        time.sleep(40)


RESTORE_SCENARIOS: Final = (
    hidden_transaction_loses_no_key,
    hidden_transaction_loses_no_key_in_a_cluster,
    old_topic_works_across_its_skip,
    restores_reuse_no_id,
    restored_cluster_hides_its_skip,
    rehearsal_leaves_the_bucket_alone,
    rehearsal_at_a_members_address_stays_alone,
    rehearsal_of_a_clusters_backup_serves_alone,
    corrupt_batch_after_a_segment_is_a_gap,
    original_survives_a_takeover,
    leaders_upload_at_different_times,
    vanished_upload_is_a_gap,
    lost_checkpoints_keep_earlier_redrives,
    forced_removal_reuses_no_id,
)
