"""Estimate when a lagging subscription will lose messages if it stops acknowledging them.

Estimates err on the early side. The time until the next *n* random arrivals is gamma-distributed,
and its 10th percentile is approximated as in Wilson and Hilferty (1931). The caller supplies the
time.
"""

import math
from bisect import bisect_right
from typing import Final, Literal, NamedTuple

from sprawl.limits import LOSS_HORIZON_S, LOSS_WARNING_S
from sprawl.system.clock import SECOND_NS

type Cause = Literal["age", "bytes", "count", "memory"]

# Time constant of the arrival rate's moving average.
_RATE_WINDOW_S: Final = 300
# Minimum interval for a rate, so that a small burst does not look like a high rate.
_SPAN_S: Final = 60
# The 90th percentile of the standard normal distribution.
_NORMAL_90: Final = 1.2816
# The fractions of the retention limit in use at which a warning starts and clears.
_WARNING_START_FRACTION: Final = 0.5
_WARNING_CLEAR_FRACTION: Final = 0.4
# Number of (time, log position) samples kept. At twice this count, every other one is dropped.
_POSITION_SAMPLES_KEPT: Final = 512


class Loss(NamedTuple):
    """A predicted loss: its time, its cause, and the fraction of the retention limit used."""

    at_ns: int
    cause: Cause
    share: float

    def is_near(self, now_ns: int, *, was_near: bool = False) -> bool:
        """Return True if a warning is due. ``was_near`` applies hysteresis to an active warning."""
        left_s = (self.at_ns - now_ns) / SECOND_NS
        if was_near:
            return left_s <= 2 * LOSS_WARNING_S and self.share >= _WARNING_CLEAR_FRACTION
        return left_s <= LOSS_WARNING_S and self.share >= _WARNING_START_FRACTION


class RateEstimator:
    """An exponential moving average of a counter's per-second rate."""

    def __init__(self, count: int, now_ns: int, per_s: float) -> None:
        """Use ``per_s`` as the initial estimate."""
        self._count = count
        self._at_ns = now_ns
        self.per_s = per_s

    def update(self, count: int, now_ns: int) -> None:
        """Update the rate from the counter's current value."""
        elapsed_s = (now_ns - self._at_ns) / SECOND_NS
        if elapsed_s <= 0:
            return
        observed_per_s = max(count - self._count, 0) / elapsed_s
        self.per_s += (observed_per_s - self.per_s) * -math.expm1(-elapsed_s / _RATE_WINDOW_S)
        self._count, self._at_ns = count, now_ns


class PositionHistory:
    """A sparse map from time to log end position, covering the time since startup."""

    def __init__(self) -> None:
        self._times_ns: list[int] = []
        self._ends: list[int] = []

    def add(self, end_lsn: int, now_ns: int) -> None:
        """Record the current end of the log."""
        if self._times_ns and now_ns <= self._times_ns[-1]:
            return
        if len(self._times_ns) == 2 * _POSITION_SAMPLES_KEPT:
            del self._times_ns[1::2], self._ends[1::2]
        self._times_ns.append(now_ns)
        self._ends.append(end_lsn)

    def lsn(self, at_ns: int) -> int:
        """Return a log position at or before the data written at ``at_ns``."""
        found = bisect_right(self._times_ns, at_ns)
        return self._ends[found - 1] if found else 0


def average_rate(count: int, since_ns: int, now_ns: int) -> float:
    """Return the per-second rate of ``count`` arrivals since ``since_ns``."""
    return count / max((now_ns - since_ns) / SECOND_NS, _SPAN_S)


def lost_by_age(since_ns: int, until_ns: int, now_ns: int) -> Loss:
    """Predict the loss of a message that is retained from ``since_ns`` to ``until_ns``."""
    share = (now_ns - since_ns) / max(until_ns - since_ns, 1)
    return Loss(until_ns, "age", min(share, 1.0))


def lost_by_size(
    behind: int, kept_max: int, per_s: float, cause: Cause, now_ns: int, unit: float = 1.0
) -> Loss | None:
    """Predict when a backlog of size ``behind`` will exceed the retention limit ``kept_max``.

    The backlog grows by ``per_s`` each second, in increments of ``unit``. Returns None if the loss
    is beyond the prediction horizon.
    """
    arrivals_count = max(kept_max - behind, 0) / unit + 1
    soon = 1 - 1 / (9 * arrivals_count) - _NORMAL_90 / (3 * math.sqrt(arrivals_count))
    left = arrivals_count * soon**3 * unit
    if left > per_s * LOSS_HORIZON_S:
        return None
    at_ns = now_ns + int(left / per_s * SECOND_NS)
    return Loss(at_ns, cause, min(behind / kept_max, 1.0))
