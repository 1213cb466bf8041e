"""Anomaly detection."""

import math
import random

import pytest

from sprawl.clock import SECOND_NS
from sprawl.predictor.anomalies import Anomaly, Detector

MINUTE_NS = 60 * SECOND_NS


def found(values: list[float | None]) -> list[int]:
    """Return the minutes at which an anomaly starts."""
    detector = Detector("message_rate", least=10, share=0.1)
    return [m for m, value in enumerate(values) if detector.take(value, m * MINUTE_NS)]


def noise(count: int, seed: int = 1, size: float = 5) -> list[float]:
    rng = random.Random(seed)
    return [100 + rng.gauss(0, size) for _ in range(count)]


def test_noise_has_at_most_one_false_alarm_in_ten_days() -> None:
    assert len(found([*noise(14_400)])) <= 1


def test_spike_is_reported_once_with_the_expected_value() -> None:
    detector = Detector("message_rate", least=10, share=0.1)
    for minute, value in enumerate(noise(200)):
        assert detector.take(value, minute) is None
    spike = detector.take(900, 200 * MINUTE_NS)
    assert isinstance(spike, Anomaly)
    assert (spike.resource, spike.at_ns, spike.value) == ("message_rate", 200 * MINUTE_NS, 900)
    assert spike.expected == pytest.approx(100, abs=5)
    assert spike.deviation > 50
    assert 0.99 < spike.confidence < 1
    assert spike.reason.startswith("observed 900, expected ")
    assert detector.take(905, 201 * MINUTE_NS) is None


def test_sustained_level_becomes_the_baseline() -> None:
    values = [*noise(200), *(v + 400 for v in noise(200, 2)), *noise(100, 3)]
    assert found([*values]) == [200, 400]


def test_daily_pattern_is_anomalous_only_on_the_first_day() -> None:
    day = [1000.0 if 600 <= minute < 605 else 100.0 for minute in range(1_440)]
    rng = random.Random(5)
    values: list[float | None] = [v + rng.gauss(0, 5) for v in day * 4]
    assert found(values) == [600]


def test_gaps_and_a_flat_start_are_not_anomalies() -> None:
    assert found([None] * 50 + [100.0] * 20 + [None] * 500 + [104.0] * 50) == []
    assert found([0.0] * 100 + [9.0]) == []
    assert found([0.0] * 100 + [11.0]) == [100]


def test_no_anomalies_are_reported_during_warmup() -> None:
    assert found([100.0] * 20 + [math.pi * 1000]) == []
