"""Feeds random load reports to the balancer, because simulated traffic is too light for it."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from sprawl.cluster.load import SlotLoad
from sprawl.cluster.rates import Rates
from tests.support.fakes.gossip_network import MS

if TYPE_CHECKING:
    from tests.sim.host import Host

# Messages per second.
_WORK_MAX: Final = 40_000


def balance(coordinator: Host, slots: Sequence[int]) -> None:
    """Report random load for these slots, and run the coordinator's balancer shortly afterwards."""
    world, table = coordinator.world, coordinator.state.table
    assert table is not None, "the coordinator has a slot table"
    rng = world.rng
    reported: dict[str, list[SlotLoad]] = {name: [] for name in (*table.members, *world.hosts)}
    for slot in slots:
        # Sometimes another node reports the slot, as a previous leader would.
        leader = table.leader_id(slot) if rng.random() < 0.9 else rng.choice(table.members)
        if leader is not None:
            reported[leader].append(SlotLoad(slot, rng.uniform(0, _WORK_MAX)))
    loads: dict[str, Rates] = {}
    for name, host in world.hosts.items():
        appended = sum(slot.work for slot in reported[name])
        rates = Rates(
            rng.uniform(0, 100),
            appended,
            slots=tuple(reported[name]),
            utilization_percent=min(round(100 * appended / _WORK_MAX), 100),
        )
        # A report can be missing.
        if host is coordinator or rng.random() < 0.9:
            loads[name] = rates
    world.at(coordinator, 20 * MS, _move, coordinator, loads)


def _move(coordinator: Host, loads: Mapping[str, Rates]) -> None:
    """Run one automatic or manual rebalancing step."""
    world, table = coordinator.world, coordinator.state.table
    if table is None or not coordinator.replicator.leadership.may_balance:
        return
    if world.rng.random() < 0.3:
        plan = coordinator.balancer.next_step(loads, table, world.now_ns)
    elif (plan := coordinator.balancer.plan_manual(loads, table)).moves:
        coordinator.balancer.begin(plan, world.now_ns)
    for move in plan.moves:
        coordinator.replicator.leadership.move(move.slots, move.target)
    coordinator.turn()
