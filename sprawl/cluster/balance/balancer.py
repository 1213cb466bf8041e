"""When something is moved: not for little, not at once, not again and again.

In: what each node reports, the slot table, the time. Out: one ``Plan`` for each look. Invariants:
slot 0 is never moved, since its leader is the home; nothing is moved while there is little to do; what
was moved stays for a while.
"""

from collections.abc import Container, Mapping
from typing import TYPE_CHECKING, Final

from sprawl.clock import SECOND_NS
from sprawl.cluster.balance.planning import Duty, Plan, excess, moves
from sprawl.cluster.load import DELIVERY_WORK, work
from sprawl.cluster.rates import Rates
from sprawl.limits import (
    BALANCE_ASKED_S,
    BALANCE_EXCESS_BEGIN,
    BALANCE_EXCESS_END,
    BALANCE_LASTS_S,
    BALANCE_REST_S,
    BALANCE_STEP_S,
    BALANCE_WORK_MIN,
)
from sprawl.model import HOME_SLOT

if TYPE_CHECKING:
    from sprawl._native import SlotTable

# A step that moves less than this share of the mean is not worth the moment without publishes.
_GAIN_MIN: Final = 0.02
# What has begun goes on so long, however little there is to do by then.
_GOES_ON_NS: Final = int(BALANCE_ASKED_S * SECOND_NS)


class Balancer:
    """What the home knows of its last steps; times are those of a clock that never goes back."""

    def __init__(self) -> None:
        self._since_ns: int | None = None
        self._step_ns: int | None = None
        self._rests: dict[int, int] = {}
        self._goes_on_until_ns = 0

    def look(self, loads: Mapping[str, Rates], table: "SlotTable", now_ns: int) -> Plan:
        """The next step, which the caller takes at once; without moves when nothing is to be done now."""
        self._rests = {slot: until for slot, until in self._rests.items() if until > now_ns}
        is_moving = self._step_ns is not None
        duties = _duties(loads, table, self._rests)
        most = max((duty.total for duty in duties.values()), default=0.0)
        if most < BALANCE_WORK_MIN and now_ns >= self._goes_on_until_ns:
            plan = Plan(f"no node has {BALANCE_WORK_MIN} messages a second to deal with")
        else:
            plan = _plan(duties, BALANCE_EXCESS_END if is_moving else BALANCE_EXCESS_BEGIN)
        if not plan.moves:
            # What was moved a moment ago may be what fits best: it is looked at again once it has rested.
            self._since_ns = self._step_ns = None
            return plan
        if self._since_ns is None:
            self._since_ns = now_ns
        pause_s, from_ns = BALANCE_LASTS_S, self._since_ns
        if self._step_ns is not None:
            pause_s, from_ns = BALANCE_STEP_S, self._step_ns
        if now_ns - from_ns < pause_s * SECOND_NS:
            return Plan(f"{plan.reason}; that may pass", before=plan.before)
        if not is_moving and now_ns >= self._goes_on_until_ns:
            self._goes_on_until_ns = now_ns + _GOES_ON_NS
        self._note(plan, now_ns)
        return plan

    def pause(self) -> None:
        """Nothing can be moved: what was seen until now says nothing of the time after it."""
        self._since_ns = self._step_ns = None

    def ask(self, loads: Mapping[str, Rates], table: "SlotTable") -> Plan:
        """The first step, however little there is to do, and however short a time ago something was moved."""
        return _plan(_duties(loads, table, ()), BALANCE_EXCESS_END)

    def begin(self, plan: Plan, now_ns: int) -> None:
        """The step that was asked for is taken; others follow by ``look``, for some minutes at most."""
        self._since_ns = now_ns
        self._goes_on_until_ns = now_ns + _GOES_ON_NS
        self._note(plan, now_ns)

    def _note(self, plan: Plan, now_ns: int) -> None:
        self._step_ns = now_ns
        until_ns = now_ns + int(BALANCE_REST_S * SECOND_NS)
        self._rests |= dict.fromkeys((slot for move in plan.moves for slot in move.slots), until_ns)


def _duties(
    loads: Mapping[str, Rates], table: "SlotTable", rests: Container[int]
) -> dict[str, Duty]:
    """What each holder has to do that says so; slots that rest are not to be moved.

    A holder has all slots, so it can lead each of them.
    """
    names, leader = table.members, table.leader
    duties: dict[str, Duty] = {}
    holders = {at for (_, _, replicas, _), _ in table.groups() for at in replicas}
    taken = _taken(loads, table)
    for at in sorted(holders):
        load = loads.get(names[at])
        if load is None:
            continue
        fixed, movable = taken.get(at, 0.0), {}
        unnamed = work(load.appended_per_s, load.appended_bytes_per_s)
        unnamed += load.delivered_per_s * DELIVERY_WORK
        for told in load.slots:
            unnamed -= told.work
            expected = max(told.work, told.peak)
            if leader(told.slot) != at:
                # Given away since it counted.
                continue
            if told.slot == HOME_SLOT or told.slot in rests:
                fixed += expected
            else:
                movable[told.slot] = expected
        duties[names[at]] = Duty(fixed + max(unnamed, 0.0), movable, load.cpu_percent)
    return duties


def _taken(loads: Mapping[str, Rates], table: "SlotTable") -> dict[int, float]:
    """By member the work of slots that it was given, and that only who gave them away has counted yet."""
    told = {told.slot: max(told.work, told.peak) for load in loads.values() for told in load.slots}
    for node_id, load in loads.items():
        for counted in load.slots:
            if table.leader_id(counted.slot) == node_id:
                told.pop(counted.slot, None)
    taken: dict[int, float] = {}
    for slot, work_of_it in told.items():
        if (at := table.leader(slot)) is not None:
            taken[at] = taken.get(at, 0.0) + work_of_it
    return taken


def _plan(duties: Mapping[str, Duty], excess_max: float) -> Plan:
    if len(duties) < 2:
        return Plan("no other node holds the slots and says what it has to do")
    before = {name: duty.total for name, duty in duties.items()}
    if excess(before) <= excess_max:
        return Plan(f"no node has {excess_max:.0%} more to do than the mean", before=before)
    busiest = max(before, key=lambda name: before[name])
    reason = f"{busiest} has {excess(before):.0%} more to do than the mean"
    found, after = moves(duties), dict(before)
    for move in found:
        moved = sum(duties[move.source].slots[slot] for slot in move.slots)
        after[move.source] -= moved
        after[move.target] += moved
    gained = sum(max(before[name] - after[name], 0.0) for name in before)
    if gained < _GAIN_MIN * sum(before.values()) / len(before):
        return Plan(f"{reason}, and no slots that others could take with profit", before=before)
    return Plan(reason, found, before, after)
