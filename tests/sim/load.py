"""What simulated nodes have to do, and what the balancer has moved for it.

In: a world, slots. Out: reports by gossip, then moves. What there is to do is drawn: a simulation has far too few messages for anybody
to be busy.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from sprawl.cluster.load import SlotLoad
from sprawl.cluster.rates import Rates, decode_rates, encode_rates
from tests.unit.cluster.gossip.network import MS

if TYPE_CHECKING:
    from tests.sim.host import Host

# Messages a second.
_WORK_MAX: Final = 40_000


def balance(home: "Host", slots: Sequence[int]) -> None:
    """All nodes report work in these slots, and the home looks at what it has heard a moment later."""
    world, table = home.world, home.state.table
    assert table is not None, "who may spread has one"
    rng = world.rng
    told: dict[str, list[SlotLoad]] = {name: [] for name in (*table.members, *world.hosts)}
    for slot in slots:
        # Who led a slot a moment ago may tell of it, too.
        leader = table.leader_id(slot) if rng.random() < 0.9 else rng.choice(table.members)
        if leader is not None:
            told[leader].append(SlotLoad(slot, rng.uniform(0, _WORK_MAX)))
    for name, host in world.hosts.items():
        appended = sum(slot.work for slot in told[name])
        rates = Rates(rng.uniform(0, 100), appended, slots=tuple(told[name]))
        world.report(name, world.now_ns, encode_rates(rates), host.disk.boot_count)
        if host is home:
            world.at(home, 20 * MS, _move, home, rates)


def _move(home: "Host", own: Rates) -> None:
    """What the balancer does: of itself, or as somebody asks it to."""
    world, table = home.world, home.state.table
    if table is None or not home.replicator.leadership.may_spread:
        return
    reports = world.nodes[home.name].swim.reports(world.now_ns)
    loads = {name: rates for name, body in reports.items() if (rates := decode_rates(body))}
    loads[home.name] = own
    if world.rng.random() < 0.3:
        plan = home.balancer.next_step(loads, table, world.now_ns)
    elif (plan := home.balancer.plan_manual(loads, table)).moves:
        home.balancer.begin(plan, world.now_ns)
    for move in plan.moves:
        home.replicator.leadership.move(move.slots, move.target)
    home.turn()
