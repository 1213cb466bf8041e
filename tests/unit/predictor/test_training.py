"""Model fitting, selection, ONNX serialization and inference."""

from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import helper

from sprawl.errors import Conflict, DiskFull, ModelDamaged
from sprawl.limits import PREDICTOR_MODEL_BYTES_MAX
from sprawl.predictor.models import (
    Candidate,
    Fitted,
    Floats,
    History,
    baseline_candidates,
    fit,
    ridge_candidates,
)
from sprawl.predictor.onnx_model import append_checksum, serialize_model
from sprawl.predictor.selection import fill_gaps, select_forecaster
from sprawl.predictor.serving import LoadedModel, load, save
from sprawl.predictor.training import train_model

SEASONS = (60, 1_440, 10_080)


def wave(count: int, season: int = 60, seed: int = 1, size: float = 1.0) -> Floats:
    """Return a noisy periodic series of percentages."""
    rng = np.random.default_rng(seed)
    return np.asarray(
        50 + 20 * np.sin(2 * np.pi * np.arange(count) / season) + rng.normal(0, size, count)
    )


def all_candidates(series: Floats, horizon: int, seasons: tuple[int, ...]) -> list[Candidate]:
    """Return all candidates, including a regression on each seasonal baseline."""
    simple = baseline_candidates(len(series), horizon, seasons)
    return simple + ridge_candidates(
        series, horizon, [candidate for candidate in simple if candidate.season]
    )


def fitted(candidate: Candidate, series: Floats, horizon: int) -> Fitted:
    """Fit the candidate to the whole series."""
    (model,) = fit(candidate, History(series), [len(series)], horizon)
    assert model is not None
    return model


@pytest.mark.parametrize("count", [12, 13, 40, 150, 700, 4_000])
def test_onnx_output_matches_the_ensemble(count: int) -> None:
    series = wave(count)
    found = select_forecaster(series, 60, SEASONS)
    served = LoadedModel(serialize_model(found, (-np.inf, np.inf), {"a": "b"}))
    middle, lower, upper = served.forecast(series)
    expected = found.forecast(series)
    np.testing.assert_allclose(middle, expected, rtol=1e-9)
    np.testing.assert_allclose(lower, expected - found.below, rtol=1e-9, atol=1e-9)
    np.testing.assert_allclose(upper, expected + found.above, rtol=1e-9)
    assert served.metadata == {"a": "b"}


def test_onnx_output_matches_every_candidate() -> None:
    series = wave(1_000, season=24)
    candidates = all_candidates(series, 30, (24,))
    assert {candidate.kind for candidate in candidates} == {
        "naive",
        "drift",
        "holt",
        "seasonal-naive",
        "ridge",
    }
    assert {candidate.middle for candidate in candidates} == {"mean", "median"}
    assert {candidate.offset is None for candidate in candidates} == {True, False}
    whole = select_forecaster(series, 30)
    for candidate in candidates:
        model = fitted(candidate, series, 30)
        one = type(whole)((model,), whole.below, whole.above, 0, 0, 0, 0)
        data = serialize_model(one, (-np.inf, np.inf), {})
        onnx.checker.check_model(onnx.load_model_from_string(data), full_check=True)
        served = LoadedModel(data)
        np.testing.assert_allclose(served.forecast(series)[0], one.forecast(series), rtol=1e-9)


def test_forecast_ignores_data_after_its_origin() -> None:
    series = wave(600)
    origins = np.array([400])
    changed = series.copy()
    changed[401:] = 1e6
    for candidate in all_candidates(series[:400], 60, (60,)):
        model = fitted(candidate, series[:400], 60)
        np.testing.assert_array_equal(
            model.forecast(History(series), origins), model.forecast(History(changed), origins)
        )


def test_fit_ignores_data_after_its_end() -> None:
    series = wave(600)
    changed = series.copy()
    changed[400:] = 1e3 + np.arange(200)
    for candidate in all_candidates(series[:400], 60, (60,)):
        early, later = (
            fit(candidate, History(known), [400, 600], 60)[0] for known in (series, changed)
        )
        assert early is not None and later is not None
        np.testing.assert_allclose(early.weights, later.weights, rtol=1e-6, atol=1e-6)


def test_periodic_load_forecast_beats_the_naive_model() -> None:
    series = wave(1_060)
    found = select_forecaster(series[:1_000], 60, SEASONS)
    error = np.abs(found.forecast(series[:1_000]) - series[1_000:]).mean()
    assert error < 2
    assert found.error < 0.2 * found.naive_error


def test_weekly_day_off_is_learned_after_three_weeks() -> None:
    minutes = np.arange(22 * 1_440)
    is_free = minutes // 1_440 % 7 >= 5
    load = np.where(is_free, 5, 60 * np.exp(-(((minutes % 1_440 - 720) / 180) ** 2)))
    load = load + np.random.default_rng(1).normal(0, 1, len(load))
    # The sixth day of the week, before the usual workday starts.
    until = (14 + 5) * 1_440 + 540

    def error(seasons: tuple[int, ...]) -> float:
        found = select_forecaster(load[:until], 60, seasons).forecast(load[:until])
        return float(np.abs(found - load[until : until + 60]).mean())

    assert error(SEASONS) < 0.5 * error(SEASONS[:2])


def test_prediction_interval_has_about_the_target_coverage() -> None:
    shares = []
    for seed in range(12):
        series = wave(560, seed=seed, size=5)
        found = select_forecaster(series[:500], 60, (60,))
        off = series[500:] - found.forecast(series[:500])
        shares.append(((off > -found.below) & (off < found.above)).mean())
    assert 0.72 < np.mean(shares) < 0.92


