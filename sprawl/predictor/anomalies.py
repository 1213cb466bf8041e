"""Tells what is unusual about a load, as it comes.

In: one value a minute, None where nothing was measured. Out: anomalies with a score and a reason. Invariants: a value
is held against what came before it alone; what comes every hour or day is no anomaly once there is one to
compare with; one that lasts is told once. Memory is bounded. Source: median and median absolute deviation
(Leys and others 2013); the confidence is Chebyshev's bound, which holds for any distribution.
"""

from collections import deque
from collections.abc import Iterator
from statistics import median
from typing import Final

from msgspec import Struct

SCORE: Final = 8.0
"""Distance, in usual deviations, from which on a value is an anomaly."""

_HOUR: Final = 60
_DAY: Final = 1_440
# Values whose middle is expected next, and how far around the same time of the hour and the day before is looked.
_NEAR: Final = 15
_AROUND: Final = 5
# Errors that say what is usual, and how many there must be.
_ERRORS: Final = 240
_ERRORS_MIN: Final = 30
# Of a normal distribution, the standard deviation over the median absolute deviation.
_NORMAL: Final = 1.4826


class Anomaly(Struct, frozen=True, kw_only=True):
    """A value far from what was expected: ``deviation`` in usual deviations; ``topic`` where it is of one."""

    resource: str
    topic: str = ""
    at_ns: int
    value: float
    expected: float
    deviation: float

    @property
    def confidence(self) -> float:
        """The least share of values of any distribution that are nearer."""
        return 1 - 1 / self.deviation**2

    @property
    def reason(self) -> str:
        """For people."""
        return (
            f"{self.value:g} where {self.expected:g} was expected, "
            f"{self.deviation:.1f} times the usual distance"
        )


class Detector:
    """One series; a deviation below ``least``, in its unit, or ``share`` of what is expected is never unusual."""

    def __init__(self, resource: str, *, least: float, share: float, topic: str = "") -> None:
        self._resource = resource
        self._topic = topic
        self._least = least
        self._share = share
        self._values: deque[float | None] = deque(maxlen=_DAY + _AROUND + 1)
        self._errors: deque[float] = deque(maxlen=_ERRORS)
        self._is_unusual = False

    def take(self, value: float | None, at_ns: int) -> Anomaly | None:
        """The next minute; an anomaly when one begins with it."""
        near = [self._values[-age] for age in range(1, min(_NEAR, len(self._values)) + 1)]
        known = [held for held in near if held is not None]
        self._values.append(value)
        if value is None or 2 * len(known) <= len(near):
            return None
        expected = median(known)
        found = self._judged(value, expected, at_ns) if len(self._errors) >= _ERRORS_MIN else None
        self._errors.append(abs(value - expected))
        was_unusual, self._is_unusual = self._is_unusual, found is not None
        return None if was_unusual else found

    def _judged(self, value: float, expected: float, at_ns: int) -> Anomaly | None:
        usual = _NORMAL * median(self._errors)
        usual = max(usual, (self._least + self._share * abs(expected)) / SCORE)
        deviation = min(abs(value - held) for held in (expected, *self._before())) / usual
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

    def _before(self) -> Iterator[float]:
        """What came around this minute of the hour and of the day before; the newest value is there already."""
        for age in (_HOUR, _DAY):
            if len(self._values) > age + _AROUND:
                for place in range(-1 - age - _AROUND, -age + _AROUND):
                    held = self._values[place]
                    if held is not None:
                        yield held
