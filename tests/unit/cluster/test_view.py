"""The cluster view that API responses use."""

import pytest

from sprawl._native import SlotTable
from sprawl.cluster.view import ClusterView, Liveness, MemberView
from sprawl.limits import SLOTS_COUNT


@pytest.mark.parametrize(
    ("liveness", "in_sync"),
    [("alive", "ab"), ("suspect", "ab"), ("dead", "a"), ("left", "a")],
)
def test_dead_replica_is_not_in_sync(liveness: Liveness, in_sync: str) -> None:
    def member(name: str, liveness: Liveness = "alive") -> MemberView:
        return MemberView(node_id=name, host="h", port=1, http_port=2, liveness=liveness)

    # The last of the three replicas is out of sync.
    table = SlotTable(["a", "b", "c"], [(0, 1, [0, 1, 2], 0b011)] * SLOTS_COUNT, 1)
    members = member("a"), member("b", liveness), member("c")
    (slot,) = ClusterView(members=members, leader_id="a", table=table).slots([7])
    assert slot.replicas == ("a", "b", "c")
    assert slot.in_sync == tuple(in_sync)


def test_slots_are_counted_by_leader_and_by_replica() -> None:
    entries = [(0, 1, [0, 1], 3), (None, 2, [1, 2], 3), (0, 3, [0, 1], 3), (2, 1, [2], 1)]
    table = SlotTable(["a", "b", "c"], entries * (SLOTS_COUNT // 4), 1)
    leads, held = ClusterView(members=(), leader_id="a", table=table).slot_counts()
    assert leads == {"a": 2048, None: 1024, "c": 1024}
    assert held == {"a": 2048, "b": 3072, "c": 2048}
