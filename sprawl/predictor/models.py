"""The ladder of models: each looks back from an origin, and corrects what it finds there.

In: a series at even steps, NaN where nothing was measured. Out: ``Fitted`` models of the next steps.
Invariants: a model sees nothing behind its origin; what was not measured is neither learned from nor
scored. Every model has one form, so that ``graph`` can write any of them out::

    found = middle over cycles of values[-1 - ages]     steps + lags of them; 0 without cycles
    forecast = found[:steps] + (newest values - found[steps:]) @ weights + bias

Imported in the worker process only. Sources: Hyndman and Athanasopoulos, Forecasting: Principles and
Practice, 5.2, 8.2 (simple methods, damped trend); Ben Taieb and others 2012 (direct forecasts).
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import pairwise, product
from typing import Final, Literal

import numpy as np
import numpy.typing as npt
from msgspec import Struct

Floats = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]
Flags = npt.NDArray[np.bool_]
Kind = Literal["naive", "drift", "seasonal-naive", "holt", "ridge"]
Middle = Literal["mean", "median"]

_PENALTIES: Final = (1e-4, 1e-3, 1e-2, 0.1, 1.0, 10.0)
# Where nothing was tried.
_PENALTY: Final = 0.1
# Rows of a regression: more of them change the weights by less than the noise.
_ROWS_MAX: Final = 500
# Steps by which the penalty of a regression is chosen.
_JUDGED_STEPS: Final = 8
# Values that a damped trend looks at: the weight of older ones is below a thousandth.
_HOLT_VALUES: Final = 32
_DAMPING: Final = 0.9
# Newest values that a regression without a season looks at: the first for which the history is long enough.
_LAGS: Final = (24, 12, 3)
# Cycles that are looked back at, and how they are made one.
_CYCLES: Final[tuple[tuple[int, Middle], ...]] = (
    (1, "mean"), (2, "mean"), (4, "mean"), (8, "mean"), (3, "median"), (5, "median"),
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Rung:
    """One candidate: ``season`` and ``lags`` in steps; ``cycles`` seasons are made one. 0: it returns to a mean.

    ``offset`` is None, or what is added to a value before its logarithm is taken.
    """

    kind: Kind
    season: int = 0
    cycles: int = 1
    middle: Middle = "mean"
    lags: int = 1
    offset: float | None = None

    @property
    def name(self) -> str:
        """As answers show it."""
        parts: list[str] = [self.kind]
        if self.kind == "ridge":
            parts.append(f"{self.lags} lags")
        if not self.cycles:
            parts.append("around a mean")
        if self.season:
            parts.append(f"season {self.season}")
        if self.cycles > 1:
            parts.append(f"{self.middle} of {self.cycles}")
        if self.offset is not None:
            parts.append("log")
        return ", ".join(parts)


class Past:
    """A series without gaps, as models look at it: what several of them need of it is made once.

    ``measured`` says which values are real; None: all.
    """

    def __init__(self, values: Floats, measured: Flags | None = None) -> None:
        self.values: Final = values
        self.measured: Final = np.ones(len(values), np.bool_) if measured is None else measured
        self._views: dict[float | None, Floats] = {None: values}
        self._middles: dict[tuple[object, ...], Floats] = {}

    def view(self, offset: float | None) -> Floats:
        """What models with this offset are linear in."""
        if offset not in self._views:
            self._views[offset] = values_of(self.values, offset)
        return self._views[offset]

    def middle(self, rung: Rung) -> Floats:
        """At each place the middle of the values there and whole seasons before; NaN where there are too few."""
        values = self.view(rung.offset)
        if rung.cycles <= 1:
            return values
        key = (rung.offset, rung.season, rung.cycles, rung.middle)
        if key not in self._middles:
            lead = (rung.cycles - 1) * rung.season
            cycles = np.stack(
                [values[lead - k : len(values) - k] for k in range(0, lead + 1, rung.season)]
            )
            half = rung.cycles // 2
            found = cycles.mean(axis=0) if rung.middle == "mean" else np.sort(cycles, 0)[half]
            self._middles[key] = np.concatenate([np.full(lead, np.nan), found])
        return self._middles[key]


class Fitted(Struct, frozen=True):
    """``ages`` is cycles × (steps + lags), 0 the newest value; ``weights`` lags × steps."""

    rung: Rung
    ages: Integers
    weights: Floats
    bias: Floats

    @property
    def length(self) -> int:
        """How many of the newest values it looks at."""
        return max(int(self.ages.max(initial=0)) + 1, len(self.weights))

    def forecast(self, past: Past, origins: Integers) -> Floats:
        """Origins × steps; an origin is the place of the newest value that is known."""
        base, given = _looked_back(self.rung, past, origins, self.ages, len(self.bias))
        return back(base + given @ self.weights + self.bias, self.rung.offset)


def values_of(series: Floats, offset: float | None) -> Floats:
    """What the model is linear in."""
    return series if offset is None else np.log(np.maximum(series, 0) + offset)


def back(values: Floats, offset: float | None) -> Floats:
    """The inverse of ``values_of``."""
    return values if offset is None else np.exp(values) - offset


def simple_rungs(count: int, horizon: int, seasons: Sequence[int]) -> list[Rung]:
    """The rules that learn next to nothing, as far as ``count`` values allow them; the naive one is the first."""
    found = [Rung("naive")]
    if count >= 3:
        found.append(Rung("drift", lags=4 * horizon))
    if count >= 12:
        found.append(Rung("holt", lags=_HOLT_VALUES))
    found += [
        Rung("seasonal-naive", season, cycles, middle)
        for season in seasons
        for cycles, middle in _CYCLES
        if count > cycles * season
    ]
    return found


def ridge_rungs(series: Floats, horizon: int, repeated: Sequence[Rung]) -> list[Rung]:
    """Regressions that correct the newest value, a mean, or what one of the ``repeated`` rules finds."""
    count = len(series)
    offsets: list[float | None] = [None]
    low, mean = float(series.min()), float(series.mean())
    if low >= 0 and mean > 0:
        offsets.append(0.0 if low > 0.05 * mean else 0.1 * mean)
    found = []
    for offset, cycles in product(offsets, (0, 1)):
        rungs = [Rung("ridge", cycles=cycles, lags=lags, offset=offset) for lags in _LAGS]
        found += [rung for rung in rungs if _is_known(rung, count, horizon)][:1]
    for rule in repeated:
        lags = min(max(rule.season // 2, 6), 24)
        rungs = [replace(rule, kind="ridge", lags=lags, offset=offset) for offset in offsets]
        found += [rung for rung in rungs if _is_known(rung, count, horizon)]
    return found


def _is_known(rung: Rung, count: int, horizon: int) -> bool:
    """Whether so many values are enough to fit it."""
    if rung.kind == "ridge":
        looked_back = rung.cycles * rung.season or horizon
        return count >= looked_back + horizon + 3 * rung.lags
    if rung.kind == "seasonal-naive":
        return count > rung.cycles * rung.season
    return count >= {"naive": 1, "drift": 3, "holt": 12}[rung.kind]


def fit(rung: Rung, past: Past, ends: Sequence[int], horizon: int) -> list[Fitted | None]:
    """The model as it is learnt from the values before each end, ascending; None where these are too few."""
    known = [end for end in ends if _is_known(rung, end, horizon)]
    if rung.kind == "ridge":
        found = _ridges(rung, past, known, horizon) if known else []
    else:
        found = [_simple(rung, past.values[:end], horizon) for end in known]
    return [*[None] * (len(ends) - len(found)), *found]


def _simple(rung: Rung, series: Floats, horizon: int) -> Fitted:
    lags = min(rung.lags, len(series) - (rung.kind == "holt"))
    ages, weights = np.zeros((0, horizon + lags), np.int64), np.zeros((lags, horizon))
    if rung.kind == "naive":
        weights[0] = 1
    elif rung.kind == "drift":
        slopes = np.arange(1, horizon + 1) / (lags - 1)
        weights[0], weights[-1] = 1 + slopes, -slopes
    elif rung.kind == "holt":
        weights = _holt(series, lags, horizon)
    else:
        ages = _ages(rung, horizon)
    return Fitted(rung, ages, weights, np.zeros(horizon))


def _ages(rung: Rung, horizon: int) -> Integers:
    """Where to look: without a season at the newest value or nowhere, else at the same phase of past cycles."""
    if not rung.season:
        return np.zeros((rung.cycles, horizon + rung.lags), np.int64)
    ahead = (rung.season - 1 - np.arange(horizon)) % rung.season
    behind = rung.season + np.arange(rung.lags)
    ages: Integers = np.arange(rung.cycles)[:, None] * rung.season + np.concatenate([ahead, behind])
    return ages


def _looked_back(
    rung: Rung, past: Past, origins: Integers, ages: Integers, horizon: int
) -> tuple[Floats, Floats]:
    """Origins × steps and origins × lags: what was found, and how the newest values differ from it."""
    newest = past.view(rung.offset)[origins[:, None] - np.arange(ages.shape[1] - horizon)]
    if not len(ages):
        return np.zeros((len(origins), horizon)), newest
    found = past.middle(rung)[origins[:, None] - ages[0]]
    return found[:, :horizon], newest - found[:, horizon:]


def _holt(series: Floats, lags: int, horizon: int) -> Floats:
    """Damped trend, the parameters with the least error one step ahead."""
    windows = np.lib.stride_tricks.sliding_window_view(series, lags + 1)[-_ROWS_MAX:, ::-1]
    weights = _holt_weights(lags, horizon)
    errors = np.abs(windows[:, 1:] @ weights[:, :, 0].T - windows[:, :1])
    return np.asarray(weights[errors.mean(axis=0).argmin()])


@lru_cache(maxsize=64)
def _holt_weights(lags: int, horizon: int) -> Floats:
    """Parameters × lags × steps: the recursion run on every unit series at once, begun at the oldest value."""
    units = np.eye(lags)[::-1]
    reach = np.cumsum(_DAMPING ** np.arange(1, horizon + 1))
    found = []
    for level, trend in product((0.1, 0.3, 0.5, 0.7, 0.9), (0.0, 0.05, 0.2)):
        height, slope = units[0], np.zeros(lags)
        for value in units[1:]:
            before = height
            height = level * value + (1 - level) * (height + _DAMPING * slope)
            slope = trend * (height - before) + (1 - trend) * _DAMPING * slope
        found.append(height[:, None] + slope[:, None] * reach)
    return np.stack(found)


def _ridges(rung: Rung, past: Past, ends: Sequence[int], horizon: int) -> list[Fitted]:
    """The regression at the ends before which enough was measured.

    All share one look at the past, of which each takes what came before it.
    """
    ages = _ages(rung, horizon)
    first = max(int(ages.max(initial=0)), rung.lags - 1)
    origins = np.arange(first, ends[-1] - horizon)
    origins = origins[:: -(-len(origins) // _ROWS_MAX)]
    steps = np.arange(1, horizon + 1)
    if not past.measured.all():
        is_sound = past.measured[origins[:, None] + steps].mean(axis=1) > 0.5
        if is_sound.sum() >= 2 * rung.lags:
            origins = origins[is_sound]
    # What came before an end was known then, with all of its steps; one more end is there to try penalties.
    tried = np.array([first + (ends[0] - first) * 3 // 4, *ends])
    counts = np.searchsorted(origins, tried - horizon)
    begins = np.searchsorted(origins, tried - 1)
    is_enough = counts > rung.lags
    if not is_enough[1:].any():
        return []
    base, given = _looked_back(rung, past, origins, ages, horizon)
    wanted = past.view(rung.offset)[origins[:, None] + steps] - base
    weights, bias = _solved(given, wanted, counts[is_enough], begins[is_enough])
    left = slice(int(is_enough[0]), None)
    return [Fitted(rung, ages, w, b) for w, b in zip(weights[left], bias[left], strict=True)]


def _solved(
    given: Floats, wanted: Floats, counts: Integers, begins: Integers
) -> tuple[Floats, Floats]:
    """Ridge regressions of the first rows, as many as each of ``counts`` says: their weights and biases.

    The penalty of each is the one with which that before it did best on the rows since, which begin at its ``begins``. Only sums of
    products are needed, so each row is looked at once for all of them.
    """
    lags = given.shape[1]
    centre, middle = wanted.mean(axis=0), given.mean(axis=0)
    inputs = np.concatenate([np.ones((len(given), 1)), given - middle], axis=1)
    rows = np.concatenate([inputs, wanted - centre], axis=1)
    bounds = np.unique(np.concatenate([[0], counts, np.minimum(begins, counts[-1])]))
    pieces = [inputs[a:b].T @ rows[a:b] for a, b in pairwise(bounds)]
    sums = np.cumsum([np.zeros((lags + 1, rows.shape[1])), *pieces], axis=0)
    learnt = sums[np.searchsorted(bounds, counts)]
    solver = _Solver(learnt, lags)
    chosen = np.full(len(counts), _PENALTY)
    if len(counts) > 1:
        # Steps beside each other want the same penalty: some of them say which.
        some = np.arange(0, wanted.shape[1], -(-wanted.shape[1] // _JUDGED_STEPS))
        known = np.minimum(begins[:-1], counts[1:])
        held = (learnt[1:] - sums[np.searchsorted(bounds, known)])[:, None]
        tried = solver.solutions(np.asarray(_PENALTIES), some)[:-1]
        # The squared error, less what is the same for all penalties.
        wants = held[..., lags + 1 + some]
        errors = ((held[..., : lags + 1] @ tried - 2 * wants) * tried).sum(axis=(2, 3))
        is_judged = counts[1:] > known
        chosen[1:][is_judged] = np.asarray(_PENALTIES)[errors.argmin(axis=1)][is_judged]
    found = solver.solutions(chosen[:, None], np.arange(wanted.shape[1]))[:, 0]
    weights = found[:, 1:]
    return weights, found[:, 0] + centre - middle @ weights


class _Solver:
    """Regressions from sums of products: ends × (1 + lags) × (1 + lags + steps)."""

    def __init__(self, sums: Floats, lags: int) -> None:
        self._means = sums[:, :1] / sums[:, :1, :1]
        inputs = self._means[:, :, 1 : lags + 1]
        shared = sums[:, 1:] / sums[:, :1, :1] - inputs.transpose(0, 2, 1) * self._means
        products = shared[..., 1 : lags + 1]
        self._scale = np.sqrt(np.maximum(np.einsum("eii->ei", products), 0))[..., None] + 1e-12
        scaled = products / self._scale / self._scale.transpose(0, 2, 1)
        self._sizes, self._axes = np.linalg.eigh(scaled)
        self._turned = self._axes.transpose(0, 2, 1) @ (shared[..., lags + 1 :] / self._scale)
        self._lags = lags

    def solutions(self, penalties: Floats, steps: Integers) -> Floats:
        """Ends × penalties × (1 + lags) × steps, the bias first."""
        divisors = np.maximum(self._sizes, 0)[:, None] + penalties[..., None]
        shrunk = self._turned[:, None, :, steps] / divisors[..., None]
        weights = (self._axes[:, None] @ shrunk) / self._scale[:, None]
        inputs, outputs = np.split(self._means[:, None], [self._lags + 1], axis=3)
        bias = outputs[..., steps] - inputs[..., 1:] @ weights
        return np.concatenate([bias, weights], axis=2)
