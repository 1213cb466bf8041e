"""A model cluster with synthetic load and virtual time, for testing the balancer."""

import itertools
from collections.abc import Callable, Mapping, Sequence
from functools import cache

from sprawl._native import SlotTable
from sprawl.cluster.balance import Balancer, Plan
from sprawl.cluster.load import SlotLoad
from sprawl.cluster.rates import Rates, decode_rates, encode_rates
from sprawl.limits import BALANCE_CHECK_S, LOAD_SLOTS_MAX, SLOTS_COUNT
from sprawl.system.clock import SECOND_NS

NODES = ("a", "b", "c")
# The load that saturates a node.
CAPACITY = 40_000

Work = Callable[[float], Mapping[int, float]]
"""Maps a time in seconds to each slot's messages per second."""


class World:
    """Storage nodes with three replicas per slot. Node a leads the slots not in ``leaders``.

    ``peaks`` supplies the load forecasts, and ``utilization`` maps a node's load to a percentage.
    """

    def __init__(
        self,
        work: Work,
        *,
        delivered: float = 0.0,
        cpu: Mapping[str, float] | None = None,
        peaks: Work = lambda _: {},
        leaders: Mapping[int, int] | None = None,
        nodes: Sequence[str] = NODES,
        utilization: Callable[[float], float] = lambda work: 100 * work / CAPACITY,
    ) -> None:
        self._utilization = utilization
        self.nodes = nodes
        self.leaders = [0] * SLOTS_COUNT
        for slot, leader in (leaders or {}).items():
            self.leaders[slot] = leader
        self.balancer = Balancer()
        self.moved_count = 0
        self._work, self._peaks = work, peaks
        self._delivered, self._cpu = delivered, cpu or {}
        self._epochs = itertools.count(1)
        self.table = self._new_table()
        self.time_s = 0.0

    def totals(self) -> dict[str, float]:
        """Return each node's current load."""
        totals = dict.fromkeys(self.nodes, 0.0)
        for slot, work in self._work(self.time_s).items():
            totals[self.nodes[self.leaders[slot]]] += work
        totals[self.nodes[self.leaders[0]]] += self._delivered / 2
        return totals

    def step(self) -> Plan:
        """Run the balancer once, apply its plan and advance time."""
        plan = self.balancer.next_step(self.loads(), self.table, int(self.time_s * SECOND_NS))
        self.apply(plan)
        self.time_s += BALANCE_CHECK_S
        return plan

    def plan_manual(self) -> Plan:
        """Return the first step of a manual rebalance without applying it."""
        return self.balancer.plan_manual(self.loads(), self.table)

    def begin(self) -> None:
        """Start a manual rebalance."""
        plan = self.plan_manual()
        self.balancer.begin(plan, int(self.time_s * SECOND_NS))
        self.apply(plan)

    def live(self, seconds: float) -> list[float]:
        """Run for ``seconds``, and return the busiest node's excess over the mean at each step."""
        excesses = []
        for _ in range(int(seconds / BALANCE_CHECK_S)):
            totals = self.totals().values()
            excesses.append(max(totals) * len(self.nodes) / max(sum(totals), 1e-9) - 1)
            self.step()
        return excesses

    def loads(self) -> dict[str, Rates]:
        """Return each node's load report after a round trip through its encoding."""
        now, soon = self._work(self.time_s), self._peaks(self.time_s)
        loads, totals = {}, self.totals()
        for at, name in enumerate(self.nodes):
            led = {slot: work for slot, work in now.items() if self.leaders[slot] == at}
            reported = sorted(led, key=lambda slot: -led[slot])[:LOAD_SLOTS_MAX]
            reported += [slot for slot in soon if self.leaders[slot] == at and slot not in led]
            rates = Rates(
                cpu_percent=self._cpu.get(name, 10.0),
                appended_per_s=sum(led.values()),
                delivered_per_s=self._delivered if self.leaders[0] == at else 0.0,
                slots=tuple(
                    SlotLoad(slot, round(led.get(slot, 0)), round(soon.get(slot, 0)))
                    for slot in reported
                ),
                utilization_percent=min(round(self._utilization(totals[name])), 100),
            )
            arrived = decode_rates(encode_rates(rates))
            assert arrived is not None
            loads[name] = arrived
        return loads

    def apply(self, plan: Plan) -> None:
        """Change the slot leaders according to a plan."""
        for move in plan.moves:
            for slot in move.slots:
                assert self.nodes[self.leaders[slot]] == move.source
                self.leaders[slot] = self.nodes.index(move.target)
                self.moved_count += 1
        if plan.moves:
            self.table = self._new_table()

    def _new_table(self) -> SlotTable:
        entries = [
            _entry(slot, leader, len(self.nodes)) for slot, leader in enumerate(self.leaders)
        ]
        return SlotTable([*self.nodes, "proxy"], entries, next(self._epochs))


@cache
def _entry(slot: int, leader: int, nodes_count: int) -> tuple[int, int, list[int], int]:
    others = [at for at in range(nodes_count) if at != leader]
    return leader, 1, [leader, *(others[(slot + step) % len(others)] for step in range(2))], 7
