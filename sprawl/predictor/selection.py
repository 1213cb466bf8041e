"""Select models by rolling-origin backtesting and estimate a prediction interval.

Input series are evenly spaced, with NaN for gaps. Scores and intervals use out-of-sample errors
only. Imported only in the worker process.

References: Hyndman and Athanasopoulos, sections 5.10 and 13.4; Vovk et al., conformal prediction.
"""

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final

import numpy as np
from msgspec import Struct

from sprawl.predictor.models import (
    Candidate,
    Fitted,
    Floats,
    History,
    baseline_candidates,
    fit,
    ridge_candidates,
)

COVERAGE: Final = 0.8
"""The target coverage of the prediction interval."""

# Train/test split points as fractions of the series, and the forecast origins per fold.
_SPLIT_FRACTIONS: Final = (0.5, 0.65, 0.8, 0.9)
_ORIGINS_PER_FOLD: Final = 24
# Average up to _MODELS_MAX models whose error is within this factor of the best.
_ENSEMBLE_ERROR_RATIO_MAX: Final = 1.15
_MODELS_MAX: Final = 4
# Number of seasonal baselines per season to use as a base for regressions.
_REPEATED_MAX: Final = 2
# The autocorrelation that a period needs to be worth a backtest.
_AUTOCORRELATION_MIN: Final = 0.25
_EPSILON: Final = 1e-9
# Half-width of a normal distribution's central 80% interval, in standard deviations.
_NORMAL_80: Final = 1.2816


class Forecaster(Struct, frozen=True):
    """An ensemble that averages ``models``, with per-step interval widths ``below`` and ``above``.

    ``error`` and ``naive_error`` are mean absolute backtest errors over ``origin_count`` origins.
    ``close_share`` is the fraction of forecasts within tolerance, discounted for a short series.
    """

    models: tuple[Fitted, ...]
    below: Floats
    above: Floats
    error: float
    naive_error: float
    origin_count: int
    close_share: float

    @property
    def length(self) -> int:
        """The number of recent values required as input."""
        return max(model.length for model in self.models)

    def forecast(self, series: Floats) -> Floats:
        """Forecast the steps after the end of ``series``, which must have no gaps."""
        past, origins = History(series), np.array([len(series) - 1])
        return np.asarray(np.mean([m.forecast(past, origins)[0] for m in self.models], axis=0))


def fill_gaps(series: Floats) -> Floats:
    """Fill the gaps in ``series`` by linear interpolation."""
    known = np.flatnonzero(np.isfinite(series))
    return np.interp(np.arange(len(series)), known, series[known])


def propose_season(series: Floats, periods: Sequence[int]) -> int | None:
    """Return the period with the highest autocorrelation, if it is worth a backtest."""
    centered = np.nan_to_num(series - np.nanmean(series))
    covariance = np.correlate(centered, centered, "full")[len(series) - 1 :]
    # Any smooth series correlates at short lags. A season follows a lag at which it does not.
    covariance[1 : (covariance < 0).argmax()] = 0
    best = max(periods, key=lambda period: covariance[period], default=None)
    if best is None or covariance[best] <= _AUTOCORRELATION_MIN * covariance[0] + _EPSILON:
        return None
    return best


def select_forecaster(
    series: Floats,
    horizon: int,
    seasons: Sequence[int] = (),
    tolerance: float = 0.0,
    rest: Callable[[], None] = lambda: None,
) -> Forecaster:
    """Select the best ensemble for the next ``horizon`` steps. Requires at least four values.

    ``seasons`` are the periods to try, in steps. An error within ``tolerance`` counts as accurate.
    ``rest`` is called after each candidate, every few milliseconds, to let the caller yield the
    CPU.
    """
    past = History(fill_gaps(series), np.isfinite(series))
    test = _Backtest(past, horizon)
    if not np.isfinite(test.naive_errors).any():
        # All measurements precede the first origin, so there is nothing to backtest.
        return warmup_forecaster(series, horizon, 1)

    def evaluate(candidate: Candidate) -> _Evaluation:
        result = test.evaluate(candidate)
        rest()
        return result

    simple = [
        evaluate(candidate) for candidate in baseline_candidates(len(series), horizon, seasons)
    ]
    simple.sort(key=lambda result: result.score)
    # Regressions model a baseline's residuals, so try them on the best baselines.
    repeated: list[Candidate] = []
    for season in seasons:
        rules = [
            result.model.candidate for result in simple if result.model.candidate.season == season
        ]
        repeated += rules[:_REPEATED_MAX]
    ridges = [evaluate(candidate) for candidate in ridge_candidates(past.values, horizon, repeated)]
    ranked = sorted((*simple, *ridges), key=lambda result: result.score)[:_MODELS_MAX]
    selected = [
        result for result in ranked if result.score <= _ENSEMBLE_ERROR_RATIO_MAX * ranked[0].score
    ]
    errors = np.stack([result.errors for result in selected])
    # Average the models that had enough history at each origin; use the naive model if none did.
    has_forecast = np.isfinite(errors)
    total = np.where(has_forecast, errors, 0).sum(axis=0)
    mixed = np.where(
        has_forecast.any(axis=0), total / np.maximum(has_forecast.sum(axis=0), 1), test.naive_errors
    )
    independent_count = len(series) / (2 * horizon)
    below, above = _prediction_interval_widths(mixed, independent_count)
    close = np.abs(mixed[np.isfinite(mixed)]) <= tolerance
    return Forecaster(
        tuple(result.model for result in selected),
        below,
        above,
        float(np.nanmean(np.abs(mixed))),
        float(np.nanmean(np.abs(test.naive_errors))),
        len(mixed),
        float(close.mean()) * independent_count / (independent_count + 0.5),
    )


