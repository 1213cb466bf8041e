"""Chooses among the models by what they would have said before, and learns how far off that is.

In: a series at even steps, NaN where nothing was measured. Out: ``Forecaster``, the mean of the best
models with a band around it. Invariants: every model is judged on values behind those it was fitted to
(rolling origins); the band is made of errors of such forecasts alone. Imported in the worker process
only. Sources: Hyndman and Athanasopoulos 5.10, 13.4; Vovk and others, conformal prediction.
"""

import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final

import numpy as np
from msgspec import Struct

from sprawl.predictor.models import Fitted, Floats, Past, Rung, fit, ridge_rungs, simple_rungs

COVERAGE: Final = 0.8
"""The share of values that the band is to hold."""

# Where a back-test cuts the series, and how many origins it looks at between two cuts.
_CUTS: Final = (0.5, 0.65, 0.8, 0.9)
_ORIGINS: Final = 24
# Models whose error is within this of the best one's are averaged, at most so many.
_CLOSE: Final = 1.15
_MODELS_MAX: Final = 4
# Seasonal rules that regressions start from, for each season.
_REPEATED_MAX: Final = 2
_LEAST: Final = 1e-9
# Of a normal distribution, 80 % lie within so many standard deviations.
_NORMAL_80: Final = 1.2816


