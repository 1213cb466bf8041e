"""``sprawlctl cluster upgrade`` raises the feature level of every node, or says why it cannot."""

import json
import shutil
from contextlib import suppress

import httpx
import pytest
from websockets.sync.client import connect

from sprawl.common.features import BASE_FEATURE_LEVEL as OLD
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL as NEW
from tests.support.api.backups import create_backup, restore_and_start
from tests.support.api.calls import ask, payloads, store
from tests.support.api.queues import Queue
from tests.support.api.upgrades import finalize, until_level
from tests.support.nodes.cluster import DISKLESS, until_both_replicate
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.nodes.sprawlctl import ctl
from tests.support.nodes.variants.upgrading import STEPS
from tests.support.polling import until


def _start(nodes, name, *seeds, program="unfinalized", **settings):
    node = nodes.make(name, *seeds, **settings)
    node.program = program
    node.start()
    return node


def _identity_folder(node):
    return next(node.directory.rglob("node.json")).parent


def _stored_level(node):
    return json.loads((_identity_folder(node) / "node.json").read_text())["feature_level"]


def _request(node):
    return httpx.post(f"{node.url}/v1/cluster:upgrade", timeout=60)


def test_a_new_node_has_nothing_to_finalize(nodes):
    node = _start(nodes, "new", program="sprawl")
    cluster = ask(node, "/v1/cluster")
    assert (cluster["upgrade"], cluster["feature_level"]) == ("none", NEW)
    assert cluster["members"][0]["version"] == cluster["version"]
    assert _request(node).json() == {"status": "finished", "changed": False, "feature_level": NEW}
    assert "upgrade" not in ctl(node, "doctor").stdout
    assert "no upgrade to finalize" in ctl(node, "cluster", "upgrade", "--dry-run").stderr


@pytest.mark.parametrize("settings", [{}, DISKLESS], ids=["disk", "memory"])
def test_a_standalone_node_keeps_its_level_until_an_admin_finalizes(nodes, settings):
    node = _start(nodes, "alone", **settings)
    (row,) = json.loads(ctl(node, "cluster", "-o", "json").stdout)
    assert (row["feature_level"], row["supported_feature_level"]) == (OLD, NEW)
    header, cells = map(str.split, ctl(node, "cluster").stdout.splitlines())
    assert cells[[name.lower() for name in header].index("level")] == str(OLD)
    doctor = ctl(node, "doctor")
    assert doctor.returncode == 0
    assert "sprawlctl cluster upgrade" in doctor.stdout
    assert f"sprawl_cluster_feature_level {OLD}" in httpx.get(f"{node.health_url}/metrics").text

    dry_run = ctl(node, "cluster", "upgrade", "--dry-run")
    assert "pending" in dry_run.stdout
    assert "repeat the command without --dry-run" in dry_run.stderr
    assert _stored_level(node) == OLD
    assert json.loads(ctl(node, "cluster", "upgrade", "-o", "json").stdout)["changed"]
    until_level([node], NEW)
    again = ctl(node, "cluster", "upgrade", "--finish", "-o", "json")
    assert not json.loads(again.stdout)["changed"]
    node.kill()
    node.start()
    assert ask(node, "/v1/cluster")["feature_level"] == NEW


def test_history_and_results_need_no_finalization(nodes):
    node = _start(nodes, "alone")
    queue = Queue(node, "jobs", history=True)
    queue.publish("job")
    (message,) = queue.take(1)
    with connect(f"ws{node.url.removeprefix('http')}{queue.path}:pull") as socket:
        socket.send(json.dumps({"ack": {"ack_ids": [message["ack_id"]], "outputs": [{"json": 1}]}}))
        until(lambda: ask(node, f"/v1/messages/{message['id']}:status")["result"] == {"json": 1})
    assert _stored_level(node) == OLD


def test_a_restore_keeps_the_level_of_its_backup(nodes, tmp_path):
    node = _start(nodes, "source")
    store(node, "t", "kept")
    create_backup(node, before := tmp_path / "before")
    restored = restore_and_start(nodes.make("restored"), before)
    assert ask(restored, "/v1/cluster")["feature_level"] == OLD
    assert payloads(restored, "t") == ["kept"]

    finalize(node)
    create_backup(node, after := tmp_path / "after")
    restored = restore_and_start(nodes.make("finalized"), after)
    assert ask(restored, "/v1/cluster")["feature_level"] == NEW
    assert payloads(restored, "t") == ["kept"]


