"""What simulated nodes have to do, and what the balancer has moved for it.

In: the home, slots. Out: moves. What there is to do is drawn: a simulation has far too few messages for anybody to be busy.
"""

from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING, Final

from sprawl.cluster.balance import Move
from sprawl.cluster.load import SlotLoad
from sprawl.cluster.rates import Rates

if TYPE_CHECKING:
    from tests.sim.host import Host

# Messages a second.
_WORK_MAX: Final = 40_000


def moves(rng: Random, home: "Host", slots: Sequence[int]) -> tuple[Move, ...]:
    """What the balancer of the home does with this work: of itself, or as somebody asks it to."""
    table, now_ns = home.state.table, home.world.now_ns
    assert table is not None, "who may spread has one"
    told: dict[str, list[SlotLoad]] = {name: [] for name in table.members}
    for slot in slots:
        # Who led a slot a moment ago may tell of it, too.
        leader = table.leader_id(slot) if rng.random() < 0.9 else rng.choice(table.members)
        if leader is not None:
            told[leader].append(SlotLoad(slot, rng.uniform(0, _WORK_MAX)))
    loads = {name: _load(rng.uniform(0, 100), work) for name, work in told.items()}
    if rng.random() < 0.3:
        return home.balancer.look(loads, table, now_ns).moves
    plan = home.balancer.ask(loads, table)
    if plan.moves:
        home.balancer.begin(plan, now_ns)
    return plan.moves


def _load(cpu_percent: float, slots: list[SlotLoad]) -> Rates:
    return Rates(cpu_percent, sum(slot.work for slot in slots), slots=tuple(slots))