def warmup_forecaster(series: Floats, horizon: int, step: int) -> Forecaster:
    """Forecast the mean of the last ``step`` values, for a series too short to backtest.

    The prediction interval is that of a random walk, and the confidence is zero.
    """
    values = fill_gaps(series)
    count = min(len(values), step)
    weights = np.full((count, horizon), 1 / count)
    model = Fitted(
        Candidate("naive", lags=count),
        np.zeros((0, horizon + count), np.int64),
        weights,
        np.zeros(horizon),
    )
    half_width = _NORMAL_80 * float(values.std()) * np.sqrt(np.arange(1, horizon + 1))
    return Forecaster((model,), half_width, half_width, 0.0, 0.0, 0, 0.0)


class _Evaluation(Struct, frozen=True, eq=False):
    """A candidate fitted to the whole series, with its backtest results.

    ``errors`` has shape origins × steps, with NaN where history or the actual value is missing.
    ``score`` is the mean error relative to the naive model's, or infinity if nothing was scored.
    """

    model: Fitted
    errors: Floats
    score: float


class _Backtest:
    """A rolling-origin backtest over the second half of a series, refitted at each split."""

    def __init__(self, past: History, horizon: int) -> None:
        self._past = past
        self._horizon = horizon
        count = len(past.values)
        cuts = [int(count * cut) for cut in _SPLIT_FRACTIONS]
        spans = [(a, b) for a, b in pairwise([*cuts, count - 1]) if a >= 3]
        self._ends = [*(cut for cut, _ in spans), count]
        self._origins = []
        for cut, end in spans:
            origins = np.arange(cut - 1, end)
            self._origins.append(origins[:: -(-len(origins) // _ORIGINS_PER_FOLD)])
        # Pad with NaN for the steps beyond the end of the series.
        known = np.where(past.measured, past.values, np.nan)
        ahead = np.concatenate([known, np.full(horizon, np.nan)])
        steps = np.arange(1, horizon + 1)
        self._actuals = [ahead[origins[:, None] + steps] for origins in self._origins]
        newest = past.values[np.concatenate(self._origins)]
        self.naive_errors: Final[Floats] = newest[:, None] - np.concatenate(self._actuals)
        self._naive_sizes = np.nan_to_num(np.abs(self.naive_errors))
        # Shrink scores toward the naive model by one fold's worth of errors, so that a candidate
        # with few forecasts cannot win by luck.
        self._prior = _ORIGINS_PER_FOLD * float(self._naive_sizes.mean()) * horizon + _EPSILON

    def evaluate(self, candidate: Candidate) -> _Evaluation:
        """Score a candidate at every origin that has enough history for it."""
        *before, model = fit(candidate, self._past, self._ends, self._horizon)
        assert model is not None, "the series must be long enough for every candidate"
        errors = np.concatenate(
            [
                np.full(actual.shape, np.nan)
                if fold_model is None
                else fold_model.forecast(self._past, origins) - actual
                for fold_model, origins, actual in zip(
                    before, self._origins, self._actuals, strict=True
                )
            ]
        )
        has_forecast = np.isfinite(errors)
        own = float(np.abs(errors).sum(where=has_forecast)) + self._prior
        naive = float(self._naive_sizes.sum(where=has_forecast)) + self._prior
        return _Evaluation(model, errors, own / naive if has_forecast.any() else math.inf)


def _prediction_interval_widths(errors: Floats, independent_count: float) -> tuple[Floats, Floats]:
    """Return the lower and upper interval widths, from pooled error quantiles scaled per step.

    The interval is wider when there are few independent errors to estimate the tails from.
    """
    known = np.isfinite(errors)
    counts = known.sum(axis=0)
    total = np.where(known, np.abs(errors), 0).sum(axis=0)
    size = _smooth_step_errors(np.where(counts > 0, total / np.maximum(counts, 1), np.nan)) + 1e-12
    shape = (errors / size).ravel()
    shape = shape[np.isfinite(shape)]
    rest = (1 - COVERAGE) / 2 * independent_count / (independent_count + 1)
    over, under = np.quantile(shape, [1 - rest, rest])
    return size * max(over, 0.0), size * max(-under, 0.0)


def _smooth_step_errors(size: Floats) -> Floats:
    """Fit a parabola to the per-step errors and extrapolate missing steps as a random walk."""
    known = np.flatnonzero(np.isfinite(size))
    steps = np.arange(len(size))
    if len(known) > 3:
        line = np.polynomial.Polynomial.fit(known, size[known], 2)(known)
        size = size.copy()
        size[known] = np.maximum(line, size[known].min())
    last = known[-1]
    return np.where(steps <= last, size, size[last] * np.sqrt((steps + 1) / (last + 1)))
