"""What befalls a simulated cluster.

In: a seed's generator. Out: faults with their times, one crash or partition among them. Each is over before the end of a life, or is
healed there. The letters are those of the fault matrix where it has them.
"""

from collections.abc import Callable
from functools import partial
from itertools import permutations, product
from typing import TYPE_CHECKING, Final

from sprawl.cluster.control.commands import (
    FEATURE_UPLOADS,
    BeginFailover,
    Boot,
    Command,
    Found,
    Join,
    Leave,
    Mark,
    PutKey,
    SetFeatureLevel,
    SetInSync,
    SigningKey,
    SlotPlan,
    TakeLeadership,
    change_slots,
)
from sprawl.cluster.control.state_machine import Outcome
from tests.sim.host import member_of
from tests.unit.cluster.gossip.network import MS

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.world import World

FAULTS_S: Final = 18
_JOINT_TICKS: Final = 12


def _victim(world: "World") -> str:
    """Who leads, as often as not."""
    home = world.home()
    return (
        home.name
        if home is not None and world.rng.random() < 0.5
        else world.rng.choice(world.names)
    )


def _kill(world: "World") -> None:
    """K1: a process ends, and starts again."""
    name = _victim(world)
    world.crash(name, has_power=True)
    world.later(world.rng.choice((0.05, 1, 5)) * world.rng.random(), world.restart, name)


def _kill_answerers(world: "World") -> None:
    """K1, K2: disks are slow, and whoever answers at `quorum` ends before much of it is on any of them; up to three times."""
    world.kills_count += world.rng.randint(1, 3)
    for host in world.hosts.values():
        _slow_down(world, host)


def _cut_power(world: "World") -> None:
    """P1: a machine is gone without a word."""
    name = _victim(world)
    world.crash(name, has_power=False)
    world.later(world.rng.uniform(0.5, 8), world.restart, name)


def _cut_all_power(world: "World") -> None:
    """P2: all machines are gone within a moment."""
    for name in world.names:
        world.later(world.rng.uniform(0, 0.2), _cut_power_of, world, name)
        world.later(world.rng.uniform(0.5, 3), world.restart, name)


def _cut_power_of(world: "World", name: str) -> None:
    world.crash(name, has_power=False)


def _stop(world: "World", name: str) -> None:
    """A process says that it goes."""
    if name in world.hosts:
        world.say_farewell(name)
    world.crash(name, has_power=True)


def _isolate(world: "World") -> None:
    """N1: one node reaches nobody, or is reached by nobody, or both."""
    name = _victim(world)
    others = [other for other in world.names if other != name]
    ways = world.rng.choice(((0, 1), (0, 1), (0,), (1,)))
    world.block((name, other)[:: 1 - 2 * way] for other in others for way in ways)
    world.later(world.rng.uniform(0.3, 8), world.heal)


def _bridge(world: "World") -> None:
    """N1: two nodes do not reach each other, and both reach the third; of five, two pairs."""
    names = world.rng.sample(world.names, min(len(world.names), 4))
    half = len(names) // 2 if len(world.names) == 5 else 1
    pairs = product(names[:half], names[half : 2 * half])
    world.block(way for pair in pairs for way in permutations(pair))
    world.later(world.rng.uniform(1, 8), world.heal)


def _reset_links(world: "World") -> None:
    """N2: connections end, again and again."""
    for _ in range(world.rng.randint(1, 6)):
        world.later(world.rng.uniform(0, 3), _reset, world)


def _reset(world: "World") -> None:
    links = [link for side in world.hosts.values() for link in side.links.values()]
    if links:
        world.end(world.rng.choice(links))


def _lose_datagrams(world: "World") -> None:
    """N3: gossip is lost, and comes twice."""
    world.loss, world.duplicates = 0.3, 0.1
    world.later(world.rng.uniform(2, 8), _find_datagrams, world)


def _find_datagrams(world: "World") -> None:
    world.loss = world.duplicates = 0.0


def _stand_still(world: "World") -> None:
    """N5: a process does nothing for a while, and knows nothing of it."""
    host = world.hosts.get(_victim(world))
    if host is not None:
        world.stand_still(host, world.rng.choice((0.7, 3, 8)) * world.rng.random())


def _slow_disk(world: "World") -> None:
    """D2: each sync takes long."""
    host = world.hosts.get(_victim(world))
    if host is not None:
        _slow_down(world, host)


