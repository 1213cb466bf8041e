"""Detect anomalies online, in bounded memory, from one value per minute.

Each value is compared with earlier values only, using the median and the median absolute deviation
(Leys et al. 2013). A value that matches the previous hour or day is not anomalous. A sustained
anomaly is reported once.
"""

from collections import deque
from collections.abc import Iterator
from statistics import median
from typing import Final

from msgspec import Struct

SCORE: Final = 8.0
"""The anomaly threshold, in robust standard deviations."""

_HOUR: Final = 60
_DAY: Final = 1_440
# The expected value is the median of the last _BASELINE_MINUTES. The seasonal comparison covers
# _SEASONAL_RADIUS minutes on each side of the same time in the previous hour and day.
_BASELINE_MINUTES: Final = 15
_SEASONAL_RADIUS: Final = 5
# Maximum and minimum number of residuals used to estimate the deviation.
_ERRORS: Final = 240
_ERRORS_MIN: Final = 30
# Ratio of standard deviation to median absolute deviation for a normal distribution.
_MAD_TO_SIGMA: Final = 1.4826


class Anomaly(Struct, frozen=True, kw_only=True):
    """An outlier. ``deviation`` is in standard deviations; ``topic`` is empty if node-wide."""

    resource: str
    topic: str = ""
    at_ns: int
    value: float
    expected: float
    deviation: float

    @property
    def confidence(self) -> float:
        """Chebyshev's lower bound on the fraction of values closer to the expected value."""
        return 1 - 1 / self.deviation**2

    @property
    def reason(self) -> str:
        """A human-readable explanation."""
        return (
            f"observed {self.value:g}, expected {self.expected:g} "
            f"({self.deviation:.1f} times the typical deviation)"
        )


class Detector:
    """An anomaly detector for one series.

    Deviations below ``least + share * abs(expected)`` are never reported.
    """

    def __init__(self, resource: str, *, least: float, share: float, topic: str = "") -> None:
        self._resource = resource
        self._topic = topic
        self._least = least
        self._share = share
        self._values: deque[float | None] = deque(maxlen=_DAY + _SEASONAL_RADIUS + 1)
        self._errors: deque[float] = deque(maxlen=_ERRORS)
        self._is_unusual = False

    def take(self, value: float | None, at_ns: int) -> Anomaly | None:
        """Add the next minute's value, or None for a gap. Return an anomaly if one starts here."""
        recent = [
            self._values[-age] for age in range(1, min(_BASELINE_MINUTES, len(self._values)) + 1)
        ]
        known = [past for past in recent if past is not None]
        self._values.append(value)
        if value is None or 2 * len(known) <= len(recent):
            return None
        expected = median(known)
        found = self._score(value, expected, at_ns) if len(self._errors) >= _ERRORS_MIN else None
        self._errors.append(abs(value - expected))
        was_unusual, self._is_unusual = self._is_unusual, found is not None
        return None if was_unusual else found

    def _score(self, value: float, expected: float, at_ns: int) -> Anomaly | None:
        sigma = _MAD_TO_SIGMA * median(self._errors)
        sigma = max(sigma, (self._least + self._share * abs(expected)) / SCORE)
        deviation = min(abs(value - past) for past in (expected, *self._seasonal_values())) / sigma
        if deviation < SCORE:
            return None
        return Anomaly(
            resource=self._resource,
            topic=self._topic,
            at_ns=at_ns,
            value=value,
            expected=expected,
            deviation=deviation,
        )

    def _seasonal_values(self) -> Iterator[float]:
        """Yield values from about an hour and a day before the most recently appended value."""
        for age in (_HOUR, _DAY):
            if len(self._values) > age + _SEASONAL_RADIUS:
                for index in range(-1 - age - _SEASONAL_RADIUS, -age + _SEASONAL_RADIUS):
                    past = self._values[index]
                    if past is not None:
                        yield past