class Forecaster(Struct, frozen=True):
    """The mean of ``models``; the band lies ``below`` and ``above`` it, per step, both positive.

    ``error`` and ``naive_error`` are mean absolute errors of the back-test over ``origin_count`` origins,
    ``close_share`` is how many of its forecasts were within the tolerance, less for a short series.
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
        """How many of the newest values it needs."""
        return max(model.length for model in self.models)

    def forecast(self, series: Floats) -> Floats:
        """The steps behind the end of a series without gaps."""
        past, origins = Past(series), np.array([len(series) - 1])
        return np.asarray(np.mean([m.forecast(past, origins)[0] for m in self.models], axis=0))


def filled(series: Floats) -> Floats:
    """The series with lines over its gaps."""
    known = np.flatnonzero(np.isfinite(series))
    return np.interp(np.arange(len(series)), known, series[known])


def choose(
    series: Floats,
    horizon: int,
    seasons: Sequence[int] = (),
    tolerance: float = 0.0,
    rest: Callable[[], None] = lambda: None,
) -> Forecaster:
    """The forecaster of the next ``horizon`` steps; four values are the least.

    ``rest`` is called after each candidate, some milliseconds of work.
    """
    past = Past(filled(series), np.isfinite(series))
    test = _Backtest(past, horizon)
    if not np.isfinite(test.naive_errors).any():
        # All that was measured lies before the first origin.
        return begin(series, horizon, 1)

    def ask(rung: Rung) -> _Tried:
        tried = test.ask(rung)
        rest()
        return tried

    simple = [ask(rung) for rung in simple_rungs(len(series), horizon, seasons)]
    simple.sort(key=lambda tried: tried.score)
    # A regression corrects what a rule finds: it is tried on those that find most.
    repeated: list[Rung] = []
    for season in seasons:
        rules = [tried.model.rung for tried in simple if tried.model.rung.season == season]
        repeated += rules[:_REPEATED_MAX]
    ridges = [ask(rung) for rung in ridge_rungs(past.values, horizon, repeated)]
    ranked = sorted((*simple, *ridges), key=lambda tried: tried.score)[:_MODELS_MAX]
    kept = [tried for tried in ranked if tried.score <= _CLOSE * ranked[0].score]
    errors = np.stack([tried.errors for tried in kept])
    # Where one was too young to be asked, the others speak; where all were, the naive one.
    asked = np.isfinite(errors)
    total = np.where(asked, errors, 0).sum(axis=0)
    mixed = np.where(asked.any(axis=0), total / np.maximum(asked.sum(axis=0), 1), test.naive_errors)
    independent_count = len(series) / (2 * horizon)
    below, above = _band(mixed, independent_count)
    close = np.abs(mixed[np.isfinite(mixed)]) <= tolerance
    return Forecaster(
        tuple(tried.model for tried in kept),
        below,
        above,
        float(np.nanmean(np.abs(mixed))),
        float(np.nanmean(np.abs(test.naive_errors))),
        len(mixed),
        float(close.mean()) * independent_count / (independent_count + 0.5),
    )


def begin(series: Floats, horizon: int, step: int) -> Forecaster:
    """The mean of a short series, of which ``step`` values make one step, with the band of a random walk.

    Nothing can be tried yet, so nothing is claimed: the band is wide and no forecast counts as close.
    """
    values = filled(series)
    count = min(len(values), step)
    weights = np.full((count, horizon), 1 / count)
    model = Fitted(
        Rung("naive", lags=count),
        np.zeros((0, horizon + count), np.int64),
        weights,
        np.zeros(horizon),
    )
    reach = _NORMAL_80 * float(values.std()) * np.sqrt(np.arange(1, horizon + 1))
    return Forecaster((model,), reach, reach, 0.0, 0.0, 0, 0.0)


class _Tried(Struct, frozen=True, eq=False):
    """A candidate fitted to the whole series, and how it did before.

    ``errors``: origins × steps, NaN where it was too young to be asked or nothing came. ``score``: their mean over that of the naive
    one's at the same places, infinite where there are none.
    """

    model: Fitted
    errors: Floats
    score: float


class _Backtest:
    """Origins in the later half of a series, each behind a cut up to which models are fitted for it."""

    def __init__(self, past: Past, horizon: int) -> None:
        self._past = past
        self._horizon = horizon
        count = len(past.values)
        cuts = [int(count * cut) for cut in _CUTS]
        spans = [(a, b) for a, b in pairwise([*cuts, count - 1]) if a >= 3]
        self._ends = [*(cut for cut, _ in spans), count]
        self._origins = []
        for cut, end in spans:
            origins = np.arange(cut - 1, end)
            self._origins.append(origins[:: -(-len(origins) // _ORIGINS)])
        # What lies behind the end has not come yet.
        known = np.where(past.measured, past.values, np.nan)
        ahead = np.concatenate([known, np.full(horizon, np.nan)])
        steps = np.arange(1, horizon + 1)
        self._came = [ahead[origins[:, None] + steps] for origins in self._origins]
        newest = past.values[np.concatenate(self._origins)]
        self.naive_errors: Final[Floats] = newest[:, None] - np.concatenate(self._came)
        self._naive_sizes = np.nan_to_num(np.abs(self.naive_errors))
        # Who was asked seldom may have been lucky: all are taken to have been no better from one cut's origins more.
        self._prior = _ORIGINS * float(self._naive_sizes.mean()) * horizon + _LEAST

    def ask(self, rung: Rung) -> _Tried:
        """Has the candidate forecast from every origin that lies behind enough for it."""
        *before, model = fit(rung, self._past, self._ends, self._horizon)
        assert model is not None, "candidates are those for which the series is long enough"
        errors = np.concatenate(
            [
                np.full(came.shape, np.nan)
                if young is None
                else young.forecast(self._past, origins) - came
                for young, origins, came in zip(before, self._origins, self._came, strict=True)
            ]
        )
        asked = np.isfinite(errors)
        own = float(np.abs(errors).sum(where=asked)) + self._prior
        naive = float(self._naive_sizes.sum(where=asked)) + self._prior
        return _Tried(model, errors, own / naive if asked.any() else math.inf)


def _band(errors: Floats, independent_count: float) -> tuple[Floats, Floats]:
    """Quantiles of the errors, their size by step and their shape of all steps together.

    Few errors that have nothing to do with each other say little about the largest: the band is wider then.
    """
    known = np.isfinite(errors)
    counts = known.sum(axis=0)
    total = np.where(known, np.abs(errors), 0).sum(axis=0)
    size = _smooth(np.where(counts > 0, total / np.maximum(counts, 1), np.nan)) + 1e-12
    shape = (errors / size).ravel()
    shape = shape[np.isfinite(shape)]
    rest = (1 - COVERAGE) / 2 * independent_count / (independent_count + 1)
    over, under = np.quantile(shape, [1 - rest, rest])
    return size * max(over, 0.0), size * max(-under, 0.0)


def _smooth(size: Floats) -> Floats:
    """A parabola through the errors by step; where there are none, as a random walk goes on."""
    known = np.flatnonzero(np.isfinite(size))
    steps = np.arange(len(size))
    if len(known) > 3:
        line = np.polynomial.Polynomial.fit(known, size[known], 2)(known)
        size = size.copy()
        size[known] = np.maximum(line, size[known].min())
    last = known[-1]
    return np.where(steps <= last, size, size[last] * np.sqrt((steps + 1) / (last + 1)))
