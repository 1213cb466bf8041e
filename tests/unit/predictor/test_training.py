"""Models: trained, chosen, written as ONNX, read back and run, as the worker process does it."""

from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import helper

from sprawl.errors import Conflict, DiskFull, ModelDamaged
from sprawl.limits import PREDICTOR_MODEL_BYTES_MAX
from sprawl.predictor.choosing import choose, filled
from sprawl.predictor.graph import sealed, written
from sprawl.predictor.models import Fitted, Floats, Past, Rung, fit, ridge_rungs, simple_rungs
from sprawl.predictor.serving import Served, load, save
from sprawl.predictor.training import trained

SEASONS = (60, 1_440, 10_080)


def wave(count: int, season: int = 60, seed: int = 1, size: float = 1.0) -> Floats:
    """Percent that go up and down, with noise."""
    rng = np.random.default_rng(seed)
    return np.asarray(
        50 + 20 * np.sin(2 * np.pi * np.arange(count) / season) + rng.normal(0, size, count)
    )


def rungs(series: Floats, horizon: int, seasons: tuple[int, ...]) -> list[Rung]:
    """All candidates, a regression on each seasonal rule."""
    simple = simple_rungs(len(series), horizon, seasons)
    return simple + ridge_rungs(series, horizon, [rung for rung in simple if rung.season])


def fitted(rung: Rung, series: Floats, horizon: int) -> Fitted:
    """The model learnt from all of the series."""
    (model,) = fit(rung, Past(series), [len(series)], horizon)
    assert model is not None
    return model


@pytest.mark.parametrize("count", [12, 13, 40, 150, 700, 4_000])
def test_the_graph_says_what_the_model_says(count: int) -> None:
    series = wave(count)
    found = choose(series, 60, SEASONS)
    served = Served(written(found, (-np.inf, np.inf), {"a": "b"}))
    middle, lower, upper = served.forecast(series)
    expected = found.forecast(series)
    np.testing.assert_allclose(middle, expected, rtol=1e-9)
    np.testing.assert_allclose(lower, expected - found.below, rtol=1e-9, atol=1e-9)
    np.testing.assert_allclose(upper, expected + found.above, rtol=1e-9)
    assert served.about == {"a": "b"}


def test_every_rung_says_the_same_as_a_graph() -> None:
    series = wave(1_000, season=24)
    candidates = rungs(series, 30, (24,))
    assert {rung.kind for rung in candidates} == {
        "naive",
        "drift",
        "holt",
        "seasonal-naive",
        "ridge",
    }
    assert {rung.middle for rung in candidates} == {"mean", "median"}
    assert {rung.offset is None for rung in candidates} == {True, False}
    whole = choose(series, 30)
    for rung in candidates:
        model = fitted(rung, series, 30)
        one = type(whole)((model,), whole.below, whole.above, 0, 0, 0, 0)
        data = written(one, (-np.inf, np.inf), {})
        onnx.checker.check_model(onnx.load_model_from_string(data), full_check=True)
        served = Served(data)
        np.testing.assert_allclose(served.forecast(series)[0], one.forecast(series), rtol=1e-9)


def test_a_model_sees_nothing_behind_its_origin() -> None:
    series = wave(600)
    origins = np.array([400])
    changed = series.copy()
    changed[401:] = 1e6
    for rung in rungs(series[:400], 60, (60,)):
        model = fitted(rung, series[:400], 60)
        np.testing.assert_array_equal(
            model.forecast(Past(series), origins), model.forecast(Past(changed), origins)
        )


def test_a_model_for_an_earlier_end_learns_nothing_from_what_came_later() -> None:
    series = wave(600)
    changed = series.copy()
    changed[400:] = 1e3 + np.arange(200)
    for rung in rungs(series[:400], 60, (60,)):
        early, later = (fit(rung, Past(known), [400, 600], 60)[0] for known in (series, changed))
        assert early is not None and later is not None
        np.testing.assert_allclose(early.weights, later.weights, rtol=1e-6, atol=1e-6)


