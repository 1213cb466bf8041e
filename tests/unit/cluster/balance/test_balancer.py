"""The balancer evens out load in a few steps and then leaves it stable."""

import math
import random

import pytest

from sprawl.cluster import load
from sprawl.cluster.load import SlotLoad
from sprawl.cluster.rates import Rates
from sprawl.limits import BALANCE_SLOTS_MAX, BALANCE_WORK_MIN, SLOTS_COUNT
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.load_world import CAPACITY, World


def _even(work: float) -> dict[int, float]:
    """Spread a load evenly over 1,000 slots."""
    return dict.fromkeys(range(1_000), work / 1_000)


@pytest.mark.medium
def test_single_leader_transfers_two_thirds_of_its_load_in_steps() -> None:
    work = _even(90_000)
    world = World(lambda _: work)
    plans = [world.step() for _ in range(30)]
    assert max(sum(len(move.slots) for move in plan.moves) for plan in plans) <= BALANCE_SLOTS_MAX
    assert max(world.totals().values()) < 30_000 * 1.06
    assert world.leaders[0] == 0
    before = world.moved_count
    world.live(600)
    assert world.moved_count == before


@pytest.mark.medium
def test_light_load_is_rebalanced_only_on_request() -> None:
    work = _even(CAPACITY * 0.45)
    world = World(lambda _: work)
    assert max(world.live(300)) == 2
    assert world.moved_count == 0
    world.begin()
    world.live(300)
    assert max(world.totals().values()) < CAPACITY * 0.15 * 1.06


@pytest.mark.parametrize(
    ("work", "percent", "moves"),
    [
        (3_000, 90, True),
        (300_000, 20, False),
        (6_000, 2, False),
        (BALANCE_WORK_MIN / 2, 100, False),
    ],
)
def test_utilization_from_led_slots_starts_balancing_on_a_busy_host(
    work: float, percent: float, moves: bool
) -> None:
    slots = dict.fromkeys(range(1, 13), work / 12)
    cpu = {"a": 97, "b": 100, "c": 100}
    world = World(lambda _: slots, cpu=cpu, utilization=lambda led: percent * led / work)
    world.live(60)
    assert bool(world.moved_count) == moves


@pytest.mark.parametrize(("size", "moves"), [(100, False), (100_000, True)])
def test_bytes_count_as_load(size: int, moves: bool) -> None:
    world = World(lambda _: {})
    slots = tuple(SlotLoad(slot, load.work(10, 10 * size)) for slot in range(1, 7))
    loads = world.loads() | {"a": Rates(10, 60, 60 * size, 0, slots, 80)}
    world.balancer.next_step(loads, world.table, 0)
    assert bool(world.balancer.next_step(loads, world.table, 60 * SECOND_NS).moves) == moves


def test_a_forecast_moves_the_slots_of_an_idle_node() -> None:
    world = World(lambda _: {}, peaks=lambda _: dict.fromkeys(range(1, 4), 20_000))
    plans = [plan for _ in range(12) if (plan := world.step()).moves]
    assert [plan.cause for plan in plans] == ["forecast"] * 2
    assert plans[0].reason.startswith("a is forecast to go from 0 to ")


def test_no_slots_move_for_the_light_load_after_a_burst() -> None:
    work = dict.fromkeys(range(1, 13), CAPACITY / 12)
    world = World(lambda _: work)
    world.live(60)
    moved_count = world.moved_count
    work = dict.fromkeys(range(20, 32), 1.0)
    world.live(300)
    assert world.moved_count == moved_count > 0


@pytest.mark.medium
def test_rebalance_finishes_after_the_load_falls_below_the_threshold() -> None:
    # The topics' rates fluctuate out of phase.
    def work(time_s: float) -> dict[int, float]:
        return {at: 2_750 + 400 * math.sin(time_s / 9 + at) for at in range(100, 112)}

    world = World(work)
    world.live(500)
    assert [world.leaders[100:112].count(at) for at in range(3)] == [4, 4, 4]
    before = world.moved_count
    world.live(1_200)
    assert world.moved_count == before


