"""Peak forecasts for slots with periodic load."""

import asyncio
import random
from collections.abc import AsyncIterator, Mapping

import numpy as np
import pytest

from sprawl.clock import SECOND_NS, SystemClock
from sprawl.limits import (
    PREDICTOR_SLOT_MINUTES_COUNT,
    PREDICTOR_SLOT_STEPS_COUNT,
    PREDICTOR_SLOTS_MAX,
)
from sprawl.predictor.cycles import peaks
from sprawl.predictor.predictor import WORK_MODULE
from sprawl.predictor.slots import SlotForecasts
from sprawl.worker.host import Worker
from tests.support.fakes.clock import ManualClock

START_NS = 1_800_000_000 * SECOND_NS


@pytest.fixture
async def worker() -> AsyncIterator[Worker]:
    made = Worker(
        [WORK_MODULE],
        spawn=lambda name, work: asyncio.get_running_loop().create_task(work, name=name),
        clock=SystemClock(),
        rng=random.Random(7),
    )
    yield made
    await made.stop()


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock(START_NS)


def _feed_minutes(
    forecasts: SlotForecasts, clock: ManualClock, minutes: int, work: Mapping[int, int]
) -> None:
    """Feed the given load, with two samples per minute."""
    for _ in range(2 * minutes):
        forecasts.add(work)
        clock.advance(30 * SECOND_NS)


async def test_a_slot_that_is_busy_every_ten_minutes_is_forecast(
    worker: Worker, clock: ManualClock
) -> None:
    forecasts = SlotForecasts(worker, clock.now_ns)
    for _ in range(3):
        _feed_minutes(forecasts, clock, 8, {1: 5_000})
        _feed_minutes(forecasts, clock, 2, {1: 5_000, 7: 30_000})
    _feed_minutes(forecasts, clock, 8, {1: 5_000})
    forecasts.add({})
    await forecasts.refresh()
    assert forecasts.peaks == {7: 30_000}
    _feed_minutes(forecasts, clock, 2, {1: 5_000, 7: 30_000})
    forecasts.add({})
    await forecasts.refresh()
    assert forecasts.peaks == {}


async def test_slot_history_survives_a_restart(worker: Worker, clock: ManualClock) -> None:
    first = SlotForecasts(worker, clock.now_ns)
    for _ in range(3):
        _feed_minutes(first, clock, 8, {1: 5_000})
        _feed_minutes(first, clock, 2, {1: 5_000, 7: 30_000})
    _feed_minutes(first, clock, 3, {1: 5_000})
    first.add({})
    second = SlotForecasts(worker, clock.now_ns)
    second.restore(first.data())
    # This leaves a three-minute gap.
    clock.advance(180 * SECOND_NS)
    _feed_minutes(second, clock, 2, {1: 5_000})
    second.add({})
    await second.refresh()
    assert second.peaks == {7: 30_000}


@pytest.mark.parametrize("damage", [b"", b"no", None])
def test_corrupt_slot_history_is_rejected(damage: bytes | None) -> None:
    slots = SlotForecasts(None, int)  # type: ignore[arg-type]
    data = slots.data()[:-1] + b"x" if damage is None else damage
    with pytest.raises(ValueError, match="slot history file is corrupt"):
        slots.restore(data)


async def test_worker_is_not_called_for_low_load_or_after_a_gap(
    worker: Worker, clock: ManualClock
) -> None:
    forecasts = SlotForecasts(worker, clock.now_ns)
    for _ in range(4):
        _feed_minutes(forecasts, clock, 8, {})
        _feed_minutes(forecasts, clock, 2, {7: 900})
    await forecasts.refresh()
    _feed_minutes(forecasts, clock, 20, {7: 5_000})
    clock.advance(60 * PREDICTOR_SLOT_MINUTES_COUNT * SECOND_NS)
    _feed_minutes(forecasts, clock, 2, {7: 5_000})
    await forecasts.refresh()
    assert forecasts.peaks == {}
    assert worker.pid is None


async def test_busier_slots_displace_others(worker: Worker, clock: ManualClock) -> None:
    forecasts = SlotForecasts(worker, clock.now_ns)
    _feed_minutes(forecasts, clock, 2, {slot: 2_000 + slot for slot in range(PREDICTOR_SLOTS_MAX)})
    for _ in range(3):
        _feed_minutes(forecasts, clock, 8, {})
        _feed_minutes(forecasts, clock, 2, {4_000: 9_000, 4_001: 100})
    _feed_minutes(forecasts, clock, 8, {})
    forecasts.add({})
    await forecasts.refresh()
    assert forecasts.peaks == {4_000: 9_000}


async def test_history_before_a_slot_was_tracked_is_a_gap(
    worker: Worker, clock: ManualClock
) -> None:
    forecasts = SlotForecasts(worker, clock.now_ns)
    busier = dict.fromkeys(range(PREDICTOR_SLOTS_MAX), 3_000)
    _feed_minutes(forecasts, clock, 20, busier | {99: 2_000})
    _feed_minutes(forecasts, clock, 2, busier | {99: 5_000})
    forecasts.add({})
    assert forecasts._series[99].tolist() == [-1] * 20 + [5_000] * 2


def test_newly_tracked_slot_needs_no_earlier_history() -> None:
    hot = np.where(np.arange(40) % 10 < 2, 30_000.0, 0.0)
    unknown = np.full(PREDICTOR_SLOT_MINUTES_COUNT - len(hot), np.nan)
    found = peaks(np.concatenate([unknown, hot])[np.newaxis], PREDICTOR_SLOT_STEPS_COUNT)
    assert found.tolist() == [30_000]


@pytest.mark.parametrize("period", [4, 15, 60, 240])
def test_periods_are_detected_in_noise_without_false_positives(period: int) -> None:
    rng = np.random.default_rng(period)
    steps = np.arange(PREDICTOR_SLOT_MINUTES_COUNT)
    noise = rng.uniform(0.8, 1.2, steps.shape)
    hot = np.where(steps % period < 2, 10_000.0, 500.0) * noise
    steady = 3_000 * noise
    walk = np.abs(rng.normal(0, 200, steps.shape).cumsum()) + 1_000
    found = peaks(np.stack([hot, steady, walk]), PREDICTOR_SLOT_STEPS_COUNT)
    assert 7_500 < found[0] < 12_500
    assert found[1:].tolist() == [0, 0]
