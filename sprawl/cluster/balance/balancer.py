"""Decides when to rebalance, using thresholds and cooldowns to avoid oscillation.

Rebalancing starts only under significant load and a sustained imbalance. Slot 0 is never moved,
because its leader is the coordinator.
"""

from collections.abc import Container, Mapping
from typing import TYPE_CHECKING, Final

from sprawl.clock import SECOND_NS
from sprawl.cluster.balance.planning import Plan, Workload, excess, moves
from sprawl.cluster.load import DELIVERY_WORK, work
from sprawl.cluster.rates import Rates
from sprawl.limits import (
    BALANCE_COOLDOWN_S,
    BALANCE_EXCESS_BEGIN,
    BALANCE_EXCESS_END,
    BALANCE_FORCED_S,
    BALANCE_STEP_S,
    BALANCE_SUSTAINED_S,
    BALANCE_WORK_MIN,
)
from sprawl.model import COORDINATOR_SLOT

if TYPE_CHECKING:
    from sprawl._native import SlotTable

# A step that moves less than this fraction of the mean load is not worth pausing publishes.
_GAIN_MIN: Final = 0.02
# Once started, rebalancing continues for this long even if the load falls below the minimum.
_CONTINUE_NS: Final = int(BALANCE_FORCED_S * SECOND_NS)


class Balancer:
    """The coordinator's rebalancing state. All times come from a monotonic clock."""

    def __init__(self) -> None:
        self._since_ns: int | None = None
        self._step_ns: int | None = None
        self._cooldowns: dict[int, int] = {}
        self._continue_until_ns = 0

    def next_step(self, loads: Mapping[str, Rates], table: "SlotTable", now_ns: int) -> Plan:
        """Plan the next automatic rebalancing step from ``loads``, each node's reported rates.

        The plan may have no moves. If it has any, the caller must execute them at once, because
        their slots enter a cooldown here.
        """
        self._cooldowns = {slot: until for slot, until in self._cooldowns.items() if until > now_ns}
        is_moving = self._step_ns is not None
        workloads = _workloads(loads, table, self._cooldowns)
        most = max((workload.total for workload in workloads.values()), default=0.0)
        if most < BALANCE_WORK_MIN and now_ns >= self._continue_until_ns:
            plan = Plan(f"every node handles fewer than {BALANCE_WORK_MIN} messages per second")
        else:
            plan = _plan(workloads, BALANCE_EXCESS_END if is_moving else BALANCE_EXCESS_BEGIN)
        if not plan.moves:
            # The best slots may be cooling down. They are considered again afterwards.
            self._since_ns = self._step_ns = None
            return plan
        if self._since_ns is None:
            self._since_ns = now_ns
        pause_s, from_ns = BALANCE_SUSTAINED_S, self._since_ns
        if self._step_ns is not None:
            pause_s, from_ns = BALANCE_STEP_S, self._step_ns
        if now_ns - from_ns < pause_s * SECOND_NS:
            return Plan(f"{plan.reason}; waiting to see if it persists", before=plan.before)
        if not is_moving and now_ns >= self._continue_until_ns:
            self._continue_until_ns = now_ns + _CONTINUE_NS
        self._record_step(plan, now_ns)
        return plan

    def pause(self) -> None:
        """Reset the imbalance timers while leadership cannot be moved."""
        self._since_ns = self._step_ns = None

    def plan_manual(self, loads: Mapping[str, Rates], table: "SlotTable") -> Plan:
        """Plan the first step of a manual rebalance, ignoring the minimum load and cooldowns."""
        return _plan(_workloads(loads, table, ()), BALANCE_EXCESS_END)

    def begin(self, plan: Plan, now_ns: int) -> None:
        """Record that a manual step was executed, so that ``next_step`` continues the rebalance."""
        self._since_ns = now_ns
        self._continue_until_ns = now_ns + _CONTINUE_NS
        self._record_step(plan, now_ns)

    def _record_step(self, plan: Plan, now_ns: int) -> None:
        self._step_ns = now_ns
        until_ns = now_ns + int(BALANCE_COOLDOWN_S * SECOND_NS)
        self._cooldowns |= dict.fromkeys(
            (slot for move in plan.moves for slot in move.slots), until_ns
        )


def _workloads(
    loads: Mapping[str, Rates], table: "SlotTable", cooldowns: Container[int]
) -> dict[str, Workload]:
    """Return the load of each reporting storage node, counting slots in cooldown as fixed.

    ``cooldowns`` has the slots that moved too recently to move again.
    """
    names, leader = table.members, table.leader
    workloads: dict[str, Workload] = {}
    storage_nodes = {at for (_, _, replicas, _), _ in table.groups() for at in replicas}
    transferred = _transferred_load(loads, table)
    for at in sorted(storage_nodes):
        load = loads.get(names[at])
        if load is None:
            continue
        fixed, movable = transferred.get(at, 0.0), {}
        unattributed = work(load.appended_per_s, load.appended_bytes_per_s)
        unattributed += load.delivered_per_s * DELIVERY_WORK
        for reported in load.slots:
            unattributed -= reported.work
            expected = max(reported.work, reported.peak)
            if leader(reported.slot) != at:
                # The slot was transferred after this report.
                continue
            if reported.slot == COORDINATOR_SLOT or reported.slot in cooldowns:
                fixed += expected
            else:
                movable[reported.slot] = expected
        replicas = {slot: [names[index] for index in table.replicas(slot)] for slot in movable}
        workloads[names[at]] = Workload(
            fixed + max(unattributed, 0.0), movable, load.cpu_percent, replicas
        )
    return workloads


def _transferred_load(loads: Mapping[str, Rates], table: "SlotTable") -> dict[int, float]:
    """Return, by member index, the load of slots that only their previous leader has reported."""
    reported = {
        reported.slot: max(reported.work, reported.peak)
        for load in loads.values()
        for reported in load.slots
    }
    for node_id, load in loads.items():
        for counted in load.slots:
            if table.leader_id(counted.slot) == node_id:
                reported.pop(counted.slot, None)
    transferred: dict[int, float] = {}
    for slot, slot_work in reported.items():
        if (at := table.leader(slot)) is not None:
            transferred[at] = transferred.get(at, 0.0) + slot_work
    return transferred


def _plan(workloads: Mapping[str, Workload], excess_max: float) -> Plan:
    """Plan moves if the busiest node is more than the fraction ``excess_max`` above the mean."""
    if len(workloads) < 2:
        return Plan("no other storage node has reported its load")
    before = {name: workload.total for name, workload in workloads.items()}
    if excess(before) <= excess_max:
        return Plan(f"no node is more than {excess_max:.0%} above the mean load", before=before)
    busiest = max(before, key=lambda name: before[name])
    reason = f"{busiest} is {excess(before):.0%} above the mean load"
    found, after = moves(workloads), dict(before)
    for move in found:
        moved = sum(workloads[move.source].slots[slot] for slot in move.slots)
        after[move.source] -= moved
        after[move.target] += moved
    gained = sum(max(before[name] - after[name], 0.0) for name in before)
    if gained < _GAIN_MIN * sum(before.values()) / len(before):
        return Plan(f"{reason}, but moving its slots would not help", before=before)
    return Plan(reason, found, before, after)