def test_a_load_that_repeats_itself_is_forecast_better_than_by_the_newest_value() -> None:
    series = wave(1_060)
    found = choose(series[:1_000], 60, SEASONS)
    error = np.abs(found.forecast(series[:1_000]) - series[1_000:]).mean()
    assert error < 2
    assert found.error < 0.2 * found.naive_error


def test_a_free_day_of_the_week_is_known_after_three_weeks() -> None:
    minutes = np.arange(22 * 1_440)
    is_free = minutes // 1_440 % 7 >= 5
    load = np.where(is_free, 5, 60 * np.exp(-(((minutes % 1_440 - 720) / 180) ** 2)))
    load = load + np.random.default_rng(1).normal(0, 1, len(load))
    # The sixth day of the week, before the work of others begins.
    until = (14 + 5) * 1_440 + 540

    def error(seasons: tuple[int, ...]) -> float:
        found = choose(load[:until], 60, seasons).forecast(load[:until])
        return float(np.abs(found - load[until : until + 60]).mean())

    assert error(SEASONS) < 0.5 * error(SEASONS[:2])


def test_the_band_holds_about_as_much_as_it_says() -> None:
    shares = []
    for seed in range(12):
        series = wave(560, seed=seed, size=5)
        found = choose(series[:500], 60, (60,))
        off = series[500:] - found.forecast(series[:500])
        shares.append(((off > -found.below) & (off < found.above)).mean())
    assert 0.72 < np.mean(shares) < 0.92


def test_gaps_are_bridged_and_not_learnt_from() -> None:
    series = wave(1_000)
    series[300:340] = np.nan
    series[700] = np.nan
    found = choose(series, 60, SEASONS)
    assert np.isfinite(found.forecast(filled(series))).all()
    assert found.error < 0.3 * found.naive_error


@pytest.mark.parametrize("count", [12, 30, 100, 400])
@pytest.mark.parametrize("seed", range(5))
def test_any_gaps_leave_a_forecast(count: int, seed: int) -> None:
    rng = np.random.default_rng(seed)
    series = wave(count, seed=seed)
    start = int(rng.integers(3, count))
    series[start : start + int(rng.integers(count))] = np.nan
    served = Served(trained("cpu", series, 60, SEASONS, 7))
    for said in served.forecast(filled(series)):
        assert np.isfinite(said).all()


def test_a_short_rise_is_judged_as_a_drift() -> None:
    found = choose(np.arange(100.0), 60)
    assert "drift" in {model.rung.kind for model in found.models}
    np.testing.assert_allclose(found.forecast(np.arange(100.0)), np.arange(100.0, 160), rtol=0.05)


@pytest.mark.parametrize(
    ("count", "step_s"), [(3, 1), (200, 1), (3, 60), (4, 60), (12, 60), (3_000, 60)]
)
def test_a_percentage_stays_one(count: int, step_s: int) -> None:
    series = np.clip(90 + 0.01 * np.arange(count), 0, 100)
    served = Served(trained("cpu", series, step_s, SEASONS, 7))
    middle, lower, upper = served.forecast(series)
    assert len(middle) == 60
    assert (lower >= 0).all()
    assert (lower <= middle).all()
    assert (middle <= upper).all()
    assert (upper <= 100).all()
    assert served.about["points"] == str(count)
    assert served.about["trained_ns"] == "7"
    assert 0 < float(served.about["confidence"]) < 1


@pytest.mark.parametrize("value", [0.0, 3.0])
def test_a_load_that_never_changes_is_forecast_as_it_is(value: float) -> None:
    series = np.full(500, value)
    served = Served(trained("message_rate", series, 60, SEASONS, 7))
    for said in served.forecast(series):
        np.testing.assert_allclose(said, value, atol=1e-6)


