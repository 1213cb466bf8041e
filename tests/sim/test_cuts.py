"""Five nodes some of which have no link to each other, though gossip hears them all: all that can go on does."""

import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from itertools import permutations, product
from typing import TYPE_CHECKING, Final

import pytest

from tests.sim.runner import begin, live

if TYPE_CHECKING:
    from tests.sim.world import Message, World

SEEDS_COUNT: Final = 12
# In the slower time of simulated clusters. Whoever had asked before waits for an answer in vain, and has no timeout here.
_NOTICED_S: Final = 12
_SERVED_S: Final = 15
_TOGETHER_S: Final = 30


def bridge(names: list[str]) -> list[tuple[str, str]]:
    """Two pairs that do not hear each other, and one node that hears all."""
    return list(product(names[:2], names[2:4]))


def pair(names: list[str]) -> list[tuple[str, str]]:
    """Two nodes that do not hear each other."""
    return [(names[0], names[1])]


def last_link(names: list[str]) -> list[tuple[str, str]]:
    """One node that hears one other alone."""
    return list(product(names[:1], names[2:]))


def _is_given(five: "World", answered: list["Message"]) -> bool:
    """Whether the home has messages, to give them to subscriptions."""
    home = five.home()
    if home is None:
        return False
    known = {value for messages in home.disk.messages().values() for value in messages}
    return {one.value for one in answered if one.offset is not None} <= known


def _hear_each_other(five: "World", cuts: list[tuple[str, str]]) -> bool:
    """Whether all who lead have links to each other: who reads what another one leads has to hear of it."""
    home = five.home()
    if home is None:
        return False
    leaders = {group.leader for group in home.replicator.context.assignments.groups}
    return not any(leaders.issuperset(cut) for cut in cuts)


def _home_epoch(five: "World") -> int:
    return max(host.table.epoch(0) for host in five.hosts.values() if host.table is not None)


SHAPES: Final = {"bridge": bridge, "pair": pair, "last link": last_link}


def _life(seed: int, shape: str, has_stuck: bool, everybody: str = "abcde") -> None:
    from tests.sim import cloud, world

    is_five = len(everybody) == 5

    def life(five: world.World) -> None:
        five.awaited.clear()
        five.form()
        assert five.play_until(five._is_formed, 30)
        # Whoever leads the agreement, and the slots.
        chosen = five.rng.choice(list(five.hosts.values()))
        for host in five.hosts.values():
            if host.state.is_leader and host is not chosen:
                host.transfer_raft_leadership(chosen.name)
        five.burst(12)
        five.play(4)
        home = five.home()
        assert home is not None
        names = five.rng.sample(five.names, len(everybody))
        if seed % 2 and is_five:
            # Afterwards slots have several leaders.
            five.crash(home.name, has_power=True)
            five.later(3, five.restart, home.name)
            five.play(15)
        else:
            names.remove(home.name)
            names.insert(0, home.name)
        if not is_five:
            home.replicator.leadership.move([slot for _, slot in world._topics()[::2]], names[1])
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
        if has_stuck:
            five.play(_TOGETHER_S)
            epoch = _home_epoch(five)
            five.play(_SERVED_S)
            assert _home_epoch(five) == epoch, f"{cuts}: the home changes again and again"
        # Of five the only one that hears all may be who cannot lead, and is not needed for all slots.
        if not (has_stuck and is_five):
            assert five.play_until(lambda: _is_given(five, asked), _SERVED_S), (
                f"{cuts}: the home lacks what was answered"
            )
            assert five.play_until(lambda: _hear_each_other(five, cuts), _TOGETHER_S), (
                f"{cuts}: two lead that have no link"
            )
        five.heal_all()
        five.check_end()

    world.clusters, cloud.share = [everybody], 0.0
    live(seed, life)


@pytest.mark.parametrize("shape", list(SHAPES))
@pytest.mark.parametrize("has_stuck", [False, True], ids=["all can lead", "one cannot"])
@pytest.mark.long
def test_slots_with_a_majority_are_served_whoever_has_no_link_to_whom(
    shape: str, has_stuck: bool
) -> None:
    _live_all(shape, has_stuck)


def test_of_three_who_had_better_not_lead_does_between_two_that_have_no_link() -> None:
    _live_all("pair", True, "abc")


def _life_without_a_vote(seed: int) -> None:
    from tests.sim import cloud, world

    def life(four: world.World) -> None:
        four.awaited.clear()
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
        assert other.state.term == term, "the agreement is handed over again and again"
        four.heal_all()
        four.check_end()

    world.clusters, cloud.share = ["abcd"], 0.0
    live(seed, life)


def test_the_agreement_goes_to_who_has_a_link_to_a_node_without_a_vote() -> None:
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, context, initializer=begin) as pool:
        list(pool.map(_life_without_a_vote, range(SEEDS_COUNT)))


def _live_all(*given: object) -> None:
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, context, initializer=begin) as pool:
        for life in [pool.submit(_life, seed, *given) for seed in range(SEEDS_COUNT)]:
            life.result()
