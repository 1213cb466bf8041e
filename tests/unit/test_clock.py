"""Clocks and time formatting."""

from itertools import islice
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.system.clock import SECOND_NS, backoff, go_duration, rfc3339, until_next_tick
from sprawl.util.units import parse_nanoseconds
from tests.support.fakes.clock import ManualClock


def test_backoff_doubles_up_to_its_maximum():
    assert list(islice(backoff(0.5, 3), 5)) == [0.5, 1, 2, 3, 3]


@pytest.mark.parametrize(
    ("elapsed_ns", "text"),
    [
        (0, "0s"),
        (7, "7ns"),
        (1_500, "1.5µs"),
        (250_000_000, "250ms"),
        (SECOND_NS, "1s"),
        (60 * SECOND_NS, "1m0s"),
        (12_075_200_000_000, "3h21m15.2s"),
        (-90 * SECOND_NS, "-1m30s"),
    ],
)
def test_durations_use_go_format(elapsed_ns: int, text: str) -> None:
    assert go_duration(elapsed_ns) == text
    assert parse_nanoseconds(text) == elapsed_ns


@given(st.integers(min_value=-(10**15), max_value=10**15))
def test_durations_round_trip(elapsed_ns: int) -> None:
    assert parse_nanoseconds(go_duration(elapsed_ns)) == elapsed_ns


@pytest.mark.parametrize("text", ["", "5", "s", "1x", "1s 2", "1m,5s", "--1s", "1.2.3s", "٣s"])
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="is not a duration"):
        parse_nanoseconds(text)


def test_times_are_utc_without_trailing_zeros() -> None:
    assert rfc3339(0) == "1970-01-01T00:00:00Z"
    assert rfc3339(1_767_225_600_500_000_000) == "2026-01-01T00:00:00.5Z"


def test_wall_clock_step_does_not_affect_monotonic_time() -> None:
    clock = ManualClock(100)
    clock.advance(5)
    clock.step(-50)
    assert (clock.now_ns(), clock.monotonic_ns()) == (55, 5)


@pytest.mark.parametrize(
    ("now_s", "next_s"), [(7.0, 7.1), (6.999, 7.1), (7.001, 7.1), (7.04, 7.1), (7.06, 7.2)]
)
def test_ticks_are_aligned_and_never_follow_at_once(
    monkeypatch: pytest.MonkeyPatch, now_s: float, next_s: float
) -> None:
    loop = Mock(time=Mock(side_effect=(3.0, now_s)))
    monkeypatch.setattr("asyncio.get_running_loop", lambda: loop)
    assert until_next_tick(1.0) == 1.0
    assert now_s + until_next_tick(0.1) == pytest.approx(next_s)