def test_two_points_are_too_few() -> None:
    with pytest.raises(Conflict) as refused:
        trained("cpu", np.array([np.nan, 1.0, np.nan, 2.0]), 1, SEASONS, 7)
    assert refused.value.code == "not_enough_points"
    assert refused.value.members == {"points": 2, "needed": 3}


def model(operator: str = "Add", opset: int = 18, ir_version: int = 10) -> bytes:
    double = onnx.TensorProto.DOUBLE
    info = helper.make_tensor_value_info
    graph = helper.make_graph(
        [helper.make_node(operator, ["values", "values"], ["forecast"])],
        "g",
        [info("values", double, [3])],
        [info("forecast", double, [3])],
    )
    opsets = [helper.make_opsetid("", opset)]
    return helper.make_model(graph, opset_imports=opsets, ir_version=ir_version).SerializeToString()


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", r"IR version and opset \[\]"),
        (b"no model at all", "no ONNX model"),
        (model("Div"), "foreign operators: Div"),
        (model(opset=17), r"opset \[10, 17\]"),
        (model(ir_version=9), r"opset \[9, 18\]"),
        (b"x" * (PREDICTOR_MODEL_BYTES_MAX + 1), "predictor_model_bytes_max"),
    ],
)
def test_a_file_that_is_not_ours_is_never_run(tmp_path: Path, data: bytes, why: str) -> None:
    path = tmp_path / "cpu.onnx"
    path.write_bytes(sealed(data))
    with pytest.raises(ModelDamaged, match=why):
        load(path)


def test_a_file_with_one_flipped_bit_is_never_run(tmp_path: Path) -> None:
    path, data = tmp_path / "cpu.onnx", trained("cpu", wave(60), 60, SEASONS, 7)
    save(path, data)
    assert load(path).about["points"] == "60"
    places = [*range(0, len(data), len(data) // 400), *range(len(data) - 30, len(data))]
    for at in places:
        damaged = bytearray(data)
        damaged[at] ^= 1 << at % 8
        path.write_bytes(damaged)
        with pytest.raises(ModelDamaged, match="checksum"):
            load(path)


def test_what_onnxruntime_refuses_is_a_damaged_model(tmp_path: Path) -> None:
    path = tmp_path / "cpu.onnx"
    # It takes one input, and has two.
    path.write_bytes(sealed(model("Log")))
    with pytest.raises(ModelDamaged, match="cannot be run"):
        load(path)
    # One that has no band.
    path.write_bytes(sealed(model()))
    with pytest.raises(ModelDamaged, match="does not run"):
        load(path).forecast(np.ones(3))


def test_a_model_that_names_data_elsewhere_is_never_run(tmp_path: Path) -> None:
    found = onnx.load_model_from_string(trained("cpu", np.ones(9), 1, SEASONS, 7))
    onnx.external_data_helper.set_external_data(found.graph.initializer[0], "/etc/passwd")
    (tmp_path / "cpu.onnx").write_bytes(sealed(found.SerializeToString()))
    with pytest.raises(ModelDamaged, match="field 13 is none of ours"):
        load(tmp_path / "cpu.onnx")


def test_a_model_that_cannot_be_written_leaves_the_one_before(tmp_path: Path) -> None:
    path = tmp_path / "predict" / "cpu.onnx"
    save(path, b"first")
    (tmp_path / "predict" / "cpu.new").mkdir()
    with pytest.raises(DiskFull):
        save(path, b"second")
    assert path.read_bytes() == b"first"


def test_a_model_that_never_saw_a_silence_has_no_answer_to_one() -> None:
    series = 1_000 + np.random.default_rng(1).normal(0, 10, 400)
    whole = choose(series, 60)
    model = fitted(Rung("ridge", cycles=1, lags=24, offset=0.0), series, 60)
    one = type(whole)((model,), whole.below, whole.above, 0, 0, 0, 0)
    served = Served(written(one, (0, np.inf), {}))
    assert np.isfinite(served.forecast(series)[0]).all()
    series[-1] = 0
    with pytest.raises(ModelDamaged, match="was not learnt from such values"):
        served.forecast(series)
