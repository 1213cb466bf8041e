"""Peak forecasts for slots with periodic load."""

import asyncio
import random
import struct
import zlib
from collections.abc import AsyncIterator, Mapping

import pytest

from sprawl.limits import (
    PREDICTOR_SLOT_MINUTES_COUNT,
    PREDICTOR_SLOTS_MAX,
)
from sprawl.predictor.predictor import WORK_MODULE
from sprawl.predictor.slot_history import SlotHistory
from sprawl.predictor.slots import SlotForecasts
from sprawl.system.clock import SECOND_NS, SystemClock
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


@pytest.mark.medium
async def test_a_slot_that_is_busy_every_ten_minutes_is_forecast(
    worker: Worker, clock: ManualClock
) -> None:
    forecasts = SlotForecasts(worker, clock.now_ns)
    for _ in range(9):
        _feed_minutes(forecasts, clock, 8, {1: 5_000})
        _feed_minutes(forecasts, clock, 2, {1: 5_000, 7: 30_000})
    _feed_minutes(forecasts, clock, 8, {1: 5_000})
    forecasts.add({})
    await forecasts.refresh()
    assert forecasts.peaks == {7: pytest.approx(30_000, rel=0.05)}
    _feed_minutes(forecasts, clock, 2, {1: 5_000, 7: 30_000})
    forecasts.add({})
    await forecasts.refresh()
    assert forecasts.peaks == {}


@pytest.mark.medium
async def test_slot_history_survives_a_restart(worker: Worker, clock: ManualClock) -> None:
    first = SlotForecasts(worker, clock.now_ns)
    for _ in range(9):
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
    assert second.peaks == {7: pytest.approx(30_000, rel=0.05)}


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
        _feed_minutes(forecasts, clock, 2, {7: 90})
    await forecasts.refresh()
    _feed_minutes(forecasts, clock, 20, {7: 5_000})
    clock.advance(60 * PREDICTOR_SLOT_MINUTES_COUNT * SECOND_NS)
    _feed_minutes(forecasts, clock, 2, {7: 5_000})
    await forecasts.refresh()
    assert forecasts.peaks == {}
    assert worker.pid is None


@pytest.mark.medium
async def test_busier_slots_displace_others(worker: Worker, clock: ManualClock) -> None:
    forecasts = SlotForecasts(worker, clock.now_ns)
    _feed_minutes(forecasts, clock, 2, {slot: 2_000 + slot for slot in range(PREDICTOR_SLOTS_MAX)})
    for _ in range(9):
        _feed_minutes(forecasts, clock, 8, {})
        _feed_minutes(forecasts, clock, 2, {4_000: 9_000, 4_001: 100})
    _feed_minutes(forecasts, clock, 8, {})
    forecasts.add({})
    await forecasts.refresh()
    assert forecasts.peaks == {4_000: pytest.approx(9_000, rel=0.05)}


async def test_history_before_a_slot_was_tracked_is_a_gap(
    worker: Worker, clock: ManualClock
) -> None:
    forecasts = SlotForecasts(worker, clock.now_ns)
    busier = dict.fromkeys(range(PREDICTOR_SLOTS_MAX), 3_000)
    _feed_minutes(forecasts, clock, 20, busier | {99: 2_000})
    _feed_minutes(forecasts, clock, 2, busier | {99: 5_000})
    forecasts.add({})
    assert forecasts._history.minutes[99][-22:].tolist() == [-1] * 20 + [5_000] * 2


def test_a_file_without_quarter_hours_is_read() -> None:
    body = struct.pack("<QIII6f", 1_500, 3, 1, 7, 0, 0, 0, 30, 20, 10)
    history, again = SlotHistory(), SlotHistory()
    history.restore(b"sprawl slots 1" + struct.pack("<I", zlib.crc32(body)) + body)
    assert history.minutes[7][-4:].tolist() == [-1, 30, 20, 10]
    assert history.quarters[7][-3:].tolist() == [-1, 30, 10]
    history.advance(3_000)
    again.restore(history.data())
    assert again.quarters == history.quarters
