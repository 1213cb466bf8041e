"""Decides when to rebalance, using thresholds and cooldowns to avoid oscillation.

Rebalancing starts only at high utilization and a sustained imbalance, measured or forecast. Slot 0
is never moved, because its leader is the coordinator.
"""

from collections.abc import Container, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from sprawl.cluster.balance.planning import Cause, Plan, Workload, excess, moves
from sprawl.cluster.load import DELIVERY_WORK, SlotLoad, projected_utilization, work
from sprawl.cluster.rates import Rates
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.limits import (
    BALANCE_COOLDOWN_S,
    BALANCE_EXCESS_BEGIN,
    BALANCE_EXCESS_END,
    BALANCE_FORCED_S,
    BALANCE_STEP_S,
    BALANCE_SUSTAINED_S,
    BALANCE_UTILIZATION_PERCENT_MIN,
    BALANCE_WORK_MIN,
)
from sprawl.system.clock import SECOND_NS

if TYPE_CHECKING:
    from sprawl._native import SlotTable

# A step that moves less than this fraction of the mean load is not worth pausing publishes.
_GAIN_MIN: Final = 0.02
# Once started, rebalancing continues for this long even if utilization falls below the minimum.
_CONTINUE_NS: Final = int(BALANCE_FORCED_S * SECOND_NS)


class Balancer:
    """The coordinator's rebalancing state. All times come from a monotonic clock."""

    def __init__(self) -> None:
        self._since_ns: int | None = None
        self._step_ns: int | None = None
        self._cooldowns: dict[int, int] = {}
        self._continue_until_ns = 0
        self._started_by: Cause = "load"

    def next_step(self, loads: Mapping[str, Rates], table: SlotTable, now_ns: int) -> Plan:
        """Plan the next automatic rebalancing step from ``loads``, each node's reported rates.

        The plan may have no moves. If it has any, the caller must execute them at once, because
        their slots enter a cooldown here.
        """
        self._cooldowns = {slot: until for slot, until in self._cooldowns.items() if until > now_ns}
        is_moving = self._step_ns is not None
        workloads = _workloads(loads, table, self._cooldowns)
        has_load = any(workload.total >= BALANCE_WORK_MIN for workload in workloads.values())
        is_continuing = now_ns < self._continue_until_ns and (
            has_load or self._started_by == "manual"
        )
        if is_continuing or _has_busy_node(workloads):
            plan = _plan(workloads, BALANCE_EXCESS_END if is_moving else BALANCE_EXCESS_BEGIN)
        else:
            plan = Plan(
                f"no node above the mean load is {BALANCE_UTILIZATION_PERCENT_MIN}% utilized"
            )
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
        plan = self._explain(plan, loads, table, is_continuing=is_continuing)
        if not is_moving and not is_continuing:
            self._continue_until_ns, self._started_by = now_ns + _CONTINUE_NS, plan.cause
        self._record_step(plan, now_ns)
        return plan

    def pause(self) -> None:
        """Reset the imbalance timers while leadership cannot be moved."""
        self._since_ns = self._step_ns = None

    def plan_manual(self, loads: Mapping[str, Rates], table: SlotTable) -> Plan:
        """Plan the first step of a manual rebalance, ignoring utilization and cooldowns."""
        return replace(_plan(_workloads(loads, table, ()), BALANCE_EXCESS_END), cause="manual")

    def begin(self, plan: Plan, now_ns: int) -> None:
        """Record that a manual step was executed, so that ``next_step`` continues the rebalance."""
        self._since_ns = now_ns
        self._continue_until_ns, self._started_by = now_ns + _CONTINUE_NS, "manual"
        self._record_step(plan, now_ns)

    def _explain(
        self, plan: Plan, loads: Mapping[str, Rates], table: SlotTable, *, is_continuing: bool
    ) -> Plan:
        """Add the cause to an automatic step: a forecast, if measured load would not justify it."""
        measured = _workloads(
            {name: _without_peaks(load) for name, load in loads.items()}, table, ()
        )
        totals = {name: workload.total for name, workload in measured.items()}
        source = max((move.source for move in plan.moves), key=plan.before.__getitem__)
        above = f"{_excess_of(source, plan.before):.0%} above the mean load"
        is_busy = _has_busy_node(measured)
        is_uneven = _excess_of(source, totals) > BALANCE_EXCESS_BEGIN
        expects_more = plan.before[source] > totals[source] * (1 + BALANCE_EXCESS_END)
        if (expects_more and not (is_busy and is_uneven)) or not (is_busy or is_continuing):
            change = f"from {totals[source]:,.0f} to {plan.before[source]:,.0f} messages per second"
            reason = f"{source} is forecast to go {change}, {above}"
            return replace(plan, cause="forecast", reason=reason)
        percent = min(measured[source].utilization_percent, 100)
        return replace(
            plan,
            cause="manual" if self._started_by == "manual" and not is_busy else "load",
            reason=f"{source} is {above}, at {percent:.0f}% utilization",
        )

    def _record_step(self, plan: Plan, now_ns: int) -> None:
        self._step_ns = now_ns
        until_ns = now_ns + int(BALANCE_COOLDOWN_S * SECOND_NS)
        self._cooldowns |= dict.fromkeys(
            (slot for move in plan.moves for slot in move.slots), until_ns
        )


def _has_busy_node(workloads: Mapping[str, Workload]) -> bool:
    """Return whether a node above the mean load is highly utilized by the slots that it leads."""
    total = sum(workload.total for workload in workloads.values())
    return any(
        workload.utilization_percent >= BALANCE_UTILIZATION_PERCENT_MIN
        and workload.total >= max(BALANCE_WORK_MIN, total / len(workloads))
        for workload in workloads.values()
    )


def _excess_of(name: str, totals: Mapping[str, float]) -> float:
    """Return how far a node is above the mean load, as a fraction of the mean."""
    return totals[name] * len(totals) / sum(totals.values()) - 1 if totals[name] else -1.0


def _without_peaks(load: Rates) -> Rates:
    return load._replace(
        slots=tuple(SlotLoad(one.slot, one.work) for one in load.slots if one.work)
    )


def _workloads(
    loads: Mapping[str, Rates], table: SlotTable, cooldowns: Container[int]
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
        current = work(load.appended_per_s, load.appended_bytes_per_s)
        current += load.delivered_per_s * DELIVERY_WORK
        fixed += max(current - sum(reported.work for reported in load.slots), 0.0)
        for reported in load.slots:
            expected = max(reported.work, reported.peak)
            if leader(reported.slot) != at:
                # The slot was transferred after this report.
                continue
            if reported.slot == COORDINATOR_SLOT or reported.slot in cooldowns:
                fixed += expected
            else:
                movable[reported.slot] = expected
        replicas = {slot: [names[index] for index in table.replicas(slot)] for slot in movable}
        added = max(fixed + sum(movable.values()) - current, 0.0)
        workloads[names[at]] = Workload(
            fixed,
            movable,
            load.cpu_percent,
            replicas,
            projected_utilization(load.utilization_percent, current, added),
        )
    return workloads


def _transferred_load(loads: Mapping[str, Rates], table: SlotTable) -> dict[int, float]:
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
