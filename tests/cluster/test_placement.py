"""Replica placement, leader spreading and decommissioning, on real processes."""

from unittest.mock import ANY

import httpx
import pytest

from tests.support.api.calls import ask, payloads, store
from tests.support.nodes.sharded import slot_rows, start_sharded, until_settled
from tests.support.polling import until


def decommission(node, name, query=""):
    return httpx.post(f"{node.url}/v1/cluster/members/{name}:decommission{query}", timeout=60)


@pytest.mark.long
@pytest.mark.no_failover
def test_three_nodes_spread_leaders_and_cannot_be_decommissioned(nodes):
    first, *_ = start_sharded(nodes, 3)
    members = ask(first, "/v1/cluster")["members"]
    assert all(m["replicas"] == 4_096 and 1_000 < m["leads"] < 1_510 for m in members)
    rejected = decommission(first, "n1")
    assert (rejected.status_code, rejected.json()["code"]) == (409, "last_replica")
    assert decommission(first, "n7").status_code == 404


@pytest.mark.long
def test_replicas_and_voters_span_all_zones(nodes):
    cluster = []
    for at in range(6):
        cluster.append(nodes.make(f"n{at}", *cluster[:1], SPRAWL_ZONE="abc"[at // 2]))
        cluster[-1].spawn()
    until_settled(cluster)
    members = ask(cluster[0], "/v1/cluster")["members"]
    zones = {m["node_id"]: m["zone"] for m in members}
    for row in slot_rows(cluster[0]):
        assert sorted(zones[name] for name in row["replicas"]) == ["a", "b", "c"]
    assert {m["zone"] for m in members if m["voter"]} == {"a", "b", "c"}
    assert max(m["replicas"] for m in members) <= 2_253


@pytest.mark.long
def test_decommissioning_moves_all_replicas_and_can_be_cancelled(nodes):
    first, *others = cluster = start_sharded(nodes, 4)
    topics = [f"t{at}" for at in range(12)]
    for topic in topics:
        store(first, topic, "before")
    assert decommission(others[0], "n0").json() == {"node_id": "n0", "status": "decommissioning"}
    until_settled(others)
    found = ask(others[0], "/v1/cluster")
    assert found["reassignment"] == {"pending_slots": 0, "under_replicated_slots": 0}
    assert [m["decommissioned"] for m in found["members"]] == [True, False, False, False]
    for topic in topics:
        store(first, topic, "after")
    assert decommission(first, "n0", "?cancel=true").status_code == 200
    until_settled(cluster)
    assert [payloads(first, topic) for topic in topics] == [["before", "after"]] * len(topics)


@pytest.mark.long
def test_a_decommissioned_node_confirms_its_own_removal(nodes):
    cluster = start_sharded(nodes, 4)
    raft_leader = ask(cluster[0], "/v1/cluster")["leader"]
    gone = next(node for node in reversed(cluster) if node.name != raft_leader)
    others = [node for node in cluster if node is not gone]
    assert decommission(gone, gone.name).is_success
    until_settled(others)
    removed = httpx.post(f"{gone.url}/v1/cluster/members/{gone.name}:remove", timeout=60)
    assert removed.json() == {
        "node_id": gone.name,
        "status": "removed",
        "dry_run": False,
        "effects": ANY,
    }
    assert gone.wait(60) == 1
    for node in others:
        until(lambda node=node: len(ask(node, "/v1/cluster")["members"]) == 3)
