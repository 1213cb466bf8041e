"""A node that joins with the id of the former sole voter does not take over its role."""

import shutil
from random import Random

import pytest

from sprawl.cluster.control import Control, SlotPlan, change_slots
from sprawl.cluster.control.commands import Barrier, Join, Leave
from sprawl.cluster.control.wire import Append, decode_frame
from sprawl.common.model import first_start_after
from sprawl.system.clock import SystemClock
from tests.unit.cluster.control.cluster import found, member, vote

SUCCESSOR = member("a", first_start_after(1))


@pytest.fixture
def rejoined(cluster):
    """The successor of node a has installed a's snapshot, and receives no later entry."""
    cluster.start("a", "a")
    assert cluster.do("a", found("a")).is_ok
    assert cluster.do("a", Barrier()).is_ok
    cluster.nodes["a"]._engine.compact()
    cluster.run(1)
    for name in "bc":
        cluster.start(name, cluster.states["a"].voters)
        assert cluster.do("a", Join(member(name))).is_ok
    assert cluster.do("a", vote(*"abc")).is_ok
    cluster.until(lambda: all(len(cluster.states[name].voters) == 3 for name in "abc"))

    cluster.kill("a")
    shutil.rmtree(cluster.folder / "a")
    table = cluster.states["b"].table
    plans = [SlotPlan(slot, table.epoch(slot), "b", ("b", "c")) for slot in range(4_096)]
    assert cluster.do("b", change_slots(plans)).is_ok
    assert cluster.do("b", Leave("a")).is_ok
    cluster.until(lambda: "a" not in cluster.states["b"].voters)
    assert cluster.do("b", Join(SUCCESSOR)).is_ok

    def drop_entries(_sender, receiver, body):
        frame = decode_frame(body)
        is_late = receiver == "a" and cluster.nodes["a"].last_position[1] > 1
        return () if is_late and isinstance(frame, Append) else (body,)

    cluster.tamper = drop_entries
    cluster.start("a", cluster.states["b"].voters, SUCCESSOR)
    cluster.until(lambda: cluster.states["a"].voters == {"a"})
    return cluster


@pytest.mark.medium
@pytest.mark.parametrize("restarts", [False, True])
def test_an_old_snapshot_does_not_let_the_node_elect_itself(rejoined, restarts):
    term = rejoined.states["b"].term
    if restarts:
        rejoined.kill("a")
        rejoined.start("a", "bc", SUCCESSOR)
    rejoined.run(10)
    assert "a" not in rejoined.leaders()

    rejoined.tamper = lambda _sender, _receiver, body: (body,)
    assert rejoined.do("a", Barrier()).is_ok
    assert rejoined.states["a"].members["a"].boot_count == SUCCESSOR.boot_count
    assert rejoined.states["a"].term == term


async def test_startup_does_not_wait_for_the_node_to_elect_itself(rejoined):
    rejoined.kill("a")
    control = Control(
        rejoined.folder / "a",
        "a",
        clock=SystemClock(),
        rng=Random(0),
        send=lambda _node_id, _body: None,
        on_change=lambda _state: None,
        on_failed=pytest.fail,
        voters="bc",
        joined=SUCCESSOR,
    )
    await control.start()
    try:
        assert control.predates_join and not control.is_leader
    finally:
        await control.stop()
