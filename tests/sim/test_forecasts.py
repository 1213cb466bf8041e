"""A topic that is busy again and again finds room where it is, when its next time is known.

From the work that nodes measure, by forecasts of the worker process, to the leaders of slots.
"""

import asyncio
import random
import statistics
from collections.abc import Mapping

import pytest

from sprawl.clock import SECOND_NS, ManualClock, SystemClock
from sprawl.limits import BALANCE_LOOK_S
from sprawl.predictor.predictor import WORK_MODULE
from sprawl.predictor.slots import SlotForecasts
from sprawl.worker.host import Worker
from tests.unit.cluster.balance.load_world import NODES, World

HOT = 4_000
PERIOD_S = 600
MINUTES = 70
# What each node has to do in the busiest minutes, if all have the same.
FAIR = 40_000


def _work(time_s: float) -> dict[int, float]:
    """Steady topics, and one that is busy for two minutes of ten."""
    steady = dict.fromkeys(range(1, 91), 1_000.0)
    return steady | ({HOT: 30_000.0} if time_s % PERIOD_S < 120 else {})


async def _live(worker: Worker | None = None) -> tuple[float, float]:
    """By how much the busiest node was above the mean, in the mean of the run; and the most it had to do.

    With a worker process there are forecasts.
    """
    clock, excesses, most = ManualClock(), [], 0.0
    forecasts = None if worker is None else SlotForecasts(worker, clock.now_ns)

    def peaks(_: float) -> Mapping[int, float]:
        return {} if forecasts is None else forecasts.peaks

    world = World(_work, peaks=peaks)
    for _ in range(int(MINUTES * 60 / BALANCE_LOOK_S)):
        totals = world.totals().values()
        # Two times have to be seen first.
        if world.time_s >= 2.5 * PERIOD_S:
            excesses.append(max(totals) - sum(totals) / len(NODES))
            most = max(most, *totals)
        if forecasts is not None:
            forecasts.add(_work(world.time_s))
            if world.time_s % 60 == 0:
                await forecasts.look()
        world.step()
        clock.advance(int(BALANCE_LOOK_S * SECOND_NS))
    return statistics.fmean(excesses), most


@pytest.mark.long
async def test_with_forecasts_there_is_less_imbalance_than_without() -> None:
    worker = Worker(
        [WORK_MODULE],
        spawn=lambda name, work: asyncio.get_running_loop().create_task(work, name=name),
        clock=SystemClock(),
        rng=random.Random(7),
    )
    without, most_without = await _live()
    with_forecasts, most = await _live(worker)
    await worker.stop()
    assert with_forecasts < 0.95 * without
    assert most < 1.1 * FAIR
    assert most_without > 1.4 * FAIR
