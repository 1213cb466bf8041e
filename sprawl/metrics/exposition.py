"""Serialize metric families as Prometheus text 0.0.4 or OpenMetrics 1.0.0.

HELP, TYPE and UNIT appear once per family, followed by all of its samples. Tests validate the
output with the prometheus_client parser.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from sprawl.metrics.registry import Family, Metric, Sample

PROMETHEUS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
OPENMETRICS_TYPE: Final = "application/openmetrics-text; version=1.0.0; charset=utf-8"


def openmetrics(families: Iterable[Family]) -> bytes:
    """Serialize the families as OpenMetrics text."""
    lines = [line for family in families for line in _openmetrics_family(family)]
    return "\n".join([*lines, "# EOF\n"]).encode()


def prometheus(families: Iterable[Family]) -> bytes:
    """Serialize the families as Prometheus text, whose TYPE lines include the name suffix."""
    lines = [line for family in families for line in _prometheus_family(family)]
    return "\n".join([*lines, ""]).encode()


def _openmetrics_family(family: Family) -> Iterator[str]:
    metric = family.metric
    yield f"# TYPE {metric.name} {metric.kind}"
    if metric.unit and metric.name.endswith(f"_{metric.unit}"):
        yield f"# UNIT {metric.name} {metric.unit}"
    yield f"# HELP {metric.name} {_escape(metric.help)}"
    yield from (_line(metric, sample) for sample in family.samples)


def _prometheus_family(family: Family) -> Iterator[str]:
    metric = family.metric
    suffix = {"counter": "_total", "info": "_info"}.get(metric.kind, "")
    kind = "gauge" if metric.kind == "info" else metric.kind
    yield f"# HELP {metric.name}{suffix} {_escape(metric.help)}"
    yield f"# TYPE {metric.name}{suffix} {kind}"
    yield from (_line(metric, sample) for sample in family.samples)


def _line(metric: Metric, sample: Sample) -> str:
    labels = ",".join(f'{name}="{_escape(value)}"' for name, value in sample.labels)
    braces = f"{{{labels}}}" if labels else ""
    return f"{metric.name}{sample.suffix}{braces} {sample.value!r}"


def _escape(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n").replace('"', '\\"')
