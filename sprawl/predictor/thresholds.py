"""Validate and merge scaling thresholds.

Precedence, highest first: API, file, environment, defaults. An update is atomic, and its error
lists every violation. Names are accepted in both snake_case and CamelCase.
"""

from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Final

from msgspec import Struct

from sprawl.errors import InvalidRequest

Value = float | int | bool | str


class Row(Struct, frozen=True):
    """A threshold's names, default and valid range.

    ``high`` is None if there is no upper bound. ``is_open`` makes the lower bound exclusive.
    """

    name: str
    camel: str
    default: Value
    low: float = 0
    high: float | None = None
    is_open: bool = False

    def violation(self, value: object) -> str | None:
        """Return the validation error for ``value``, or None if it is valid."""
        if isinstance(self.default, bool):
            return None if isinstance(value, bool) else f"{self.name} must be true or false"
        if isinstance(self.default, str):
            return None if isinstance(value, str) else f"{self.name} must be a string"
        if isinstance(value, bool) or not isinstance(value, int | float):
            return f"{self.name} must be a number"
        is_low = value <= self.low if self.is_open else value < self.low
        if is_low or value != value or (self.high is not None and value > self.high):  # noqa: PLR0124 # NaN
            above = f"above {self.low:g}" if self.is_open else f"at least {self.low:g}"
            below = "" if self.high is None else f" and at most {self.high:g}"
            return f"{self.name} {value:g} must be {above}{below}"
        return None


_ROWS: Final = (
    Row("cpu_scale_up_threshold", "CPUScaleUpThreshold", 80.0, high=100),
    Row("cpu_scale_down_threshold", "CPUScaleDownThreshold", 20.0, high=100),
    Row("mem_scale_up_threshold", "MemScaleUpThreshold", 85.0, high=100),
    Row("mem_scale_down_threshold", "MemScaleDownThreshold", 30.0, high=100),
    Row("msg_rate_scale_up_threshold", "MsgRateScaleUpThreshold", 5000.0),
    Row("msg_rate_scale_down_threshold", "MsgRateScaleDownThreshold", 500.0),
    Row("min_confidence_threshold", "MinConfidenceThreshold", 0.7, high=1),
    Row("enable_dynamic_adjustment", "EnableDynamicAdjustment", default=True),
    Row("adjustment_factor", "AdjustmentFactor", 0.5, high=1),
    Row("learning_rate", "LearningRate", 0.1, high=1),
    Row("hysteresis_percent", "HysteresisPercent", 10.0, high=50),
    Row("bad_threshold_detection_enabled", "BadThresholdDetectionEnabled", default=True),
    Row("bad_threshold_adjustment_factor", "BadThresholdAdjustmentFactor", 0.3, high=1),
    Row("network_scale_up_threshold", "NetworkScaleUpThreshold", 80.0),
    Row("network_scale_down_threshold", "NetworkScaleDownThreshold", 20.0),
    Row("network_fallback_ratio", "NetworkFallbackRatio", 0.5, high=1),
    Row("network_calibration_period", "NetworkCalibrationPeriod", 300_000_000_000, is_open=True),
    Row("max_cpu_cores", "MaxCPUCores", 1, is_open=True),
    Row("max_memory_gb", "MaxMemoryGB", 1.0, is_open=True),
    Row("max_network_mb", "MaxNetworkMB", 125.0, is_open=True),
    Row("current_profile", "CurrentProfile", "default"),
)

ROWS: Final[Mapping[str, Row]] = MappingProxyType({row.name: row for row in _ROWS})
"""Configurable thresholds by name."""

PAIRS: Final[Mapping[str, tuple[str, str]]] = MappingProxyType(
    {
        "cpu": ("cpu_scale_up_threshold", "cpu_scale_down_threshold"),
        "memory": ("mem_scale_up_threshold", "mem_scale_down_threshold"),
        "message_rate": ("msg_rate_scale_up_threshold", "msg_rate_scale_down_threshold"),
        "network": ("network_scale_up_threshold", "network_scale_down_threshold"),
    }
)
"""Scale-up and scale-down threshold names. Network values are percentages of ``max_network_mb``."""

_PROFILED: Final = (
    *PAIRS["cpu"], *PAIRS["memory"], *PAIRS["message_rate"],
    "hysteresis_percent", "min_confidence_threshold",
)  # fmt: skip

PROFILES: Final[Mapping[str, Mapping[str, float]]] = MappingProxyType(
    {
        "default": dict(
            zip(_PROFILED, (80.0, 20.0, 85.0, 30.0, 5e3, 500.0, 10.0, 0.7), strict=True)
        ),
        "high-throughput": dict(
            zip(_PROFILED, (90.0, 30.0, 90.0, 40.0, 1e4, 1e3, 15.0, 0.8), strict=True)
        ),
        "low-latency": dict(
            zip(_PROFILED, (70.0, 15.0, 75.0, 25.0, 3e3, 300.0, 5.0, 0.9), strict=True)
        ),
    }
)
"""The threshold values that each profile sets."""

