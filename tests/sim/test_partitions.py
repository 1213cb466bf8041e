"""The cluster stays available under partial partitions, in which gossip reaches all nodes."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from itertools import permutations, product
from typing import TYPE_CHECKING, Final

import pytest

from tests.sim.runner import begin, run_scenario
from tests.sim.topology import labels

if TYPE_CHECKING:
    from tests.sim.world import World

SEEDS_COUNT: Final = 12
# Simulated timers are slower than real ones. Publishes start after detection, because simulated
# clients have no timeout.
_NOTICED_S: Final = 12
_SERVED_S: Final = 15
_TOGETHER_S: Final = 30


def bridge(names: list[str]) -> list[tuple[str, str]]:
    """Disconnect two pairs from each other, leaving one node connected to all."""
    return list(product(names[:2], names[2:4]))


def pair(names: list[str]) -> list[tuple[str, str]]:
    """Disconnect two nodes from each other."""
    return [(names[0], names[1])]


def last_link(names: list[str]) -> list[tuple[str, str]]:
    """Disconnect one node from all but one peer."""
    return list(product(names[:1], names[2:]))


def _leaders_are_connected(five: World, cuts: list[tuple[str, str]]) -> bool:
    """Return whether every slot that has a fully connected replica is led by one."""
    coordinator = five.coordinator()
    if coordinator is None:
        return False
    connected = set(five.names).difference(*cuts)
    groups = coordinator.replicator.context.assignments.groups
    return all(one.leader in connected or connected.isdisjoint(one.replicas) for one in groups)


def _table_epoch(five: World) -> int:
    return five.oracle.moves.state.table_epoch


SHAPES: Final = {"bridge": bridge, "pair": pair, "last link": last_link}


def _run_partition(seed: int, shape: str, has_stuck: bool, node_ids: str = "abcde") -> None:
    from tests.sim import world

    is_five = len(node_ids) == 5

    def scenario(five: world.World) -> None:
        five.awaited.clear()
        five.labels = labels(five.names)
        five.form()
        five.heal_all()
        # Make a random node the Raft leader.
        chosen = five.rng.choice(list(five.hosts.values()))
        for host in five.hosts.values():
            if host.state.is_leader and host is not chosen:
                host.transfer_raft_leadership(chosen.name)
        five.burst(12)
        five.play(4)
        coordinator = five.coordinator()
        assert coordinator is not None
        names = five.rng.sample(five.names, len(node_ids))
        if seed % 2 and is_five:
            # The failover spreads the slots over several leaders.
            five.crash(coordinator.name, has_power=True)
            five.later(3, five.restart, coordinator.name)
            five.play(15)
        else:
            names.remove(coordinator.name)
            names.insert(0, coordinator.name)
        if not is_five:
            coordinator.replicator.leadership.move(
                [slot for _, slot in world._topics()[::2]], names[1]
            )
            five.play(4)
            assert five.hosts[names[1]].replicator.context.assignments.led
        cuts = SHAPES[shape](names)
        if has_stuck:
            five.set_stuck(names[-1 - seed // 2 % 5 if is_five else -1], True)
        five.block(way for cut in cuts for way in permutations(cut))
        five.play(_NOTICED_S)
        five.burst(20)
        asked = five.messages[-20:]
        assert five.play_until(
            lambda: all(one.offset is not None or five._is_left(one) for one in asked), _SERVED_S
        ), f"{cuts}: {five._open()}"
        five.play(_TOGETHER_S)
        epoch = _table_epoch(five)
        five.play(_SERVED_S)
        assert _table_epoch(five) == epoch, f"{cuts}: leaders keep changing"
        # With five nodes, the only fully connected one may be stalled and unable to lead.
        if not (has_stuck and is_five):
            assert five.play_until(lambda: _leaders_are_connected(five, cuts), _TOGETHER_S), (
                f"{cuts}: a partitioned node keeps leading"
            )
        five.heal_all()
        five.check_end()

    world.clusters = [node_ids]
    run_scenario(seed, scenario)


@pytest.mark.parametrize("shape", list(SHAPES))
@pytest.mark.parametrize("has_stuck", [False, True], ids=["all can lead", "one cannot"])
@pytest.mark.long
def test_slots_with_a_quorum_stay_available_under_partial_partitions(
    shape: str, has_stuck: bool
) -> None:
    _run_seeds(shape, has_stuck)


@pytest.mark.long
def test_stalled_node_leads_if_it_alone_connects_the_other_two() -> None:
    _run_seeds("pair", True, "abc")


def _run_learner_partition(seed: int) -> None:
    from tests.sim import world

    def scenario(four: world.World) -> None:
        four.awaited.clear()
        four.labels = labels(four.names)
        four.form()
        assert four.play_until(four._is_formed, 30)
        four.play(_NOTICED_S)
        (leader,) = (host for host in four.hosts.values() if host.state.is_leader)
        (other,) = (host for host in four.hosts.values() if host.name not in leader.state.voters)
        four.block(permutations((leader.name, other.name)))
        four.play(_NOTICED_S)
        assert other.state.leader_id not in (None, leader.name)
        term = other.state.term
        four.play(_SERVED_S)
        assert other.state.term == term, "the Raft leader keeps changing"
        four.heal_all()
        four.check_end()

    world.clusters = ["abcd"]
    run_scenario(seed, scenario)


@pytest.mark.long
def test_raft_leadership_moves_to_a_node_that_reaches_the_learner() -> None:
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, context, initializer=begin) as pool:
        list(pool.map(_run_learner_partition, range(SEEDS_COUNT)))


def _run_seeds(*given: object) -> None:
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, context, initializer=begin) as pool:
        for scenario in [pool.submit(_run_partition, seed, *given) for seed in range(SEEDS_COUNT)]:
            scenario.result()
