"""Basic Raft behaviour: elections, proposals from any node, and restarts."""

from sprawl.cluster.control.commands import Barrier, SlotPlan, change_slots
from tests.unit.cluster.control.cluster import Cluster, found


def _moved(cluster: Cluster, slot: int, epoch: int, leader: str) -> bool:
    names = tuple(sorted(cluster.states[leader].members))
    plan = SlotPlan(slot, epoch, leader, names, names)
    return cluster.do(leader, change_slots([plan])).is_ok


def test_single_node_becomes_leader_immediately(cluster: Cluster) -> None:
    cluster.start("a", "a")
    assert cluster.until(lambda: cluster.states["a"].is_leader) <= 0.05
    assert cluster.do("a", found("a")).is_ok
    assert cluster.states["a"].table is not None


def test_slot_change_is_replicated_to_three_nodes(cluster: Cluster) -> None:
    cluster.form("a", "b", "c")
    assert _moved(cluster, 7, 1, "b")
    cluster.until(lambda: all(s.table and s.table.epoch(7) == 2 for s in cluster.states.values()))
    tables = [state.table for state in cluster.states.values()]
    assert all(table is not None and table.leader_id(7) == "b" for table in tables)


def test_committed_commands_survive_a_full_restart(cluster: Cluster) -> None:
    cluster.form("a", "b", "c")
    for slot in range(20):
        assert _moved(cluster, slot, 1, "abc"[slot % 3])
    for name in "abc":
        cluster.kill(name)
    for name in "abc":
        cluster.start(name)
    leader = cluster.leader()
    assert cluster.do(leader, Barrier()).is_ok
    table = cluster.states[leader].table
    assert table is not None
    assert [table.leader_id(slot) for slot in range(20)] == [*"abc" * 6, "a", "b"]