@pytest.mark.medium
def test_a_short_burst_moves_nothing() -> None:
    calm, burst = _even(1_000), _even(100_000)
    world = World(lambda time_s: burst if time_s % 60 < 15 else calm)
    world.live(600)
    assert world.moved_count == 0


def test_dominant_slot_stays_and_the_other_slots_move() -> None:
    work = {7: 60_000.0} | dict.fromkeys(range(100, 140), 1_000.0)
    world = World(lambda _: work)
    world.live(120)
    assert world.leaders[7] == 0
    assert world.totals() == {"a": 60_000, "b": 20_000, "c": 20_000}
    assert world.moved_count == 40


def test_coordinator_with_many_deliveries_leads_fewer_slots() -> None:
    work = _even(60_000)
    world = World(lambda _: work, delivered=60_000)
    world.live(300)
    assert max(world.totals().values()) < 30_000 * 1.06
    assert world.leaders[:1_000].count(0) < 30


def test_cpu_saturated_node_receives_no_slots() -> None:
    work = _even(60_000)
    world = World(lambda _: work, cpu={"a": 50, "b": 95})
    world.live(300)
    assert 1 not in world.leaders
    assert world.totals()["c"] <= world.totals()["a"] < 32_000


def test_node_without_a_load_report_is_excluded() -> None:
    work = _even(60_000)
    world = World(lambda _: work)
    loads = world.loads()
    del loads["b"]
    assert [move.target for move in world.balancer.plan_manual(loads, world.table).moves] == ["c"]
    del loads["c"]
    plan = world.balancer.plan_manual(loads, world.table)
    assert (plan.moves, plan.reason) == (
        (),
        "no other storage node has reported its load",
    )


@pytest.mark.long
@pytest.mark.parametrize(("seed", "nodes"), [(0, "abc"), (1, "abc"), (2, "abcd"), (3, "abcde")])
def test_noisy_skewed_load_stays_balanced_within_15_percent(seed: int, nodes: str) -> None:
    rng = random.Random(seed)
    # A few hundred topics, of which the busiest has 5% of the load.
    base = {slot: 6_000 / (1 + at) ** 0.7 for at, slot in enumerate(rng.sample(range(4096), 300))}

    def work(time_s: float) -> dict[int, float]:
        noise = random.Random(seed * 1_000_003 + int(time_s))
        return {slot: rate * noise.uniform(0.7, 1.3) for slot, rate in base.items()}

    world = World(work, nodes=nodes)
    world.live(300)
    first = world.moved_count
    excesses = world.live(900)
    assert sorted(excesses)[int(len(excesses) * 0.95)] < 0.15
    assert world.moved_count - first <= 10


@pytest.mark.parametrize("seed", range(20))
def test_a_step_never_makes_the_busiest_node_busier(seed: int) -> None:
    rng = random.Random(seed)
    slots = rng.sample(range(SLOTS_COUNT), rng.randint(1, 600))
    work = {slot: 10 ** rng.uniform(0, 5) for slot in slots}
    leaders = {slot: rng.randrange(3) for slot in slots if slot}
    world = World(lambda _: work, delivered=rng.choice([0, 1e5]), leaders=leaders)
    for _ in range(50):
        before = world.totals()
        plan = world.plan_manual()
        world.apply(plan)
        after = world.totals()
        assert max(after.values()) <= max(before.values()) * 1.001
        assert min(after.values()) >= min(before.values()) * 0.999
        assert 0 not in {slot for move in plan.moves for slot in move.slots}
        assert {name: round(total) for name, total in plan.after.items()} == pytest.approx(
            {name: round(total) for name, total in after.items()} if plan.moves else {}, rel=0.01
        )
        if not plan.moves:
            return
    pytest.fail("rebalancing did not converge")


def test_repeated_requests_with_stale_reports_do_not_overshoot() -> None:
    work = dict.fromkeys(range(1, 201), 300)
    world = World(lambda _: work)
    old = world.loads()
    for _ in range(20):
        world.apply(world.balancer.plan_manual(old, world.table))
    assert max(world.totals().values()) < 20_000 * 1.1
