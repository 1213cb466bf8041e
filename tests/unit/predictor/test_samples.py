"""Load history: downsampling, gaps and persistence."""

import math
from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.limits import PREDICTOR_SECONDS_COUNT
from sprawl.predictor import samples as samples_module
from sprawl.predictor.resources import RESOURCES
from sprawl.predictor.samples import MINUTE, QUARTER, SECOND, Samples

START_S = 1_800_000_000  # aligned to 15 minutes


def sample(value: float) -> dict[str, float]:
    return {name: value + place for place, name in enumerate(RESOURCES)}


def run(samples: Samples, start_s: int, values: list[float | None]) -> int:
    """Add one value per second, skipping None, and return the end time."""
    for second, value in enumerate(values, start_s):
        if value is not None:
            samples.add(second, sample(value))
    return start_s + len(values)


def known(series: array[float]) -> list[float | None]:
    return [None if math.isnan(value) else value for value in series]


def test_a_minute_is_the_mean_of_its_seconds_once_it_has_ended() -> None:
    samples = Samples()
    now_s = run(samples, START_S, [10.0] * 30 + [20.0] * 30)
    assert known(samples.series("cpu", MINUTE, now_s, 1)) == [None]
    assert samples.add(now_s, sample(5))
    assert known(samples.series("cpu", MINUTE, now_s, 1)) == [15.0]
    assert known(samples.series("memory", MINUTE, now_s, 1)) == [16.0]


def test_a_minute_without_half_of_its_seconds_is_a_gap() -> None:
    samples = Samples()
    now_s = run(samples, START_S, [1.0] * 29 + [None] * 31 + [2.0] * 30 + [None] * 30 + [3.0])
    assert known(samples.series("cpu", MINUTE, now_s, 2)) == [None, 2.0]


def test_a_quarter_of_an_hour_is_the_mean_of_its_minutes() -> None:
    samples = Samples()
    now_s = run(samples, START_S, [4.0] * 450 + [8.0] * 450 + [0.0])
    (found,) = samples.series("cpu", QUARTER, now_s, 1)
    # The middle minute averages both levels.
    assert found == pytest.approx((7 * 4 + 6 + 7 * 8) / 15)


def test_backward_clock_step_discards_later_samples() -> None:
    samples = Samples()
    now_s = run(samples, START_S, [1.0, 2.0, 3.0, 4.0])
    samples.add(START_S + 1, sample(9))
    assert known(samples.series("cpu", SECOND, now_s, 4)) == [1.0, 9.0, None, None]


@given(
    st.lists(
        st.tuples(st.integers(-5_000, 5_000), st.floats(0, 100, width=32)), min_size=1, max_size=40
    )
)
def test_series_matches_the_samples_under_arbitrary_clock_steps(
    steps: list[tuple[int, float]],
) -> None:
    samples, held, now_s = Samples(), dict[int, float](), START_S
    count = PREDICTOR_SECONDS_COUNT
    for step, value in steps:
        now_s += step
        samples.add(now_s, dict.fromkeys(RESOURCES, value))
        held = {at: v for at, v in held.items() if now_s - count < at < now_s} | {now_s: value}
    expected = [held.get(at) for at in range(now_s + 1 - count, now_s + 1)]
    assert known(samples.series("disk", SECOND, now_s + 1)) == expected


def test_restore_merges_saved_and_recent_samples() -> None:
    before = Samples()
    now_s = run(before, START_S, [float(i % 7) for i in range(2_000)])
    after = Samples()
    run(after, now_s + 100, [50.0, 51.0])
    after.restore(before.data())
    now_s += 102
    assert known(after.series("cpu", SECOND, now_s, 2)) == [50.0, 51.0]
    assert known(after.series("cpu", SECOND, now_s, 102))[:100] == [None] * 100
    for step_s in (SECOND, MINUTE, QUARTER):
        old = known(before.series("memory", step_s, now_s - 102, 30))
        assert known(after.series("memory", step_s, now_s - 102, 30)) == old


def test_restore_accepts_a_shorter_history(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as short:
        short.setitem(samples_module._SAMPLE_COUNT_BY_STEP_S, MINUTE, 10)
        before = Samples()
        now_s = run(before, START_S, [float(i) for i in range(900)])
        data, held = before.data(), known(before.series("cpu", MINUTE, now_s, 10))
    after = Samples()
    after.restore(data)
    assert known(after.series("cpu", MINUTE, now_s, 13))[:2] == [None, None]
    assert known(after.series("cpu", MINUTE, now_s, 10)) == held


def test_empty_history_round_trips() -> None:
    samples = Samples()
    samples.restore(Samples().data())
    assert samples.newest() is None


@pytest.mark.parametrize("place", [0, 17, 25, 5_000, -1])
def test_corrupt_file_is_rejected_without_changing_state(place: int) -> None:
    samples = Samples()
    run(samples, START_S, [1.0] * 70)
    data = bytearray(samples.data())
    data[place] ^= 1
    fresh = Samples()
    with pytest.raises(ValueError, match="samples file is corrupt"):
        fresh.restore(bytes(data))
    assert fresh.newest() is None


@pytest.mark.parametrize("length", [0, 10, 19, 1_000])
def test_truncated_file_is_rejected(length: int) -> None:
    with pytest.raises(ValueError, match="samples file is corrupt"):
        Samples().restore(Samples().data()[:length])


def test_files_with_five_resources_are_compatible_in_both_directions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    current = Samples()
    now_s = run(current, START_S, [1.0] * 130)
    data = current.data()
    with monkeypatch.context() as five:
        five.setattr(samples_module, "RESOURCES", list(RESOURCES)[:5])
        earlier = Samples()
        earlier.restore(data)
        earlier_data = earlier.data()
    for saved, utilization in ((earlier_data, None), (data, 6.0)):
        restored = Samples()
        restored.restore(saved)
        assert known(restored.series("message_rate", MINUTE, now_s, 2)) == [5.0, 5.0]
        assert known(restored.series("utilization", MINUTE, now_s, 2)) == [utilization] * 2
