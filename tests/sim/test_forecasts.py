"""With load forecasts, the balancer frees capacity before a periodic topic's next peak."""

import asyncio
import random
import statistics
from collections.abc import Mapping

import pytest

from sprawl.clock import SECOND_NS, SystemClock
from sprawl.limits import BALANCE_CHECK_S
from sprawl.predictor.predictor import WORK_MODULE
from sprawl.predictor.slots import SlotForecasts
from sprawl.worker.host import Worker
from tests.support.fakes.clock import ManualClock
from tests.support.fakes.load_world import NODES, World

HOT = 4_000
PERIOD_S = 600
MINUTES = 70
# Each node's load during a peak, if perfectly balanced.
FAIR = 40_000


def _work(time_s: float) -> dict[int, float]:
    """Return a steady load, plus one topic that is busy for two minutes in every ten."""
    steady = dict.fromkeys(range(1, 91), 1_000.0)
    return steady | ({HOT: 30_000.0} if time_s % PERIOD_S < 120 else {})


async def _run(worker: Worker | None = None) -> tuple[float, float]:
    """Return the busiest node's average excess over the mean load, and its peak load.

    Forecasts are enabled if ``worker`` is given.
    """
    clock, excesses, most = ManualClock(), [], 0.0
    forecasts = None if worker is None else SlotForecasts(worker, clock.now_ns)

    def peaks(_: float) -> Mapping[int, float]:
        return {} if forecasts is None else forecasts.peaks

    world = World(_work, peaks=peaks)
    for _ in range(int(MINUTES * 60 / BALANCE_CHECK_S)):
        totals = world.totals().values()
        # The forecast needs two full periods of history.
        if world.time_s >= 2.5 * PERIOD_S:
            excesses.append(max(totals) - sum(totals) / len(NODES))
            most = max(most, *totals)
        if forecasts is not None:
            forecasts.add(_work(world.time_s))
            if world.time_s % 60 == 0:
                await forecasts.refresh()
        world.step()
        clock.advance(int(BALANCE_CHECK_S * SECOND_NS))
    return statistics.fmean(excesses), most


@pytest.mark.long
async def test_with_forecasts_there_is_less_imbalance_than_without() -> None:
    worker = Worker(
        [WORK_MODULE],
        spawn=lambda name, work: asyncio.get_running_loop().create_task(work, name=name),
        clock=SystemClock(),
        rng=random.Random(7),
    )
    without, most_without = await _run()
    with_forecasts, most = await _run(worker)
    await worker.stop()
    assert with_forecasts < 0.95 * without
    assert most < 1.1 * FAIR
    assert most_without > 1.4 * FAIR
