"""A slot's model is used only while it beats the recent maximum on held-out data."""

import numpy as np
import pytest

from sprawl.limits import PREDICTOR_SLOT_TRAININGS_MAX
from tests.support.fakes import burst_loads as loads
from tests.support.fakes.burst_loads import BURST_WORK, DAY, HOT, history_of, model_forecast

pytestmark = pytest.mark.medium


@pytest.mark.parametrize("period", [4, 7, 15, 60, 120, 240])
def test_periods_are_forecast_in_noise_without_false_positives(period: int) -> None:
    rng, count = np.random.default_rng(period), 7 * DAY
    noise = rng.uniform(0.8, 1.2, count)
    hot = np.where(np.arange(count) % period < 2, 10_000.0, 500.0) * noise
    walk = np.abs(rng.normal(0, 200, count).cumsum()) + 1_000
    history = history_of(lambda at: {1: hot[at], 2: 3_000 * noise[at], 3: walk[at]}, range(count))
    assert model_forecast()(history) == {1: pytest.approx(10_000, rel=0.25)}


@pytest.mark.parametrize("day", [4, 5, 8])
def test_a_daily_peak_is_forecast_shortly_before_it_starts(day: int) -> None:
    history, forecast, found = history_of(loads.daily, range(day * DAY)), model_forecast(), []
    for minute in range(90):
        if forecast(history).get(HOT, 0) > 0.8 * BURST_WORK:
            found.append(minute)
        history.append(day * DAY + minute, loads.daily(day * DAY + minute))
    assert found == list(range(28, 60))


def test_a_pattern_that_only_the_training_data_has_is_not_used() -> None:
    later = loads.irregular(1)
    history = history_of(lambda at: loads.periodic(at) if at < 200 else later(at), range(300))
    assert model_forecast()(history) == {}


def test_a_forecast_is_withdrawn_when_the_bursts_stop() -> None:
    history, forecast = history_of(loads.periodic, range(720)), model_forecast()
    assert forecast(history) == {HOT: pytest.approx(BURST_WORK, rel=0.05)}
    for minute in range(720, 740):
        history.append(minute, {})
    assert forecast(history) == {}


def test_training_is_spread_over_several_requests() -> None:
    slots = range(PREDICTOR_SLOT_TRAININGS_MAX + 1)
    history = history_of(lambda at: dict.fromkeys(slots, loads.periodic(at)[HOT]), range(90))
    forecast = model_forecast()
    assert [len(forecast(history)) for _ in range(2)] == [len(slots) - 1, len(slots)]


@pytest.mark.parametrize("gap", [30, 400, 719, 10 * DAY])
def test_a_model_tolerates_a_gap_in_the_history(gap: int) -> None:
    history, forecast = history_of(loads.periodic, range(720)), model_forecast()
    forecast(history)
    history.advance(719 + gap)
    assert all(0 <= peak < 1.1 * BURST_WORK for peak in forecast(history).values())
