"""Whether to scale: forecasts against thresholds, without going to and fro.

In: forecasts, the load now, thresholds, the time. Out: one piece of advice per resource. Invariants: advice
that is given stays until the forecast is past the threshold, or its confidence below what is asked for, by the
hysteresis; without that confidence nothing is advised; thresholds move by themselves only while advice goes to
and fro, and come back when it no longer does; metrics have no old advice. Reads no clock.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

from msgspec import Struct

from sprawl.clock import SECOND_NS
from sprawl.metrics.registry import ScalingFigures
from sprawl.predictor.forecast import Forecast
from sprawl.predictor.thresholds import PAIRS, Thresholds

Verdict = Literal["scale_up", "scale_down", "maintain"]

_SIGNS: Final[Mapping[Verdict, int]] = {"scale_up": 1, "maintain": 0, "scale_down": -1}
_HOUR_NS: Final = 3_600 * SECOND_NS
# Advice that is taken back so often within an hour comes from a bad threshold.
_OSCILLATIONS: Final = 3
# Advice is renewed once a minute: what is older than this says nothing about the load now.
_FRESH_NS: Final = 300 * SECOND_NS
_MEGABYTE: Final = 1_000_000
# Of the distance between the two thresholds: they never meet, and never run away.
_SHIFT_MAX: Final = 0.5


class Advice(Struct, frozen=True, kw_only=True):
    """What to do about one resource; ``predicted`` is the peak of the next hour."""

    resource: str
    current: float
    predicted: float
    verdict: Verdict
    confidence: float
    made_ns: int
    reason: str


@dataclass(slots=True)
class _Held:
    """``shift`` widens the distance between the thresholds, as a share of the lower one's distance."""

    verdict: Verdict = "maintain"
    shift: float = 0.0
    taken_back_ns: deque[int] = field(default_factory=lambda: deque(maxlen=_OSCILLATIONS))


class Advisor:
    """Remembers what it advised."""

    def __init__(self, thresholds: Thresholds) -> None:
        self._thresholds = thresholds
        self._held = {resource: _Held() for resource in PAIRS}
        self.latest: Mapping[str, Advice] = {}
        self.given_count = 0
        self.oscillation_count = 0
        self.adjustment_count = 0

    def bounds(self, resource: str) -> tuple[float, float]:
        """The thresholds up and down that count now, in the unit of the resource."""
        up, down = (self._thresholds.number(name) for name in PAIRS[resource])
        if resource == "network":
            share = self._thresholds.number("max_network_mb") * _MEGABYTE / 100
            up, down = up * share, down * share
        room = self._held[resource].shift * (up - down)
        # A percentage has an end, at which nothing would ever be advised.
        highest = (up + 100) / 2 if resource in {"cpu", "memory"} else up + room
        return min(up + room, highest), max(down - room, down / 2)

    def figures(self, now_ns: int) -> ScalingFigures:
        """For metrics; without advice that could not be renewed for some minutes."""
        thresholds = {
            name: value
            for resource, names in PAIRS.items()
            for name, value in zip(names, self.bounds(resource), strict=True)
        }
        return ScalingFigures(
            adjustment_count=self.adjustment_count,
            recommendation_count=self.given_count,
            oscillation_count=self.oscillation_count,
            thresholds=thresholds,
            advice={
                name: _SIGNS[advice.verdict]
                for name, advice in self.latest.items()
                if abs(now_ns - advice.made_ns) < _FRESH_NS
            },
        )

    def look(
        self, forecasts: Mapping[str, Forecast], current: Mapping[str, float], now_ns: int
    ) -> None:
        """Takes new forecasts, once a minute."""
        self.latest = {
            resource: self._advise(forecasts[resource], current[resource], now_ns)
            for resource in PAIRS
            if resource in forecasts
        }

    def _advise(self, forecast: Forecast, current: float, now_ns: int) -> Advice:
        resource, predicted = forecast.resource, forecast.peak
        held, (up, down) = self._held[resource], self.bounds(forecast.resource)
        confidence = forecast.learnt.confidence
        least = self._thresholds.number("min_confidence_threshold")
        verdict = self._verdict(held.verdict, predicted, up, down)
        reason = f"the next hour stays between {down:g} and {up:g}"
        if verdict == "scale_up":
            reason = f"{predicted:g} is expected within the hour, {up:g} is the threshold"
        elif verdict == "scale_down":
            reason = f"at most {predicted:g} is expected within the hour, {down:g} is the threshold"
        if verdict == held.verdict != "maintain":
            least *= 1 - self._slack
        if confidence < least:
            # That advice ends for this says nothing about the thresholds.
            held.verdict = verdict = "maintain"
            reason = f"confidence {confidence:g} is below {least:g}"
        self._remember(held, verdict, now_ns)
        return Advice(
            resource=resource,
            current=current,
            predicted=predicted,
            verdict=verdict,
            confidence=confidence,
            made_ns=now_ns,
            reason=reason,
        )

    @property
    def _slack(self) -> float:
        return self._thresholds.number("hysteresis_percent") / 100

    def _verdict(self, before: Verdict, predicted: float, up: float, down: float) -> Verdict:
        slack = self._slack
        if predicted >= up * (1 - slack if before == "scale_up" else 1):
            return "scale_up"
        if predicted <= down * (1 + slack if before == "scale_down" else 1):
            return "scale_down"
        return "maintain"

    def _remember(self, held: _Held, verdict: Verdict, now_ns: int) -> None:
        values = self._thresholds.values
        if verdict not in {held.verdict, "maintain"}:
            self.given_count += 1
        elif verdict != held.verdict:
            self._taken_back(held, now_ns)
        elif held.shift and values["enable_dynamic_adjustment"]:
            held.shift *= 1 - self._thresholds.number("learning_rate") / 60
            held.shift = held.shift if held.shift > 0.001 else 0.0
        held.verdict = verdict

    def _taken_back(self, held: _Held, now_ns: int) -> None:
        """Widens the distance: a little each time within an hour, further once it is a habit."""
        recent = [at_ns for at_ns in held.taken_back_ns if 0 <= now_ns - at_ns < _HOUR_NS]
        held.taken_back_ns.append(now_ns)
        if not recent:
            return
        self.oscillation_count += 1
        values, shift = self._thresholds.values, held.shift
        if values["enable_dynamic_adjustment"]:
            shift += self._thresholds.number("adjustment_factor") * self._slack
        if values["bad_threshold_detection_enabled"] and len(recent) >= _OSCILLATIONS - 1:
            shift += self._thresholds.number("bad_threshold_adjustment_factor") * _SHIFT_MAX
        shift = min(shift, _SHIFT_MAX)
        self.adjustment_count += shift != held.shift
        held.shift = shift