def _slow_down(world: "World", host: "Host") -> None:
    host.disk_ns = (20 * MS, 400 * MS)
    world.later(world.rng.uniform(1, 6), setattr, host, "disk_ns", (MS // 10, 3 * MS))


def _stick(world: "World") -> None:
    """D1, T1: a node says that it cannot lead."""
    name = _victim(world)
    world.set_stuck(name, True)
    world.later(world.rng.uniform(1, 12), world.set_stuck, name, False)


def _slow_net(world: "World") -> None:
    """Messages take long, and overtake those of other connections."""
    before, world.delay_ms = world.delay_ms, (5, 200)
    world.later(world.rng.uniform(1, 5), setattr, world, "delay_ms", before)


def _hand_over(world: "World") -> None:
    """A node stops in order: it gives up what it leads, and is away for a moment."""
    home = world.home()
    if home is not None:
        if home.delivery is not None:
            home.delivery.succession.write_down()
        home.replicator.leadership.step_down()
        world.later(world.rng.uniform(0.1, 0.7), _stop, world, home.name)
        world.later(world.rng.uniform(1, 3), world.restart, home.name)


def _stop_in_order(world: "World") -> None:
    """One of two nodes stops, or both do; each leaves everything to the other one, which goes on alone."""
    names = world.rng.sample(world.names, world.rng.choice((1, 1, 2)))
    for name in names:
        world.later(world.rng.choice((0, 0.5)) * world.rng.random(), _leave, world, name)


def _leave(world: "World", name: str) -> None:
    host = world.hosts.get(name)
    if host is not None:
        host.leave(partial(_end, world, host))


def _end(world: "World", host: "Host") -> None:
    if world.hosts.get(host.name) is host:
        _stop(world, host.name)
        world.later(world.rng.choice((0.5, 5)) * world.rng.random(), world.restart, host.name)


def _force(world: "World") -> None:
    """One of two nodes is lost, or cut off, and somebody has the other one go on alone. The first one comes back."""
    gone, left = world.rng.sample(world.names, 2)
    if world.rng.random() < 0.7:
        world.crash(gone, has_power=world.rng.random() < 0.5)
        world.later(world.rng.uniform(2, 12), world.restart, gone)
    else:
        world.block(permutations((gone, left)))
        world.later(world.rng.uniform(2, 12), world.heal)
    for _ in range(4):
        world.later(world.rng.uniform(1, 8), _go_on_alone, world, left, gone)


def _ask_who_left(world: "World") -> None:
    """One of two stops in order, and comes back when the other one is lost: somebody has it go on with what it has, and it refuses."""
    left, gone = world.rng.sample(world.names, 2)
    host = world.hosts.get(left)
    if host is not None:
        host.leave(partial(_change_places, world, host, gone))


def _change_places(world: "World", host: "Host", gone: str) -> None:
    if world.hosts.get(host.name) is host:
        _stop(world, host.name)
        world.later(world.rng.uniform(0, 1), partial(world.crash, has_power=True), gone)
        world.later(1, world.restart, host.name)
        for _ in range(3):
            world.later(world.rng.uniform(3, 7), _go_on_alone, world, host.name, gone)
        world.later(world.rng.uniform(7, 9), world.restart, gone)


def _go_on_alone(world: "World", left: str, gone: str) -> None:
    host = world.hosts.get(left)
    # Nobody says it to both.
    if host is None or world.left_alone not in ("", left) or gone in world.removed:
        return
    world.left_alone = left
    if host.state.is_leader and host.state.voters == {left}:
        # As it was told before, or since the other one has left its places.
        host.agree(Leave(gone), lambda _: None)
    else:
        host.go_on_alone(gone)


def _remove(world: "World") -> None:
    """N4: a node is removed, and may be away already; others take its place."""
    name = _victim(world)
    is_spare = len(world.names) - len(world.removed) > 3
    if is_spare and name not in world.removed and len(world.hosts) > 1:
        if world.rng.random() < 0.5:
            world.crash(name, has_power=True)
            world.later(world.rng.uniform(0.5, 8), world.restart, name)
        world.remove(name)


def _replace_home(world: "World") -> None:
    """The home needs what only a copy of another log could give it: others see to it that it is not the home any more."""
    if world.hosts:
        world.rng.choice(list(world.hosts.values())).replicator.leadership.replace_coordinator()


def _begin_copy(world: "World") -> None:
    """A replica asks for a copy of the log, for which one node has to lead all slots, and does not get all of it."""
    home, host = world.home(), world.hosts.get(world.rng.choice(world.names))
    if home is not None and host is not None and host is not home:
        home.replicator.leadership.consolidate()
        # Some seconds, however long a tick is.
        home.replicator.leadership._consolidation_ticks = _JOINT_TICKS
        world.at(host, MS, _step_back, world, host, home.name, _JOINT_TICKS)


def _step_back(world: "World", host: "Host", home: str, tries_count: int) -> None:
    if host.replicator.suspend_for_snapshot(home):
        delay_ns = world.rng.randrange(200 * MS, 3_000 * MS)
        world.at(host, delay_ns, host.replicator.resume)
    elif tries_count:
        world.at(host, 400 * MS, _step_back, world, host, home, tries_count - 1)


def _lose_log(world: "World", tries_count: int = 40) -> None:
    """A node that counts for no slot is to have another log: all forget what it said of its own, and it says nothing more."""
    if len(world.names) == 3:
        return
    names = [name for name in world.hosts if name not in world.removed]
    name = next(
        (name for name in names if world.hosts[name].replicator.suspend_if_unassigned()), None
    )
    if name is not None:
        host = world.hosts[name]
        host.agree(Join(member_of(name, host.disk.boot_count)), partial(_forgotten, world, host))
    elif tries_count:
        world.later(0.2, _lose_log, world, tries_count - 1)


def _forgotten(world: "World", host: "Host", outcome: Outcome | None) -> None:
    if outcome is not None and outcome.count:
        world.at(host, 0, world.lose_log, host.name)
    else:
        host.replicator.resume()


def _ask_for_much(world: "World") -> None:
    """Somebody has the agreement change what does not matter to messages, and asks for what it has to refuse."""
    for _ in range(world.rng.randint(2, 8)):
        command, codes = world.rng.choice(_requests(world))
        world.later(world.rng.uniform(0, 2), _request, world, command, codes)


def _request(world: "World", command: Command, codes: tuple[str, ...]) -> None:
    def done(outcome: Outcome | None) -> None:
        assert outcome is None or outcome.code in codes, f"{command} had {outcome}"

    if world.hosts:
        world.rng.choice(list(world.hosts.values())).agree(command, done)


def _requests(world: "World") -> list[tuple[Command, tuple[str, ...]]]:
    """Commands, and what may become of them."""
    name, key = world.rng.choice(world.names), SigningKey(world.rng.randint(1, 9), bytes(32))
    gone = "unknown_member"
    return [
        (PutKey(key), ("ok", "conflict")),
        # One that drains gets no places before it starts again.
        (Mark(name, "active"), ("ok", gone)),
        (SetFeatureLevel(1), ("ok", "conflict")),
        (SetFeatureLevel(FEATURE_UPLOADS + 1), ("unsupported",)),
        (Found("d", member_of(name, 1), key), ("already_founded",)),
        (Boot(member_of(name, 0)), ("stale_boot", gone)),
        (Leave("z"), (gone,)),
        (BeginFailover("z"), (gone,)),
        (TakeLeadership(name, ((1, 0),)), ("stale_epoch", gone)),
        (SetInSync(((1, 0, 1),)), ("stale_epoch",)),
        (change_slots([SlotPlan(1, 0, name, [name])]), ("stale_epoch", gone)),
    ]


GRAVE: Final[dict[str, Callable[["World"], None]]] = {
    "kill": _kill,
    "kill answerers": _kill_answerers,
    "power": _cut_power,
    "all power": _cut_all_power,
    "isolate": _isolate,
    "bridge": _bridge,
}
FAULTS: Final = GRAVE | {
    "reset": _reset_links,
    "datagrams": _lose_datagrams,
    "stand still": _stand_still,
    "slow disk": _slow_disk,
    "stuck": _stick,
    "slow net": _slow_net,
    "hand over": _hand_over,
    "remove": _remove,
}
# What there is more for two nodes, of which neither can do without the other one by itself.
OF_TWO: Final = {
    "stop in order": _stop_in_order,
    "force": _force,
    "ask who left": _ask_who_left,
}
# What should do no harm. It comes beside the others, which find more.
MILD: Final = {
    "replace home": _replace_home,
    "copy": _begin_copy,
    "lose log": _lose_log,
    "requests": _ask_for_much,
}


def befall(world: "World") -> None:
    """Plans two to five faults of a life."""
    rng = world.rng
    names = [rng.choice(list(GRAVE)), *rng.choices(list(FAULTS), k=rng.choice((1, 1, 2, 3)))]
    if len(world.names) > 3 and "remove" not in names:
        names.append("remove")
    if len(world.names) == 2:
        names += rng.choices(list(OF_TWO), weights=(3, 1, 1), k=rng.randint(1, 3))
    if rng.random() < 0.5:
        names.append(rng.choice(list(MILD)))
    for name in names:
        # The first moments are those in which nodes begin to hold slots.
        seconds = rng.uniform(0, 2) if rng.random() < 0.1 else rng.uniform(0, FAULTS_S)
        world.later(seconds, (FAULTS | OF_TWO | MILD)[name], world)
    world.faults += names
