"""Adding a cloud tier to an existing cluster, by rolling restart or all at once."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import httpx
import pytest

from sprawl.cli.ctl.app import main
from tests.cluster.corruption import read_all
from tests.support.api.calls import ask, call, payloads, publish, store
from tests.support.api.compaction import start, write
from tests.support.cloud.queries import BUCKET, rows_of, settings_of
from tests.support.nodes.cluster import Nodes, until_both_replicate
from tests.support.nodes.process import NodeProcess, StartFailed
from tests.support.nodes.sharded import leader_first, start_sharded, until_settled
from tests.support.polling import until

pytestmark = [pytest.mark.needs("duckdb"), pytest.mark.timeout(300)]
_OFF = {"SPRAWL_STORAGE_CLOUD_ENABLED": "false"}
_SMALL = {"SPRAWL_STORAGE_DISK_MAX_SIZE": str(16 << 20)}
_COUNTS = 'select count(*), count(distinct (topic_id, partition, "offset")) from messages'


def cloud_of(node: NodeProcess) -> Any:
    return ask(node, "/v1/tiers")["tiers"][-1]


def until_reported(node: NodeProcess, why: str) -> None:
    until(lambda: why in (cloud_of(node)["last_error"] or ""))


def restart(node: NodeProcess, settings: dict[str, str]) -> None:
    assert node.stop() == 0
    node.settings.update(settings)
    node.start()


def send(node: NodeProcess, sent: list[str]) -> None:
    """Publish one message, retrying until it is acknowledged."""
    payload = str(len(sent))
    until(lambda: publish(node, "t", payload, headers={"Idempotency-Key": payload}).is_success)
    sent.append(payload)


def move_all(made: Sequence[NodeProcess]) -> None:
    """Wait until every node reports that all its windows are uploaded."""

    def is_moved(node: NodeProcess) -> bool:
        body = {"topic": "t", "tier": "cloud"}
        asked = httpx.post(f"{node.url}/store/tiers", json=body, timeout=60)
        return (
            asked.is_success
            and cloud_of(node)["segments"] > 0
            and not cloud_of(node)["waiting_windows"]
        )

    for node in made:
        until(lambda node=node: is_moved(node))


@pytest.mark.long
def test_a_rolling_restart_adds_a_cloud_tier(nodes: Nodes, tmp_path: Path) -> None:
    objects, wrong = tmp_path / "objects", tmp_path / "wrong"
    a = nodes.start("a")
    made = _, b, c = a, nodes.start("b", a), nodes.start("c", a)
    until(lambda: all(len(row["replicas"]) == 3 for row in ask(a, "/v1/slots")["slots"]))
    sent: list[str] = []
    send(a, sent)
    restart(a, settings_of(objects))
    until_reported(a, "node b: its cloud tier is off")
    send(a, sent)
    assert c.stop() == 0
    send(b, sent)
    c.settings.update(settings_of(wrong))
    c.start()
    assert not objects.exists()
    b.kill()
    send(c, sent)
    b.settings.update(settings_of(objects))
    b.start()
    until_reported(b, f"node c: its bucket {BUCKET} at file://{wrong}")
    asked = httpx.post(f"{b.url}/store/tiers", json={"topic": "t", "tier": "cloud"}, timeout=60)
    assert asked.status_code == 503
    send(b, sent)
    restart(c, settings_of(objects))
    move_all(made)
    assert [payloads(node, "t") for node in made] == [sent] * 3
    nodes.close()
    assert rows_of(objects, _COUNTS) == [(len(sent), len(sent))]
    assert not list(wrong.rglob("*.parquet"))
    c.settings.update(_OFF)
    with pytest.raises(StartFailed, match="SPRAWL_STORAGE_CLOUD_ENABLED=true"):
        c.start()


@pytest.mark.long
def test_two_nodes_enable_the_cloud_tier_after_only_the_leader_dropped_data(
    nodes: Nodes, tmp_path: Path
) -> None:
    objects = tmp_path / "objects"
    small = nodes.start("a", **_SMALL)
    pair = _, large = small, nodes.start("b", small)
    until_both_replicate(pair)
    for topic in ("idle", "busy"):
        made = httpx.put(f"{small.url}/v1/topics/{topic}", json={"discard": "old"}, timeout=60)
        assert made.is_success
    store(small, "idle", "dropped")

    def has_dropped() -> bool:
        publish(small, "busy", "x" * 500_000)
        return not payloads(small, "idle")

    until(has_dropped)
    sent: list[str] = []
    send(small, sent)
    # The node releases its replica assignments on shutdown and regains them while it waits.
    restart(small, settings_of(objects))
    until_both_replicate(pair)
    # This makes the small node the leader.
    assert large.stop() == 0
    until_reported(small, "node b: it is offline")
    small.kill()
    # The node needs the space and requests it.
    large.settings.update(settings_of(objects) | _SMALL)
    for node in pair:
        node.spawn()
    for node in pair:
        until(node.is_ready)
    until(lambda: cloud_of(large)["moved_windows"])
    send(large, sent)
    move_all(pair)
    assert [payloads(node, "t") for node in pair] == [sent] * 2
    nodes.close()
    ((messages, places),) = rows_of(objects, _COUNTS)
    assert messages == places


@pytest.mark.long
def test_a_full_node_discards_old_messages_until_uploads_start(
    nodes: Nodes, tmp_path: Path
) -> None:
    objects = tmp_path / "objects"
    cluster = first, *others = start_sharded(nodes, 3, **_SMALL)
    call(first, "PUT", "topics/t", discard="old")
    restart(first, settings_of(objects))
    until_reported(first, "its cloud tier is off")
    cluster = leader_first(cluster, "t")
    if cluster[0] is not first:
        restart(cluster[0], settings_of(objects))
        others.remove(cluster[0])
        until_settled(cluster)

    def is_stored(payload: str) -> bool:
        response = publish(cluster[0], "t", payload)
        assert response.status_code in {201, 503}, response.text
        return response.is_success

    for number in range(120):
        until(lambda number=number: is_stored(f"{number} ".ljust(250_000, "x")))
    assert not objects.exists()
    for node in others:
        restart(node, settings_of(objects))
    until_settled(cluster)
    move_all(cluster)
    kept = [int(payload.split()[0]) for payload in read_all(first, "t")[0]]
    assert 0 < kept[0] < 100 and list(dict.fromkeys(kept)) == list(range(kept[0], 120))


@pytest.mark.long
def test_a_full_node_discards_nothing_if_only_the_bucket_prevents_uploads(
    nodes: Nodes, tmp_path: Path
) -> None:
    cluster = start_sharded(nodes, 3, **_SMALL)
    call(cluster[0], "PUT", "topics/t", discard="old")
    for node in cluster:
        restart(node, settings_of(tmp_path / f"objects-{node.node_id}"))
    until_settled(cluster)
    for node in cluster:
        until_reported(node, "configure the same bucket on all nodes")
    leader = leader_first(cluster, "t")[0]
    stored: list[str] = []

    def is_full() -> bool:
        assert len(stored) < 120, "the node has discarded messages"
        response = publish(leader, "t", payload := f"{len(stored)} ".ljust(250_000, "x"))
        if response.is_success:
            stored.append(payload)
        return response.status_code == 507

    until(is_full)
    assert set(stored) <= set(read_all(leader, "t")[0])


@pytest.mark.long
def test_values_that_a_peer_may_have_compacted_away_are_not_uploaded(nodes, tmp_path):
    first = start(nodes, "a")
    pair = first, start(nodes, "b", first)
    until_both_replicate(pair)
    call(first, "PUT", "topics/t", cleanup_policy="compact", tombstone_retention_s=0)
    for change in ("deleted=1", "deleted", "kept=1"):
        write(first, "t", change)
    for node in pair:
        restart(node, settings_of(tmp_path / "objects"))
        until_both_replicate(pair)
    move_all(pair)
    assert rows_of(tmp_path / "objects", 'select "offset" from messages order by 1') == [(1,), (2,)]


@pytest.mark.long
def test_doctor_passes_after_each_restart_of_the_rollout(nodes, tmp_path, capsys):
    made = *others, last = start_sharded(nodes, 4)

    def passing_report():
        status, report = main(["doctor", "-n", last.url]), capsys.readouterr().out
        return report if status == 0 else ""

    send(last, [])
    for node in others:
        restart(node, settings_of(tmp_path / "objects"))
        until_reported(node, "its cloud tier is off")
        until(lambda: "WARNING cloud_tier_pending" in passing_report())
    assert main(["tier", "move", "--to", "cloud", "-n", last.url]) != 0
    # The wording depends on whether n3 has become the coordinator.
    error = capsys.readouterr().err
    assert "the cloud tier is off on node n3" in error or "node n3: its cloud tier is off" in error
    restart(last, settings_of(tmp_path / "objects"))
    until(lambda: (report := passing_report()) and "cloud_tier_pending" not in report)
    for node in made:
        for advice in ("configure the same bucket", "the same store", "the node that wrote"):
            assert advice not in node.log.read_text()