@pytest.mark.long
@pytest.mark.no_failover
def test_a_sole_member_that_finalized_without_raft_passes_its_level_on(nodes):
    first = _start(nodes, "first")
    second = _start(nodes, "second", first)
    until_both_replicate((first, second))
    until(lambda: ctl(first, "cluster", "remove", "second", "--yes").returncode == 0)
    second.kill()
    assert first.stop() == 0
    first.start()
    finalize(first)
    until_level([first, _start(nodes, "third", first)], NEW)


@pytest.mark.long
@pytest.mark.no_failover
def test_a_node_that_joins_takes_the_level_of_the_cluster(nodes):
    first = _start(nodes, "first")
    second = _start(nodes, "second", first, program="sprawl")
    assert _stored_level(second) == OLD
    finalize(second)
    third = _start(nodes, "third", first)
    until_level([first, second, third], NEW)
    assert [_stored_level(node) for node in nodes.all] == [NEW] * 3


@pytest.mark.long
@pytest.mark.no_failover
def test_a_node_with_seeds_can_roll_back_until_it_creates_a_cluster(nodes):
    first, second = nodes.make("first"), nodes.make("second")
    for node in nodes.all:
        node.program = "sprawl"
        node.settings["SPRAWL_CLUSTER_SEEDS"] = ",".join(
            f"127.0.0.1:{one.bind_port}" for one in nodes.all
        )
    first.spawn()
    until(lambda: "has no cluster for this node yet" in first.log.read_text())
    assert _stored_level(first) == OLD
    second.start()
    until(first.is_ready)
    until_level(nodes.all, NEW)


@pytest.mark.long
def test_nothing_changes_while_a_member_is_down_or_draining(nodes):
    cluster = first, *_, last = start_sharded(nodes, 4, "unfinalized")
    until(lambda: ask(first, "/v1/cluster")["upgrade"] == "pending")
    last.kill()
    assert until(lambda: f"a response from {last.name}" in _request(first).text)
    last.start()
    until_settled(cluster)
    assert ctl(first, "cluster", "drain", last.name).returncode == 0
    rejected = _request(first)
    assert (rejected.status_code, rejected.json()["code"]) == (409, "operation_in_progress")
    assert [_stored_level(node) for node in cluster] == [OLD] * 4

    assert last.stop() == 0
    last.start()
    finalize(first)
    until_level(cluster, NEW)


@pytest.mark.long
def test_a_disk_snapshot_from_before_the_finalization_takes_the_new_level(nodes, tmp_path):
    cluster = *_, last = start_sharded(nodes, 3, "unfinalized")
    identity = _identity_folder(last) / "node.json"
    snapshot = shutil.copy(identity, tmp_path)
    finalize(last)
    last.kill()
    shutil.copy(snapshot, identity)
    last.start()
    until(lambda: _stored_level(last) == NEW)
    until_level(cluster, NEW)


@pytest.mark.long
@pytest.mark.parametrize(
    ("victim", "step"),
    [*(("coordinator", step) for step in STEPS), *(("member", step) for step in STEPS[2:])],
)
def test_repeating_the_command_completes_an_interrupted_finalization(nodes, victim, step):
    # The victim is the second of the three to join, and therefore to change its level.
    for number in range(3):
        node = nodes.make(f"n{number}", *nodes.all[:1], CRASH_STEP=step if number == 1 else "")
        node.program = "finalization-crash"
        node.start()
    cluster = first, killed, _ = nodes.all
    until_settled(cluster)
    store(first, "t", "before")

    def has_crashed():
        with suppress(httpx.TransportError):
            assert _request(killed if victim == "coordinator" else first).status_code == 503
        return not killed.is_running()

    until(has_crashed)
    assert _stored_level(killed) == (NEW if step in ("after-write", "after-boot") else OLD)
    assert ask(first, "/v1/cluster")["feature_level"] == OLD
    killed.settings["CRASH_STEP"] = ""
    killed.start()
    until_settled(cluster)
    assert ctl(first, "cluster", "upgrade").returncode == 0
    until_level(cluster, NEW)
    store(killed, "t", "after")
    until(lambda: payloads(first, "t") == ["before", "after"])
