"""The handler for ``/v1/capacity``."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Final, cast

from msgspec import Meta

from sprawl.broker.capacity import cluster_plan
from sprawl.broker.pacing import paced
from sprawl.common.api_types import Query
from sprawl.edge.request.call import Call
from sprawl.edge.request.derivation import endpoint
from sprawl.edge.request.query import QueryParams
from sprawl.edge.schemas import capacity as schemas
from sprawl.errors import InvalidRequest, NotAvailable
from sprawl.limits import (
    CAPACITY_DISK_ADVICE_S,
    CAPACITY_GROWTH_MAX,
    CAPACITY_HISTORY_STEP_S,
    CAPACITY_TOPICS_MAX,
)
from sprawl.predictor.capacity.disk import added_bytes, projected_bytes
from sprawl.predictor.capacity.plan import Outlook, Plan
from sprawl.predictor.capacity.report import NodeReport, TopicLoad
from sprawl.predictor.samples import MINUTE
from sprawl.security import rights

_PROJECTION_STEPS: Final = 40
# The projection continues a little beyond the time at which the disk is full.
_PROJECTION_SPAN: Final = 1.25


def _parse_growth(query: QueryParams, name: str) -> float:
    text = query[name]
    with suppress(ValueError):
        if 1 <= (growth := float(text)) <= CAPACITY_GROWTH_MAX:
            return growth
    raise InvalidRequest(
        f"growth must be a factor from 1 to {CAPACITY_GROWTH_MAX}, such as 2.5, not {text[:32]!r}",
        code="invalid_parameter",
    )


_Growth = Annotated[
    float,
    Meta(ge=1, le=CAPACITY_GROWTH_MAX),
    Query("Plan for this multiple of the current load. Defaults to 1.", _parse_growth),
]


@endpoint("GET /v1/capacity", permission="monitor", errors=("invalid_parameter", "not_available"))
async def get_capacity(call: Call, growth: _Growth = 1.0) -> schemas.Capacity:
    """Estimate how full the cluster is, what runs out first, and what to do.

    It names only the topics that the caller may describe.
    """
    if call.broker.monitoring.predictor is None:
        raise NotAvailable("capacity estimates need the predictor, which is off (SPRAWL_ENABLE_AI)")
    plan, missing = await cluster_plan(call.broker, growth)
    plan = plan._replace(is_visible=partial(rights.may_describe, call.principal))
    nodes, outlooks = [], []
    async for report in paced(plan.reports):
        own = list(plan.outlooks(report))
        nodes.append(_describe_node(report, own, plan))
        outlooks += own
    worst: dict[str, Outlook] = {}
    for outlook in sorted(outlooks, key=lambda one: one.urgency):
        worst.setdefault(outlook.resource, outlook)
    rate = growth * sum(report.message_rate for report in plan.reports)
    return {
        "growth": growth,
        "observed_s": int(min((report.observed_s for report in plan.reports), default=0)),
        "nodes_count": plan.nodes_count,
        "recommended_nodes": plan.recommended_nodes(),
        "published_per_s": round(rate, 1),
        "saturation_per_s": _saturation_rate(plan.reports),
        "resources": [_describe_resource(one) for one in worst.values()],
        "advice": [cast("schemas.CapacityAdvice", one._asdict()) for one in plan.advice()],
        "topics": _describe_topics(plan),
        "nodes": nodes,
        "missing": missing,
    }


def _saturation_rate(reports: Sequence[NodeReport]) -> schemas.Estimate | None:
    rate = sum(report.message_rate for report in reports)
    cpus = (report.usage["cpu"] for report in reports if "cpu" in report.usage)
    measured = [one for one in cpus if one.percent and not one.is_too_light]
    if not rate or not measured:
        return None
    busiest = max(measured, key=lambda one: one.percent)
    low, high = (100 * rate / used if used else None for used in (busiest.high, busiest.low))
    return _estimate(100 * rate / busiest.percent, low, high)


def _describe_resource(outlook: Outlook) -> schemas.ResourceCapacity:
    full_in_s = None
    if outlook.full_in_s is not None:
        full_in_s = _estimate(outlook.full_in_s, outlook.earliest_s, outlook.latest_s)
    return {
        "resource": outlook.resource,
        "node_id": outlook.node_id,
        "used_percent": _estimate(outlook.percent, outlook.low, outlook.high),
        "full_in_s": full_in_s,
    }


def _describe_node(
    report: NodeReport, outlooks: Sequence[Outlook], plan: Plan
) -> schemas.NodeCapacity:
    projection = None
    if disk := report.disk:
        full_in_s = next(one.full_in_s for one in outlooks if one.resource == "disk")
        span_s = CAPACITY_DISK_ADVICE_S if full_in_s is None else _PROJECTION_SPAN * full_in_s
        step_s = max(span_s, MINUTE) / _PROJECTION_STEPS
        sizes = (
            projected_bytes(disk, report.topics, step * step_s, plan.growth)
            for step in range(_PROJECTION_STEPS + 1)
        )
        projection = _series(0, step_s, (min(100 * size / disk.limit_bytes, 100) for size in sizes))
    start_s = (1 - len(report.history)) * CAPACITY_HISTORY_STEP_S
    cpu = report.usage.get("cpu")
    growth, forecast = (plan.factor("cpu", cpu), cpu.forecast) if cpu else (1, ())
    history = (None if value is None else value * growth for value in report.history)
    return {
        "node_id": report.node_id,
        "resources": [_describe_resource(one) for one in outlooks],
        "cpu_history": _series(start_s, CAPACITY_HISTORY_STEP_S, history),
        "cpu_forecast": _series(MINUTE, MINUTE, (value * growth for value in forecast)),
        "disk_projection": projection,
    }


def _describe_topics(plan: Plan) -> list[schemas.TopicCapacity]:
    by_name = defaultdict[str, list[TopicLoad]](list)
    for report in plan.reports:
        for topic in report.topics:
            by_name[topic.name].append(topic)
    work = sum(one.work for loads in by_name.values() for one in loads) or 1
    topics: list[schemas.TopicCapacity] = [
        {
            "name": name,
            "partitions": max(one.partitions for one in loads),
            "published_per_s": round(plan.growth * sum(one.published_per_s for one in loads), 1),
            "load_percent": round(100 * sum(one.work for one in loads) / work, 1),
            "disk_bytes": round(sum(one.stored_bytes * one.overhead for one in loads)),
            "disk_growth_bytes_per_s": round(
                sum(added_bytes(one, MINUTE, plan.growth) for one in loads) / MINUTE
            ),
        }
        for name, loads in by_name.items()
        if name and plan.is_visible(name) and any(one.work for one in loads)
    ]
    return sorted(topics, key=lambda one: -one["load_percent"])[:CAPACITY_TOPICS_MAX]


def _series(
    start_s: float, step_s: float, values: Iterable[float | None]
) -> schemas.CapacitySeries:
    return {"start_s": start_s, "step_s": step_s, "values": list(map(_rounded, values))}


def _estimate(value: float, low: float | None, high: float | None) -> schemas.Estimate:
    return {"value": round(value, 1), "low": _rounded(low), "high": _rounded(high)}


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 1)
