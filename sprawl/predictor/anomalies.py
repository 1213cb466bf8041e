"""Detect anomalies online, in bounded memory, from one value per minute.

A *jump* is the difference between a value and the median of the preceding minutes. Server load has
heavy tails, so a jump is compared with the series' own usual peaks instead of its standard
deviation. Alarms that follow each other closely form one incident, which is reported once.

A slow drift causes no jump, and is not reported.
"""

import math
import sys
from collections import deque
from collections.abc import Iterator
from statistics import median
from typing import Final

from msgspec import Struct

INCIDENT_GAP_MINUTES: Final = 20
"""An alarm at most this long after the previous one belongs to the same incident."""

_MINUTES_PER_DAY: Final = 1_440
_BASELINE_MINUTES: Final = 15
# Jumps are measured for the latest value and for the median of the last three. The second ignores
# one-minute spikes, so it finds smaller changes that last.
_WIDTHS_MINUTES: Final = (1, 3)
# The usual peak is the jump that one in twelve half-hour blocks exceeded in the last three days.
_BLOCK_MINUTES: Final = 30
_BLOCKS_MAX: Final = 144
_PEAK_ONE_IN: Final = 12
# A jump beyond the usual peak is an alarm if it is this many times as large, or if the value has
# this z-score within the last day.
_PEAK_RATIO: Final = 6.0
_Z_SCORE: Final = 7.0
# A jump is a daily pattern if yesterday, at about this time, came within this fraction of it.
_DAILY_RADIUS_MINUTES: Final = 5
_DAILY_TOLERANCE: Final = 0.3
# The reported deviation is in robust standard deviations of recent jumps. On a flat series, the
# smallest reportable jump counts as _FLAT_DEVIATION of them.
_JUMPS_MAX: Final = 240
_MAD_TO_SIGMA: Final = 1.4826
_FLAT_DEVIATION: Final = 8.0


class Anomaly(Struct, frozen=True, kw_only=True):
    """The start of an incident.

    ``deviation`` is in standard deviations; ``topic`` is empty if node-wide.
    """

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


class _UsualPeaks:
    """Tracks how far a series usually jumps up and down."""

    def __init__(self) -> None:
        self._block: list[float] = []
        self._rises: deque[float] = deque(maxlen=_BLOCKS_MAX)
        self._drops: deque[float] = deque(maxlen=_BLOCKS_MAX)
        self._rise = self._drop = math.inf

    def toward(self, jump: float) -> float:
        """Return the usual peak in the direction of ``jump``, or infinity in the first block."""
        return self._rise if jump > 0 else self._drop

    def add(self, jump: float) -> None:
        self._block.append(jump)
        if len(self._block) == _BLOCK_MINUTES:
            self._rises.append(max(0.0, *self._block))
            self._drops.append(-min(0.0, *self._block))
            self._block.clear()
            rank = -1 - len(self._rises) // _PEAK_ONE_IN
            self._rise, self._drop = sorted(self._rises)[rank], sorted(self._drops)[rank]


class Detector:
    """An anomaly detector for one series.

    Jumps up to ``least + share * abs(expected)`` are never reported.
    """

    def __init__(self, resource: str, *, least: float, share: float, topic: str = "") -> None:
        self._resource = resource
        self._topic = topic
        self._least = least
        self._share = share
        self._values: deque[float | None] = deque(
            maxlen=_MINUTES_PER_DAY + _DAILY_RADIUS_MINUTES + 1
        )
        self._peaks = {width: _UsualPeaks() for width in _WIDTHS_MINUTES}
        self._jumps: deque[float] = deque(maxlen=_JUMPS_MAX)
        self._minutes_since_alarm = math.inf

    def take(self, value: float | None, at_ns: int) -> Anomaly | None:
        """Add the next minute's value, or None for a gap. Return the incident it starts, if any."""
        self._values.append(value)
        self._minutes_since_alarm += 1
        if value is None:
            return None
        incident = None
        for width, peaks in self._peaks.items():
            baseline = list(self._values_in_age_range(width, width + _BASELINE_MINUTES))
            if not baseline:
                continue
            observed, expected = median(self._values_in_age_range(0, width)), median(baseline)
            jump = observed - expected
            if self._is_alarm(observed, expected, peaks.toward(jump)):
                if self._minutes_since_alarm > INCIDENT_GAP_MINUTES:
                    incident = self._build_anomaly(observed, expected, at_ns)
                self._minutes_since_alarm = 0
            peaks.add(jump)
            if width == 1:
                self._jumps.append(abs(jump))
        return incident

    def _values_in_age_range(self, first_age: int, end_age: int) -> Iterator[float]:
        """Yield the values in a half-open range of ages, without gaps. The latest has age 0."""
        for age in range(first_age, min(end_age, len(self._values))):
            if (value := self._values[-1 - age]) is not None:
                yield value

    def _ignored_jump(self, expected: float) -> float:
        return self._least + self._share * abs(expected)

    def _is_alarm(self, observed: float, expected: float, usual_peak: float) -> bool:
        size = abs(observed - expected)
        if size <= max(usual_peak, self._ignored_jump(expected)):
            return False
        if self._is_daily_pattern(observed, expected):
            return False
        return size > _PEAK_RATIO * usual_peak or self._is_outlier_of_day(observed)

    def _is_daily_pattern(self, observed: float, expected: float) -> bool:
        yesterday = self._values_in_age_range(
            _MINUTES_PER_DAY - _DAILY_RADIUS_MINUTES, _MINUTES_PER_DAY + _DAILY_RADIUS_MINUTES + 1
        )
        return any(
            (observed - past) / (observed - expected) < _DAILY_TOLERANCE for past in yesterday
        )

    def _is_outlier_of_day(self, observed: float) -> bool:
        day = list(self._values_in_age_range(1, _MINUTES_PER_DAY + 1))
        mean = sum(day) / len(day)
        sigma = math.dist(day, [mean] * len(day)) / math.sqrt(len(day))
        return abs(observed - mean) > _Z_SCORE * sigma

    def _build_anomaly(self, observed: float, expected: float, at_ns: int) -> Anomaly:
        sigma = max(
            _MAD_TO_SIGMA * median(self._jumps),
            self._ignored_jump(expected) / _FLAT_DEVIATION,
            sys.float_info.epsilon,
        )
        return Anomaly(
            resource=self._resource,
            topic=self._topic,
            at_ns=at_ns,
            value=observed,
            expected=expected,
            deviation=max(abs(observed - expected) / sigma, 1.0),
        )
