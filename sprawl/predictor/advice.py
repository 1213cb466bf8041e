"""Turn measurements, forecasts and thresholds into one scaling recommendation per resource.

A recommendation needs a minimum confidence. Once issued, it stays until the forecast or its
confidence crosses back over the threshold by the hysteresis margin. The thresholds move apart while
recommendations oscillate, and decay back afterwards. The caller supplies the time.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from msgspec import Struct

from sprawl.metrics.registry import ScalingStats
from sprawl.predictor.forecast import Forecast
from sprawl.predictor.thresholds import PAIRS, Thresholds
from sprawl.system.clock import SECOND_NS

Action = Literal["scale_up", "scale_down", "maintain"]

SERIES: Final[Mapping[str, str]] = {name: name for name in PAIRS} | {"cpu": "saturation"}
"""The series behind each resource's advice. The ``cpu`` series includes other processes."""

_SIGNS: Final[Mapping[Action, int]] = {"scale_up": 1, "maintain": 0, "scale_down": -1}
_HOUR_NS: Final = 3_600 * SECOND_NS
# This many withdrawals within an hour indicate a badly chosen threshold.
_OSCILLATION_WITHDRAWALS_PER_HOUR: Final = 3
# Advice is refreshed every minute. Advice older than this is stale and is not exported.
_FRESH_NS: Final = 300 * SECOND_NS
_MEGABYTE_BYTES: Final = 1_000_000
# Limit on automatic adjustment, as a fraction of the gap between the two thresholds.
_SHIFT_MAX: Final = 0.5


class Advice(Struct, frozen=True, kw_only=True):
    """A scaling recommendation for one resource; ``predicted`` is the next hour's peak."""

    resource: str
    current: float
    predicted: float
    action: Action
    confidence: float
    made_ns: int
    reason: str
    trusted_forecast: Sequence[float] = ()


class Sustained(NamedTuple):
    """A level that the measured load has stayed above for the last minutes."""

    value: float
    confidence: float


@dataclass(slots=True)
class _ResourceState:
    """Hysteresis state. ``shift`` moves each threshold outward by a fraction of their gap."""

    action: Action = "maintain"
    shift: float = 0.0
    withdrawn_ns: deque[int] = field(
        default_factory=lambda: deque(maxlen=_OSCILLATION_WITHDRAWALS_PER_HOUR)
    )


