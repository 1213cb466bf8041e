"""Train, validate and run the models of busy slots. Imported only in the worker process.

A slot has one model for its minutes and one for its quarter hours. They are selected and served
like the models of resources, but the newest third of the history is held out of training. A model
is used only while it beats the recent maximum on that data. Models are not saved.

A period of up to two hours is learned after about six repetitions, and a daily peak after about
four days. Weekly peaks are not forecast.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from sprawl.errors import ModelDamaged
from sprawl.limits import (
    PREDICTOR_MINUTES_MIN,
    PREDICTOR_SLOT_STEPS_COUNT,
    PREDICTOR_SLOT_TRAININGS_MAX,
)
from sprawl.predictor.models import Floats, History
from sprawl.predictor.onnx_model import serialize_model
from sprawl.predictor.selection import Forecaster, fill_gaps, propose_season, select_forecaster
from sprawl.predictor.serving import LoadedModel
from sprawl.predictor.slot_history import QUARTER_MINUTES

_HORIZON: Final = PREDICTOR_SLOT_STEPS_COUNT
# Validation uses fewer steps, or the peak of a short period would always equal the recent maximum.
_VALIDATED_STEPS: Final = 2
_DAY_QUARTERS: Final = 24 * 60 // QUARTER_MINUTES
# The baseline is the maximum of this many recent steps, whichever count has the lowest error.
_BASELINE_STEPS: Final = (1, 4, 15, 60)
# A model's error must be below this fraction of the baseline's, so that luck is not enough.
_ERROR_RATIO_MAX: Final = 0.7
# Steps after which a model that is not in use is trained again, and one that is.
_RETRY_STEPS: Final = 15
_RETRAIN_STEPS: Final = 240


@dataclass
class _Model:
    forecaster: Forecaster
    season: int

    @cached_property
    def _onnx(self) -> LoadedModel:
        return LoadedModel(serialize_model(self.forecaster, (0.0, np.inf), {}))

    def forecast(self, series: Floats) -> Floats | None:
        """Return the next steps, or None unless the model beats the recent maximum."""
        if len(series) - _holdout_count(series) >= max(self.forecaster.length, 2 * self.season):
            values = fill_gaps(series)
            # A log-transformed model fails on a slot that has become idle.
            with np.errstate(all="ignore"), suppress(ModelDamaged):
                if self._beats_recent_maximum(series, values):
                    return self._onnx.forecast(values)[0]
        return None

    def _beats_recent_maximum(self, series: Floats, values: Floats) -> bool:
        """Compare the errors of peak forecasts over the holdout, and over its last two seasons."""
        first = len(series) - _holdout_count(series)
        actual = sliding_window_view(series[first:], _VALIDATED_STEPS).max(axis=1)
        origins, past = first - 1 + np.arange(len(actual)), History(values)
        steps = np.mean([model.forecast(past, origins) for model in self.forecaster.models], axis=0)
        recent = values[np.maximum(origins - np.arange(_BASELINE_STEPS[-1])[:, None], 0)]
        peaks = [
            steps[:, :_VALIDATED_STEPS].max(axis=1),
            *(recent[:count].max(axis=0) for count in _BASELINE_STEPS),
        ]
        errors = np.abs(np.stack(peaks) - actual)[:, np.isfinite(actual)]
        overall, latest = errors.sum(axis=1), errors[:, -2 * self.season :].sum(axis=1)
        return bool(
            overall[0] < _ERROR_RATIO_MAX * overall[1:].min() and latest[0] < latest[1:].min()
        )


class _Resolution:
    """The models of all slots for one step length. ``seasons`` maps a holdout length to periods."""

    def __init__(self, seasons: Callable[[int], Sequence[int]]) -> None:
        self._seasons: Final = seasons
        self._step = 0
        self._models: dict[int, _Model] = {}
        self._trained_steps: dict[int, int] = {}
        self._forecasts: dict[int, Floats] = {}

    def forecast(
        self, rows: Mapping[int, Floats], step: int, rest: Callable[[], None]
    ) -> Mapping[int, Floats]:
        """Return the validated forecasts from ``step`` on. Each row ends just before it."""
        is_new_step, self._step = step != self._step, step
        self._trained_steps = {slot: self._trained_steps.get(slot, 0) for slot in rows}
        self._models = {slot: model for slot, model in self._models.items() if slot in rows}
        trained = self._train_stale(rows, rest)
        previous, self._forecasts = self._forecasts, {}
        for slot, model in self._models.items():
            is_stale = is_new_step or slot in trained
            forecast = model.forecast(_trim(rows[slot])) if is_stale else previous.get(slot)
            if forecast is not None:
                self._forecasts[slot] = forecast
        return self._forecasts

    def _train_stale(self, rows: Mapping[int, Floats], rest: Callable[[], None]) -> set[int]:
        """Train a bounded number of models, oldest first, and return their slots."""
        trained: set[int] = set()
        for slot, step in sorted(self._trained_steps.items(), key=lambda item: item[1]):
            age_max = _RETRAIN_STEPS if slot in self._forecasts else _RETRY_STEPS
            if step and 0 <= self._step - step < age_max:
                continue
            self._trained_steps[slot] = self._step
            self._models.pop(slot, None)
            if model := self._train(_trim(rows[slot]), rest):
                self._models[slot] = model
                trained.add(slot)
                if len(trained) == PREDICTOR_SLOT_TRAININGS_MAX:
                    break
        return trained

    def _train(self, series: Floats, rest: Callable[[], None]) -> _Model | None:
        """Fit a model to the values before the holdout, unless they have no seasonality."""
        held_out = _holdout_count(series)
        training = series[: len(series) - held_out]
        if np.isfinite(training).sum() < PREDICTOR_MINUTES_MIN:
            return None
        season = propose_season(training, self._seasons(held_out))
        if season is None:
            return None
        return _Model(select_forecaster(training, _HORIZON, (season,), rest=rest), season)


class SlotModels:
    """Forecasts the peak load of slots. Not thread-safe."""

    def __init__(self) -> None:
        # A period that is chosen among many must recur twice in the holdout.
        self._minutes: Final = _Resolution(
            lambda count: range(_VALIDATED_STEPS + 1, count // 2 + 1)
        )
        self._quarters: Final = _Resolution(
            lambda count: (_DAY_QUARTERS,) if count >= _DAY_QUARTERS else ()
        )

    def peaks(
        self,
        minutes: Mapping[int, Floats],
        quarters: Mapping[int, Floats],
        minute: int,
        rest: Callable[[], None] = lambda: None,
    ) -> dict[int, float]:
        """Return the peak over the horizon that starts with ``minute``, for the validated slots.

        The series are those of ``SlotHistory``, with NaN for gaps, and end just before ``minute``.
        """
        quarter, elapsed = divmod(minute, QUARTER_MINUTES)
        complete = {slot: row[:-1] if elapsed else row[1:] for slot, row in quarters.items()}
        overlapping = 1 + (elapsed + _HORIZON - 1) // QUARTER_MINUTES
        peaks = {
            slot: float(steps.max())
            for slot, steps in self._minutes.forecast(minutes, minute, rest).items()
        }
        for slot, steps in self._quarters.forecast(complete, quarter, rest).items():
            peaks[slot] = max(peaks.get(slot, 0.0), float(steps[:overlapping].max()))
        return peaks


def _holdout_count(series: Floats) -> int:
    return len(series) // 3


def _trim(series: Floats) -> Floats:
    """Drop the gaps that precede the first measurement."""
    known = np.isfinite(series)
    return series[known.argmax() if known.any() else len(series) :]