def test_gaps_are_interpolated_and_excluded_from_training() -> None:
    series = wave(1_000)
    series[300:340] = np.nan
    series[700] = np.nan
    found = select_forecaster(series, 60, SEASONS)
    assert np.isfinite(found.forecast(fill_gaps(series))).all()
    assert found.error < 0.3 * found.naive_error


@pytest.mark.parametrize("count", [12, 30, 100, 400])
@pytest.mark.parametrize("seed", range(5))
def test_forecast_succeeds_with_arbitrary_gaps(count: int, seed: int) -> None:
    rng = np.random.default_rng(seed)
    series = wave(count, seed=seed)
    start = int(rng.integers(3, count))
    series[start : start + int(rng.integers(count))] = np.nan
    served = LoadedModel(train_model("cpu", series, 60, SEASONS, 7))
    for output in served.forecast(fill_gaps(series)):
        assert np.isfinite(output).all()


def test_short_rise_selects_the_drift_model() -> None:
    found = select_forecaster(np.arange(100.0), 60)
    assert "drift" in {model.candidate.kind for model in found.models}
    np.testing.assert_allclose(found.forecast(np.arange(100.0)), np.arange(100.0, 160), rtol=0.05)


@pytest.mark.parametrize(
    ("count", "step_s"), [(3, 1), (200, 1), (3, 60), (4, 60), (12, 60), (3_000, 60)]
)
def test_percentage_forecast_stays_in_range(count: int, step_s: int) -> None:
    series = np.clip(90 + 0.01 * np.arange(count), 0, 100)
    served = LoadedModel(train_model("cpu", series, step_s, SEASONS, 7))
    middle, lower, upper = served.forecast(series)
    assert len(middle) == 60
    assert (lower >= 0).all()
    assert (lower <= middle).all()
    assert (middle <= upper).all()
    assert (upper <= 100).all()
    assert served.metadata["points"] == str(count)
    assert served.metadata["trained_ns"] == "7"
    assert 0 < float(served.metadata["confidence"]) < 1


@pytest.mark.parametrize("value", [0.0, 3.0])
def test_constant_load_has_a_constant_forecast(value: float) -> None:
    series = np.full(500, value)
    served = LoadedModel(train_model("message_rate", series, 60, SEASONS, 7))
    for output in served.forecast(series):
        np.testing.assert_allclose(output, value, atol=1e-6)


def test_two_points_are_too_few() -> None:
    with pytest.raises(Conflict) as refused:
        train_model("cpu", np.array([np.nan, 1.0, np.nan, 2.0]), 1, SEASONS, 7)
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
        (b"no model at all", "not a Sprawl ONNX model"),
        (model("Div"), "unsupported model operators: Div"),
        (model(opset=17), r"opset \[10, 17\]"),
        (model(ir_version=9), r"opset \[9, 18\]"),
        (b"x" * (PREDICTOR_MODEL_BYTES_MAX + 1), "predictor_model_bytes_max"),
    ],
)
def test_unsupported_model_file_is_rejected(tmp_path: Path, data: bytes, why: str) -> None:
    path = tmp_path / "cpu.onnx"
    path.write_bytes(append_checksum(data))
    with pytest.raises(ModelDamaged, match=why):
        load(path)


def test_a_file_with_one_flipped_bit_is_never_run(tmp_path: Path) -> None:
    path, data = tmp_path / "cpu.onnx", train_model("cpu", wave(60), 60, SEASONS, 7)
    save(path, data)
    assert load(path).metadata["points"] == "60"
    places = [*range(0, len(data), len(data) // 400), *range(len(data) - 30, len(data))]
    for at in places:
        damaged = bytearray(data)
        damaged[at] ^= 1 << at % 8
        path.write_bytes(damaged)
        with pytest.raises(ModelDamaged, match="checksum"):
            load(path)


def test_onnxruntime_errors_are_reported_as_model_corruption(tmp_path: Path) -> None:
    path = tmp_path / "cpu.onnx"
    # Log takes one input but is given two.
    path.write_bytes(append_checksum(model("Log")))
    with pytest.raises(ModelDamaged, match="cannot be run"):
        load(path)
    # This model lacks the interval outputs.
    path.write_bytes(append_checksum(model()))
    with pytest.raises(ModelDamaged, match="inference failed"):
        load(path).forecast(np.ones(3))


def test_model_with_external_data_is_rejected(tmp_path: Path) -> None:
    found = onnx.load_model_from_string(train_model("cpu", np.ones(9), 1, SEASONS, 7))
    onnx.external_data_helper.set_external_data(found.graph.initializer[0], "/etc/passwd")
    (tmp_path / "cpu.onnx").write_bytes(append_checksum(found.SerializeToString()))
    with pytest.raises(ModelDamaged, match="unexpected field 13"):
        load(tmp_path / "cpu.onnx")


def test_failed_save_preserves_the_previous_model(tmp_path: Path) -> None:
    path = tmp_path / "predict" / "cpu.onnx"
    save(path, b"first")
    (tmp_path / "predict" / "cpu.onnx.new").mkdir()
    with pytest.raises(DiskFull):
        save(path, b"second")
    assert path.read_bytes() == b"first"


def test_log_model_trained_without_zeros_rejects_zero_input() -> None:
    series = 1_000 + np.random.default_rng(1).normal(0, 10, 400)
    whole = select_forecaster(series, 60)
    model = fitted(Candidate("ridge", cycles=1, lags=24, offset=0.0), series, 60)
    one = type(whole)((model,), whole.below, whole.above, 0, 0, 0, 0)
    served = LoadedModel(serialize_model(one, (0, np.inf), {}))
    assert np.isfinite(served.forecast(series)[0]).all()
    series[-1] = 0
    with pytest.raises(ModelDamaged, match="outside the range the model was trained on"):
        served.forecast(series)
