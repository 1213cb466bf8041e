"""Scaling thresholds: name casing, precedence and atomic updates."""

import pytest

from sprawl.errors import InvalidRequest
from sprawl.predictor.thresholds import PROFILES, ROWS, Thresholds


@pytest.fixture
def thresholds() -> Thresholds:
    return Thresholds({"cpu_scale_up_threshold": 70}, "environment", 1)


def test_response_includes_both_casings(thresholds: Thresholds) -> None:
    shown = thresholds.to_response("T0", both_casings=True)
    assert list(shown)[:4] == [
        "CPUScaleUpThreshold",
        "cpu_scale_up_threshold",
        "CPUScaleDownThreshold",
        "cpu_scale_down_threshold",
    ]
    assert repr(shown["CPUScaleUpThreshold"]) == repr(shown["cpu_scale_up_threshold"]) == "70.0"
    assert shown["WorkloadProfiles"] == shown["workload_profiles"]
    assert (shown["LastConfigSource"], shown["last_updated"]) == ("environment", "T0")
    snake = thresholds.to_response("T0", both_casings=False)
    assert [name for name in shown if name.islower()] == list(snake)
    assert len(snake) == len(ROWS) + 3


def test_precedence_is_api_then_file_then_environment(
    thresholds: Thresholds,
) -> None:
    thresholds.apply_file({"CPUScaleUpThreshold": 75, "mem_scale_up_threshold": 90}, 2)
    assert thresholds.number("cpu_scale_up_threshold") == 75
    thresholds.change({"cpu_scale_up_threshold": 85}, 3)
    thresholds.apply_file({"CPUScaleUpThreshold": 76}, 4)
    assert thresholds.number("cpu_scale_up_threshold") == 85
    # The file no longer sets the memory threshold.
    assert thresholds.number("mem_scale_up_threshold") == 85


def test_invalid_update_lists_every_violation_and_changes_nothing(thresholds: Thresholds) -> None:
    before = thresholds.values
    with pytest.raises(InvalidRequest) as refused:
        thresholds.change(
            {
                "CPUScaleUpThreshold": 101,
                "hysteresis_percent": "10",
                "enable_dynamic_adjustment": 1,
                "max_network_mb": 0,
                "learning_rate": float("nan"),
                "mem_scale_up_threshold": 86,
            },
            2,
        )
    violations = refused.value.members["violations"]
    assert isinstance(violations, list)
    assert [violation.split()[0] for violation in violations] == [
        "cpu_scale_up_threshold",
        "enable_dynamic_adjustment",
        "learning_rate",
        "hysteresis_percent",
        "max_network_mb",
    ]
    assert thresholds.values == before
    assert (thresholds.source, thresholds.updated_ns) == ("environment", 1)


def test_scale_up_threshold_must_exceed_scale_down(thresholds: Thresholds) -> None:
    with pytest.raises(InvalidRequest, match="cpu_scale_up_threshold 20 must be above"):
        thresholds.change({"cpu_scale_up_threshold": 20}, 2)
    thresholds.change({"cpu_scale_up_threshold": 20, "cpu_scale_down_threshold": 19}, 2)


def test_explicit_values_override_the_profile(thresholds: Thresholds) -> None:
    thresholds.change({"CurrentProfile": "low-latency", "hysteresis_percent": 7}, 2)
    expected = {**PROFILES["low-latency"], "hysteresis_percent": 7}
    assert {name: thresholds.values[name] for name in expected} == expected
    with pytest.raises(InvalidRequest, match="current_profile must be one of default"):
        thresholds.change({"current_profile": "fast"}, 2)


def test_unknown_names_in_the_file_are_reported(thresholds: Thresholds) -> None:
    assert thresholds.apply_file({"cpu": 1, "LearningRate": 0.2, "last_updated": "x"}, 2) == ["cpu"]
    assert thresholds.number("learning_rate") == 0.2
