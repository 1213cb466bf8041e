"""The balancing driver and the load meter."""

import math
from collections.abc import Collection
from unittest.mock import Mock

import pytest
from msgspec import msgpack

from sprawl._native import Engine, SlotTable
from sprawl.cluster.balance import Balancing, Meter, Move, Plan
from sprawl.cluster.balance.balancer import Balancer
from sprawl.cluster.load import Load, SlotLoad
from sprawl.cluster.rates import Rates
from sprawl.errors import LinkBroken
from sprawl.limits import SLOTS_COUNT
from sprawl.rpc.request import decode_message
from sprawl.system.clock import SECOND_NS
from tests.support.fakes.clock import ManualClock
from tests.support.fakes.load_world import World


class FakeMover:
    """Records the requested leadership transfers."""

    def __init__(self, may_balance: bool) -> None:
        self.may_balance = may_balance
        self.moved: list[tuple[Collection[int], str]] = []

    def move(self, slots: Collection[int], to: str) -> None:
        self.moved.append((slots, to))


def _balancing(mover: FakeMover, work: float) -> Balancing:
    slots = dict.fromkeys(range(1, 31), work)
    world = World(lambda _: slots)
    return Balancing(mover, loads=world.loads, table=lambda: world.table, clock=ManualClock())


def sent_to_peer(load):
    return decode_message(msgpack.encode(load), Load)


def test_manual_rebalance_returns_its_plan_and_executes_it_unless_dry() -> None:
    mover = FakeMover(may_balance=True)
    balancing = _balancing(mover, 3)
    balancing.step()
    plan = balancing.rebalance(is_dry=True)
    assert plan.reason == "a is 200% above the mean load"
    (move,) = plan.moves
    assert (move.source, len(move.slots), mover.moved) == ("a", 10, [])
    assert balancing.rebalance(is_dry=False).moves == (move,)
    assert mover.moved == [(move.slots, move.target)]


@pytest.mark.parametrize(("count", "status"), [(0, "failed"), (4, "partial"), (10, "completed")])
def test_a_move_is_recorded_with_its_outcome(count: int, status: str) -> None:
    world, clock = World(lambda _: dict.fromkeys(range(1, 31), 3)), ManualClock()
    balancing = Balancing(
        FakeMover(may_balance=True), loads=world.loads, table=lambda: world.table, clock=clock
    )
    balancing.rebalance(is_dry=True)
    (move,) = balancing.rebalance(is_dry=False).moves
    assert [(one.cause, one.status) for one in balancing.recent_moves()] == [("manual", "pending")]
    world.apply(Plan("", (Move(move.slots[:count], move.source, move.target),)))
    clock.advance(60 * SECOND_NS)
    assert [one.status for one in balancing.recent_moves()] == [status]


def test_nothing_moves_while_balancing_is_not_allowed() -> None:
    mover = FakeMover(may_balance=False)
    balancing = _balancing(mover, 10_000)
    balancing.step()
    plan = balancing.rebalance(is_dry=False)
    assert (plan.moves, mover.moved) == ((), [])
    assert plan.reason.startswith("leadership cannot move now")


def test_meter_reports_append_and_delivery_rates() -> None:
    engine = Engine(
        memory_bytes_max=16 << 20,
        chunk_bytes=1 << 20,
        dedup_keys_max=100,
        topics_max=100,
        seed=1,
        node_id="N1",
    )
    clock, delivered = ManualClock(), 0
    meter = Meter(engine, clock, lambda: delivered, lambda: Mock(cpu_percent=7.5))
    for topic, count in (("busy", 40), ("calm", 10)):
        for _ in range(count):
            engine.publish_json(topic, b'{"payload":"%s"}' % (b"x" * 1_024), 0)
    engine.end_tick(0)
    clock.advance(5 * SECOND_NS)
    delivered = 100
    meter.sample(3)
    cpu_percent, appended, size, delivered_per_s, slots, _ = meter.rates
    assert (cpu_percent, appended, delivered_per_s) == (7.5, 10, 20)
    assert 10 * 1_024 < size < 10 * 1_200
    assert [round(slot.work) for slot in slots] == [16, 4]
    clock.advance(5 * SECOND_NS)
    meter.sample(3)
    assert meter.rates == (7.5, 0, 0, 0, (), 3)


def test_deliveries_count_toward_the_slot_of_their_subscription() -> None:
    engine, clock = Mock(), ManualClock()
    engine.activity.take_work.return_value = [(1, 50, 0)], [], (50, 0)
    meter = Meter(
        engine,
        clock,
        lambda: 300,
        lambda: Mock(cpu_percent=0),
        take_delivered=lambda: {1: 100, 2: 200},
    )
    clock.advance(5 * SECOND_NS)
    meter.sample(3)
    assert {load.slot: load.work for load in meter.rates.slots} == {1: 20, 2: 20}
    table = SlotTable(["a", "b"], [(0, 1, [0, 1], 0b11)] * SLOTS_COUNT, 1)
    plan = Balancer().plan_manual({"a": meter.rates, "b": Rates()}, table)
    assert (plan.before, plan.after) == ({"a": 40, "b": 0}, {"a": 20, "b": 20})


def test_load_report_round_trips_and_invalid_values_are_rejected() -> None:
    load = Load(1, 2, 3, 4, 5, 6, 7, 8, 9, slots=(SlotLoad(4095, 10, 20),))
    assert sent_to_peer(load) == load
    with pytest.raises(LinkBroken):
        sent_to_peer(Load(1, 2, 3, 4, 5, 6, 7, 8, 9, slots=(SlotLoad(4096, 10, 20),)))
    for odd in (math.nan, math.inf, 1e300):
        with pytest.raises(LinkBroken):
            sent_to_peer(Load(1, odd, 3, 4, 5, 6, 7, 8, 9))
        with pytest.raises(LinkBroken):
            sent_to_peer(Load(1, 2, 3, 4, 5, 6, 7, 8, 9, slots=(SlotLoad(1, odd),)))
