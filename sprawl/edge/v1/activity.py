"""The handler for ``/v1/activity``."""

from typing import cast

from starlette.responses import Response

from sprawl.broker.activity.recorder import METRICS
from sprawl.broker.activity.report import cluster_activity
from sprawl.broker.operations.requests.monitoring import (
    ActivityScope,
    ActivitySeries,
    ReportActivity,
)
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response
from sprawl.edge.request.query import choice, integer
from sprawl.edge.schemas.activity import Activity, NamedSeries
from sprawl.errors import InvalidRequest
from sprawl.limits import (
    ACTIVITY_LIST_SAMPLES_MAX,
    ACTIVITY_SAMPLES_MAX,
    ACTIVITY_STEP_S,
    TOPIC_BYTES_MAX,
)
from sprawl.security import rights


async def get(call: Call) -> Response:
    """Return the recent rates and backlogs that the caller may see."""
    request = _parse_request(call)
    if request.scope == "cluster" and not rights.may_monitor(call.principal):
        raise rights.forbidden(call.principal, "see the cluster's totals without the monitor right")
    found = await cluster_activity(
        call.view, call.broker.operations, call.broker.monitoring.activity, request
    )
    document: Activity = {
        "step_s": ACTIVITY_STEP_S,
        "count": found.samples_count,
        "age_s": round(found.age_s, 3),
        "complete": found.is_complete,
        "partial_count": found.partial_count,
        "truncated": found.is_truncated,
        "series": [
            _describe(one, request.scope)
            for one in found.series
            if _is_visible(call, one, request.scope)
        ],
    }
    return json_response(document)


def _parse_request(call: Call) -> ReportActivity:
    scope = cast("ActivityScope", choice(call.query, "scope", "cluster", tuple(METRICS)))
    name = call.query.get("name") or None
    if name is not None and scope == "cluster":
        raise InvalidRequest(
            "name needs the scope topics or subscriptions", code="invalid_parameter"
        )
    if name is not None and len(name) > TOPIC_BYTES_MAX:
        detail = f"name has {len(name)} characters, but the limit is {TOPIC_BYTES_MAX}"
        raise InvalidRequest(detail, code="invalid_parameter")
    is_list = name is None and scope != "cluster"
    count_max = ACTIVITY_LIST_SAMPLES_MAX if is_list else ACTIVITY_SAMPLES_MAX
    return ReportActivity(scope, integer(call.query, "count", count_max, 1, count_max), name)


def _is_visible(call: Call, series: ActivitySeries, scope: ActivityScope) -> bool:
    if scope == "subscriptions":
        return rights.may_describe_subscription(call.principal, series.name, series.topics)
    return scope == "cluster" or rights.may_describe(call.principal, series.name)


def _describe(series: ActivitySeries, scope: ActivityScope) -> NamedSeries:
    columns = zip(METRICS[scope], series.columns, strict=True)
    values = {metric: [round(value, 2) for value in column] for metric, column in columns}
    return {"name": series.name, "values": values}
