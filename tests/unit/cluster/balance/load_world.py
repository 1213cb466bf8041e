"""Some nodes that hold all slots, with the work that a test gives them; no network, and no time but that of the test."""

import itertools
from collections.abc import Callable, Mapping, Sequence

from sprawl._native import SlotTable
from sprawl.clock import SECOND_NS
from sprawl.cluster.balance import Balancer, Plan
from sprawl.cluster.load import SlotLoad
from sprawl.cluster.rates import Rates, decode_rates, encode_rates
from sprawl.limits import BALANCE_LOOK_S, LOAD_SLOTS_MAX, SLOTS_COUNT

NODES = ("a", "b", "c")

Work = Callable[[float], Mapping[int, float]]
"""Messages a second of each slot at a time in seconds."""


class World:
    """At the start ``a`` leads all slots, or as ``leaders`` says; ``peaks`` are the forecasts.

    Of more than three ``nodes`` three count for each slot.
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
    ) -> None:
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
        """What each node has to do now."""
        totals = dict.fromkeys(self.nodes, 0.0)
        for slot, work in self._work(self.time_s).items():
            totals[self.nodes[self.leaders[slot]]] += work
        totals[self.nodes[self.leaders[0]]] += self._delivered / 2
        return totals

    def look(self) -> Plan:
        """One look of the home, and what follows from it."""
        plan = self.balancer.look(self.loads(), self.table, int(self.time_s * SECOND_NS))
        self.apply(plan)
        self.time_s += BALANCE_LOOK_S
        return plan

    def ask(self) -> Plan:
        """What somebody who asks would get."""
        return self.balancer.ask(self.loads(), self.table)

    def begin(self) -> None:
        """Somebody asks for the first step, and for those that follow."""
        plan = self.ask()
        self.balancer.begin(plan, int(self.time_s * SECOND_NS))
        self.apply(plan)

    def live(self, seconds: float) -> list[float]:
        """Looks for so long; by which share of the mean the busiest node was above it, look by look."""
        excesses = []
        for _ in range(int(seconds / BALANCE_LOOK_S)):
            totals = self.totals().values()
            excesses.append(max(totals) * len(self.nodes) / max(sum(totals), 1e-9) - 1)
            self.look()
        return excesses

    def loads(self) -> dict[str, Rates]:
        """What the nodes report, as it arrives."""
        now, soon = self._work(self.time_s), self._peaks(self.time_s)
        loads = {}
        for at, name in enumerate(self.nodes):
            led = {slot: work for slot, work in now.items() if self.leaders[slot] == at}
            told = sorted(led, key=lambda slot: -led[slot])[:LOAD_SLOTS_MAX]
            told += [slot for slot in soon if self.leaders[slot] == at and slot not in led]
            rates = Rates(
                cpu_percent=self._cpu.get(name, 10.0),
                appended_per_s=sum(led.values()),
                delivered_per_s=self._delivered if self.leaders[0] == at else 0.0,
                slots=tuple(
                    SlotLoad(slot, round(led.get(slot, 0)), round(soon.get(slot, 0)))
                    for slot in told
                ),
            )
            arrived = decode_rates(encode_rates(rates))
            assert arrived is not None
            loads[name] = arrived
        return loads

    def apply(self, plan: Plan) -> None:
        """Has the slots led as the plan says."""
        for move in plan.moves:
            for slot in move.slots:
                assert self.nodes[self.leaders[slot]] == move.source
                self.leaders[slot] = self.nodes.index(move.target)
                self.moved_count += 1
        if plan.moves:
            self.table = self._new_table()

    def _new_table(self) -> SlotTable:
        entries = []
        for slot, leader in enumerate(self.leaders):
            others = [at for at in range(len(self.nodes)) if at != leader]
            seats = [leader, *(others[(slot + step) % len(others)] for step in range(2))]
            entries.append((leader, 1, seats, 7))
        return SlotTable([*self.nodes, "door"], entries, next(self._epochs))