class Advisor:
    """Issues scaling recommendations and tracks them to damp oscillation."""

    def __init__(self, thresholds: Thresholds, *, has_memory_limit: bool = False) -> None:
        self._has_memory_limit = has_memory_limit
        self._thresholds = thresholds
        self._states = {resource: _ResourceState() for resource in PAIRS}
        self.latest: Mapping[str, Advice] = {}
        self.given_count = 0
        self.oscillation_count = 0
        self.adjustment_count = 0

    def bounds(self, resource: str) -> tuple[float, float]:
        """Return the effective (scale-up, scale-down) thresholds in the resource's unit."""
        up, down = (self._thresholds.number(name) for name in PAIRS[resource])
        if resource == "network":
            one_percent = self._thresholds.number("max_network_mb") * _MEGABYTE_BYTES / 100
            up, down = up * one_percent, down * one_percent
        margin = self._states[resource].shift * (up - down)
        # Keep percentage thresholds below 100 so that they remain reachable.
        highest = (up + 100) / 2 if resource in {"cpu", "memory"} else up + margin
        return min(up + margin, highest), max(down - margin, down / 2)

    def capacity(self, resource: str) -> float | None:
        """Return a resource's limit in its unit, or None if it is unknown and causes no advice."""
        thresholds = self._thresholds
        is_set = thresholds.is_set(*PAIRS[resource])
        if resource == "message_rate":
            return self.bounds(resource)[0] if is_set else None
        if resource == "network":
            is_known = is_set or thresholds.is_set("max_network_mb")
            return thresholds.number("max_network_mb") * _MEGABYTE_BYTES if is_known else None
        return 100.0 if resource == "cpu" or is_set or self._has_memory_limit else None

    def trusts(self, confidence: float) -> bool:
        """Return True if ``confidence`` is enough for new advice."""
        return confidence >= self._thresholds.number("min_confidence_threshold")

    def fresh_advice(self, now_ns: int) -> Mapping[str, Advice]:
        """Return the latest advice, without what is stale."""
        return {
            name: one for name, one in self.latest.items() if abs(now_ns - one.made_ns) < _FRESH_NS
        }

    def stats(self, now_ns: int) -> ScalingStats:
        """Return the values to export as metrics, omitting stale advice."""
        thresholds = {
            name: value
            for resource, names in PAIRS.items()
            for name, value in zip(names, self.bounds(resource), strict=True)
        }
        return ScalingStats(
            adjustment_count=self.adjustment_count,
            recommendation_count=self.given_count,
            oscillation_count=self.oscillation_count,
            thresholds=thresholds,
            advice={
                name: _SIGNS[advice.action] for name, advice in self.fresh_advice(now_ns).items()
            },
        )

    def update(
        self,
        forecasts: Mapping[str, Forecast],
        current: Mapping[str, float],
        now_ns: int,
        sustained: Mapping[str, Sustained] | None = None,
        *,
        is_throttled: bool = False,
    ) -> None:
        """Recompute the advice. Sustained overload needs no forecast. Called once a minute."""
        latest = {}
        for resource, state in self._states.items():
            forecast, load = forecasts.get(resource), (sustained or {}).get(resource)
            if load is not None and self._is_overloaded(resource, load):
                latest[resource] = self._advise_overload(
                    resource, load, forecast, current[resource], now_ns
                )
            elif forecast is not None:
                latest[resource] = self._advise(
                    resource, forecast, current[resource], now_ns, is_throttled=is_throttled
                )
            else:
                state.action = "maintain"
        self.latest = latest

    def _is_overloaded(self, resource: str, load: Sustained) -> bool:
        if self.capacity(resource) is None or not self.trusts(load.confidence):
            return False
        before = self._states[resource].action
        return self._choose_action(before, load.value, *self.bounds(resource)) == "scale_up"

    def _advise_overload(
        self, resource: str, load: Sustained, forecast: Forecast | None, current: float, now_ns: int
    ) -> Advice:
        trusted = (
            forecast.values if forecast and self.trusts(forecast.model_info.confidence) else ()
        )
        threshold = self.bounds(resource)[0]
        self._record(self._states[resource], "scale_up", now_ns)
        return Advice(
            resource=resource,
            current=current,
            predicted=max((load.value, *trusted)),
            action="scale_up",
            confidence=load.confidence,
            made_ns=now_ns,
            reason=f"the load of the last minutes was at least {load.value:g} (threshold {threshold:g})",
            trusted_forecast=trusted,
        )

    def _advise(
        self, resource: str, forecast: Forecast, current: float, now_ns: int, *, is_throttled: bool
    ) -> Advice:
        predicted, state, (up, down) = forecast.peak, self._states[resource], self.bounds(resource)
        confidence = forecast.model_info.confidence
        confidence_min = self._thresholds.number("min_confidence_threshold")
        action = self._choose_action(state.action, predicted, up, down)
        reason = f"forecast peak for the next hour is between {down:g} and {up:g}"
        if action == "scale_up":
            reason = f"forecast peak for the next hour is {predicted:g} (threshold {up:g})"
        elif action == "scale_down":
            reason = f"forecast peak for the next hour is only {predicted:g} (threshold {down:g})"
        if action == state.action != "maintain":
            confidence_min *= 1 - self._hysteresis_fraction
        if confidence < confidence_min:
            # A withdrawal caused by low confidence does not count as an oscillation.
            state.action = action = "maintain"
            reason = f"confidence {confidence:g} is below {confidence_min:g}"
        elif self.capacity(resource) is None:
            action, reason = (
                "maintain",
                f"no limit is known; set {PAIRS[resource][0]} to get advice",
            )
        elif action == "scale_down" and is_throttled:
            action, reason = "maintain", "the load is low because the disk holds back publishes"
        self._record(state, action, now_ns)
        return Advice(
            resource=resource,
            current=current,
            predicted=predicted,
            action=action,
            confidence=confidence,
            made_ns=now_ns,
            reason=reason,
            trusted_forecast=forecast.values if confidence >= confidence_min else (),
        )

    @property
    def _hysteresis_fraction(self) -> float:
        return self._thresholds.number("hysteresis_percent") / 100

    def _choose_action(self, before: Action, predicted: float, up: float, down: float) -> Action:
        hysteresis = self._hysteresis_fraction
        if predicted >= up * (1 - hysteresis if before == "scale_up" else 1):
            return "scale_up"
        if predicted <= down * (1 + hysteresis if before == "scale_down" else 1):
            return "scale_down"
        return "maintain"

    def _record(self, state: _ResourceState, action: Action, now_ns: int) -> None:
        values = self._thresholds.values
        if action not in {state.action, "maintain"}:
            self.given_count += 1
        elif action != state.action:
            self._record_withdrawal(state, now_ns)
        elif state.shift and values["enable_dynamic_adjustment"]:
            state.shift *= 1 - self._thresholds.number("learning_rate") / 60
            state.shift = state.shift if state.shift > 0.001 else 0.0
        state.action = action

    def _record_withdrawal(self, state: _ResourceState, now_ns: int) -> None:
        """Record that a scaling recommendation reverted to ``maintain``.

        A repeat within an hour counts as oscillation and can move the thresholds further apart.
        """
        recent = [at_ns for at_ns in state.withdrawn_ns if 0 <= now_ns - at_ns < _HOUR_NS]
        state.withdrawn_ns.append(now_ns)
        if not recent:
            return
        self.oscillation_count += 1
        values, shift = self._thresholds.values, state.shift
        if values["enable_dynamic_adjustment"]:
            shift += self._thresholds.number("adjustment_factor") * self._hysteresis_fraction
        if (
            values["bad_threshold_detection_enabled"]
            and len(recent) >= _OSCILLATION_WITHDRAWALS_PER_HOUR - 1
        ):
            shift += self._thresholds.number("bad_threshold_adjustment_factor") * _SHIFT_MAX
        shift = min(shift, _SHIFT_MAX)
        self.adjustment_count += shift != state.shift
        state.shift = shift
