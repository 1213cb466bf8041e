"""Anomaly detection."""

import math
import random

import pytest

from sprawl.predictor.anomalies import Anomaly, Detector
from sprawl.system.clock import SECOND_NS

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


def test_alarms_close_together_form_one_incident():
    values = noise(2_000)
    for minute in (1_000, 1_004, 1_019, 1_035, 1_200):
        values[minute] = 900
    assert found(values) == [1_000, 1_200]


def test_routine_spikes_are_learned_but_a_larger_or_longer_one_is_reported():
    values, rng = noise(6_000), random.Random(3)
    for start in range(0, 5_000, 100):
        values[start + rng.randrange(90)] = 400 + rng.gauss(0, 5)
    values[5_200] = 3_000
    values[5_500:5_510] = [250] * 10
    alarms = found(values)
    assert len([minute for minute in alarms if 1_440 < minute < 5_000]) < 15
    assert alarms[-2:] == [5_200, 5_501]


def test_outage_within_the_daily_range_is_reported():
    values = [v + 900 * (1 + math.sin(m / 1_440 * math.tau)) for m, v in enumerate(noise(4_000))]
    values[3_240:3_245] = [150] * 5
    assert [minute for minute in found(values) if minute > 1_440] == [3_240]
