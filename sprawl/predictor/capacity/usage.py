"""Build a node's report from its samples, forecasts and thresholds."""

from collections.abc import Sequence
from typing import Final

from sprawl.limits import CAPACITY_HISTORY_STEP_S, CAPACITY_SUSTAINED_S
from sprawl.predictor.advice import SERIES, Advisor, Sustained
from sprawl.predictor.capacity.monitor import CapacityMonitor
from sprawl.predictor.capacity.report import NodeReport, Usage
from sprawl.predictor.samples import MINUTE, SECOND, Samples
from sprawl.system.clock import SECOND_NS

_THRESHOLD_MIN: Final = 1e-6


def sustained_load(samples: Samples, series: str, now_s: int) -> Sustained:
    """Return the lowest minute of the last five. Its confidence is the share that was measured."""
    values = samples.series(series, SECOND, now_s, CAPACITY_SUSTAINED_S)
    minutes = [one for one in _means(values, MINUTE) if one is not None]
    measured = len(_measured(values)) / CAPACITY_SUSTAINED_S
    return Sustained(min(minutes, default=0.0), round(measured, 2))


def node_report(
    node_id: str, samples: Samples, advisor: Advisor, monitor: CapacityMonitor, now_ns: int
) -> NodeReport:
    """Describe the resources whose capacity is known."""
    now_s = now_ns // SECOND_NS

    def last_minute(series: str) -> float:
        return _mean(samples.series(series, SECOND, now_s + 1, MINUTE)) or 0.0

    usage = {}
    for resource, series in SERIES.items():
        if (capacity := advisor.capacity(resource)) is None:
            continue
        # A capacity can be a configured threshold, which may be small enough to overflow.
        scale = 100 / max(capacity, _THRESHOLD_MIN)
        sustained = sustained_load(samples, series, now_s)
        percent = low = high = scale * last_minute(series)
        if resource == "cpu":
            high = max(monitor.cpu.busy_percent, percent)
            # The error grows with the overhead that the model subtracts, up to a factor of two.
            low = percent * max(percent / high, 0.5) if high else 0.0
        advice = advisor.fresh_advice(now_ns).get(resource)
        forecast = advice.trusted_forecast if advice else ()
        # Memory use does not fall with load.
        is_low = resource == "memory" or (advice is not None and advice.action == "scale_down")
        usage[resource] = Usage(
            percent=percent,
            low=low,
            high=high,
            threshold=max(scale * advisor.bounds(resource)[0], _THRESHOLD_MIN),
            sustained=scale * sustained.value if advisor.trusts(sustained.confidence) else None,
            forecast=tuple(scale * max(value, 0) for value in forecast),
            may_scale_down=is_low and not monitor.was_throttled,
            is_too_light=resource == "cpu" and monitor.cpu.is_load_too_light,
        )
    history = samples.series("saturation", SECOND, now_s + 1)
    return NodeReport(
        node_id=node_id,
        observed_s=len(_measured(history)),
        message_rate=last_minute("message_rate"),
        usage=usage,
        disk=monitor.disk(),
        topics=monitor.topics,
        history=tuple(_means(history, CAPACITY_HISTORY_STEP_S)),
    )


def _means(values: Sequence[float], count: int) -> list[float | None]:
    return [_mean(values[at : at + count]) for at in range(0, len(values), count)]


def _measured(values: Sequence[float]) -> list[float]:
    """Drop the gaps, which are NaN."""
    return [value for value in values if value >= 0]


def _mean(values: Sequence[float]) -> float | None:
    known = _measured(values)
    return sum(known) / len(known) if known else None