_READ_ONLY: Final = {
    "WorkloadProfiles": "workload_profiles",
    "LastConfigSource": "last_config_source",
    "LastUpdated": "last_updated",
}
_NAMES: Final = {row.camel: row.name for row in _ROWS} | _READ_ONLY


class Thresholds:
    """A node's effective scaling thresholds.

    ``given`` holds the configured and detected values, and ``source`` names their main origin.
    """

    def __init__(self, given: Mapping[str, Value], source: str, now_ns: int) -> None:
        self._base_values = {name: row.default for name, row in ROWS.items()} | dict(given)
        self._given_names = set(given)
        self._file_names: set[str] = set()
        self._file_overrides: Mapping[str, Value] = {}
        self._api_overrides: Mapping[str, Value] = {}
        self.values: Mapping[str, Value] = {}
        self._apply(self._base_values)
        self.source = source
        self.updated_ns = now_ns

    def number(self, name: str) -> float:
        """Return a numeric threshold."""
        return float(self.values[name])

    def is_set(self, *names: str) -> bool:
        """Return True if any of ``names`` was given, rather than a default or part of a profile."""
        return not (self._given_names | self._file_names).isdisjoint(names)

    def to_response(self, updated: str, *, both_casings: bool) -> dict[str, object]:
        """Return the API representation. ``updated`` is the formatted time of the last change.

        With ``both_casings``, each threshold appears in camel case as well as snake case.
        """
        values: dict[str, object] = {
            **self.values,
            "workload_profiles": {name: dict(values) for name, values in PROFILES.items()},
            "last_config_source": self.source,
            "last_updated": updated,
        }
        if not both_casings:
            return values
        camel = {name: to_response for to_response, name in _NAMES.items()}
        return {key: value for name, value in values.items() for key in (camel[name], name)}

    def change(self, members: Mapping[str, object], now_ns: int) -> None:
        """Atomically apply an API update, where ``members`` maps threshold names to new values.

        Raises InvalidRequest listing every violation.
        """
        api = {**self._api_overrides, **_read(members)}
        self._apply(self._base_values, self._file_overrides, api)
        self._api_overrides = api
        self._given_names |= _known_names(members)
        self.source, self.updated_ns = "api", now_ns

    def apply_file(self, members: Mapping[str, object], now_ns: int) -> list[str]:
        """Apply ``members``, the parsed thresholds file, and return any unknown names in it.

        These values replace those of the previous file. Values set through the API take precedence.
        """
        found = _read(members)
        self._apply(self._base_values, found, self._api_overrides)
        self._file_names = _known_names(members)
        if found != self._file_overrides:
            self._file_overrides = found
            self.source, self.updated_ns = "file", now_ns
        return sorted(members.keys() - _NAMES.keys() - set(_NAMES.values()))

    def detect(self, name: str, value: Value) -> None:
        """Set a detected value. Values from the file or the API take precedence."""
        self._base_values[name] = value
        self._apply(self._base_values, self._file_overrides, self._api_overrides)

    def _apply(self, *layers: Mapping[str, Value]) -> None:
        merged = {name: value for layer in layers for name, value in layer.items()}
        if violations := [*_violations(merged)]:
            raise InvalidRequest(
                "; ".join(violations), code="invalid_member", members={"violations": violations}
            )
        self.values = {name: _typed(row, merged[name]) for name, row in ROWS.items()}


def _known_names(members: Mapping[str, object]) -> set[str]:
    return {_NAMES.get(name, name) for name in members} & ROWS.keys()


def _read(members: Mapping[str, object]) -> dict[str, Value]:
    """Return the writable fields by snake_case name. Explicit values override the profile's."""
    named = {_NAMES.get(name, name): value for name, value in members.items()}
    found = {name: value for name, value in named.items() if name in ROWS}
    profile = found.get("current_profile")
    values = PROFILES.get(profile, {}) if isinstance(profile, str) else {}
    return {**values, **found}  # type: ignore[dict-item] # validated in _apply


def _typed(row: Row, value: Value) -> Value:
    return float(value) if isinstance(row.default, float) else value


def _violations(values: Mapping[str, object]) -> Iterator[str]:
    is_valid = True
    for name, row in ROWS.items():
        if problem := row.violation(values[name]):
            is_valid = False
            yield problem
    if not is_valid:
        return
    if values["current_profile"] not in PROFILES:
        yield f"current_profile must be one of {', '.join(PROFILES)}"
    for up, down in PAIRS.values():
        high, low = values[up], values[down]
        assert isinstance(high, int | float)
        assert isinstance(low, int | float)
        if high <= low:
            yield f"{up} {high:g} must be above {down} {low:g}"
