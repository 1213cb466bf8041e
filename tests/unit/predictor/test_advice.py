"""Scaling advice: hysteresis, confidence and oscillation damping."""

import pytest

from sprawl.predictor.advice import Advisor
from sprawl.predictor.forecast import Forecast, ModelInfo
from sprawl.predictor.thresholds import Thresholds, Value
from sprawl.system.clock import SECOND_NS

MINUTE_NS = 60 * SECOND_NS


def forecast(peak: float, confidence: float = 0.9, resource: str = "cpu") -> Forecast:
    model_info = ModelInfo(
        model="naive",
        trained_ns=0,
        step_s=60,
        points=100,
        confidence=confidence,
        error=1,
        naive_error=1,
        origins=10,
    )
    values = [peak - 1, peak]
    return Forecast(
        resource=resource,
        made_ns=0,
        values=values,
        lower=values,
        upper=values,
        model_info=model_info,
    )


def actions(advisor: Advisor, peaks: list[float], start: int = 0) -> list[str]:
    found = []
    for minute, peak in enumerate(peaks, start):
        advisor.update({"cpu": forecast(peak)}, {"cpu": 50.0}, minute * MINUTE_NS)
        found.append(advisor.latest["cpu"].action)
    return found


def advisor(**given: Value) -> Advisor:
    return Advisor(Thresholds(given, "default", 0))


def test_advice_stays_until_the_forecast_is_past_the_hysteresis() -> None:
    found = actions(advisor(), [79, 80, 73, 71.9, 73, 20, 21.9, 22.1])
    assert found == [
        "maintain",
        "scale_up",
        "scale_up",
        "maintain",
        "maintain",
        "scale_down",
        "scale_down",
        "maintain",
    ]


def test_metrics_export_current_advice() -> None:
    subject = advisor()
    assert subject.stats(0).advice == {}
    actions(subject, [81])
    stats = subject.stats(0)
    assert (stats.advice, stats.recommendation_count) == ({"cpu": 1}, 1)
    assert stats.thresholds["cpu_scale_up_threshold"] == 80
    assert stats.thresholds["msg_rate_scale_down_threshold"] == 500
    actions(subject, [10])
    assert subject.stats(4 * MINUTE_NS).advice == {"cpu": -1}
    # Advice that was not refreshed is stale.
    assert subject.stats(5 * MINUTE_NS).advice == {}


def test_low_confidence_suppresses_advice() -> None:
    subject = advisor()
    subject.update({"cpu": forecast(99, 0.69)}, {"cpu": 98.0}, 0)
    found = subject.latest["cpu"]
    assert (found.action, found.reason) == ("maintain", "confidence 0.69 is below 0.7")
    assert (found.current, found.predicted) == (98.0, 99)


def test_borderline_confidence_does_not_flip_advice_or_move_thresholds() -> None:
    subject, found = advisor(), []
    for minute, confidence in enumerate([0.71, 0.69, 0.71, 0.64, 0.62, 0.69] * 4):
        subject.update({"cpu": forecast(99, confidence)}, {"cpu": 98.0}, minute * MINUTE_NS)
        found.append(subject.latest["cpu"].action)
    assert found == [*["scale_up"] * 4, "maintain", "maintain"] * 4
    assert (subject.given_count, subject.oscillation_count) == (4, 0)
    assert subject.bounds("cpu") == (80, 20)


def test_network_thresholds_are_relative_to_capacity() -> None:
    subject = advisor(max_network_mb=10.0)
    assert subject.bounds("network") == (8_000_000, 2_000_000)
    subject.update({"network": forecast(8e6, resource="network")}, {"network": 1.0}, 0)
    assert subject.latest["network"].action == "scale_up"


def test_oscillation_widens_thresholds_temporarily() -> None:
    subject = advisor()
    actions(subject, [81, 60] * 5)
    up, down = subject.bounds("cpu")
    assert up > 81
    assert down < 20
    assert subject.oscillation_count > 0
    assert subject.adjustment_count > 0
    assert actions(subject, [81] * 5, 20) == ["maintain"] * 5
    actions(subject, [50] * 6_000, 30)
    assert subject.bounds("cpu") == (80, 20)


@pytest.mark.parametrize("switch", ["enable_dynamic_adjustment", "bad_threshold_detection_enabled"])
def test_each_adjustment_can_be_disabled(switch: str) -> None:
    both, one, none = (
        advisor(),
        advisor(**{switch: False}),
        advisor(enable_dynamic_adjustment=False, bad_threshold_detection_enabled=False),
    )
    for subject in (both, one, none):
        actions(subject, [99, 60] * 3)
    assert none.bounds("cpu") == (80, 20)
    assert 80 < one.bounds("cpu")[0] < both.bounds("cpu")[0]


def test_a_throttled_node_is_not_told_to_scale_down() -> None:
    subject = advisor()
    subject.update({"cpu": forecast(5)}, {"cpu": 5.0}, 0, is_throttled=True)
    assert subject.latest["cpu"].action == "maintain"
