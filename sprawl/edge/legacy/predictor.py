"""Handlers for ``/ai``: load measurements, forecasts, anomalies and scaling recommendations.

Every value is measured or comes from a model trained on this node's own load.
"""

from collections.abc import Sequence
from typing import Final

from starlette.responses import Response

from sprawl.edge.legacy.bodies import invalid_body, missing, parse_fields, text_field
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import go_duration, json_response, rfc3339
from sprawl.edge.schemas.legacy import Predict, Train
from sprawl.errors import Conflict, InvalidRequest, NotAvailable, NotFound
from sprawl.limits import PREDICTOR_POINTS_MIN, PREDICTOR_STEPS_COUNT, SAMPLE_INTERVAL_S
from sprawl.predictor.forecast import Forecast, ModelInfo
from sprawl.predictor.predictor import Predictor
from sprawl.predictor.resources import RESOURCES
from sprawl.predictor.thresholds import ROWS
from sprawl.security import rights

# How long a training request waits for enough samples just after startup.
_SAMPLES_TIMEOUT_S: Final = 5.0
_STEP_S: Final = 60
_LOOKBACK_H_MAX: Final = 24 * 366

_ENDPOINTS: Final = (
    "/ai/status",
    "/ai/predictions",
    "/ai/anomalies",
    "/ai/recommendations",
    "/ai/train",
    "/ai/thresholds",
)
_WRITABLE_THRESHOLD_NAMES: Final = {name for row in ROWS.values() for name in (row.name, row.camel)}


def overview(call: Call) -> Response:
    """Return the predictor's endpoints, its status and the latest load sample."""
    sample = call.view.system()
    predictor = call.broker.monitoring.predictor
    return json_response(
        {
            "endpoints": list(_ENDPOINTS),
            "status": _status(call),
            "current_metrics": {
                "cpu": sample.cpu_percent,
                "memory": sample.memory_ratio * 100,
                "disk": sample.disk_percent,
                "network": sample.traffic_bytes_per_s,
                "message_rate": sample.message_rate,
                "utilization": sample.utilization_percent,
                "saturation": sample.utilization_percent
                if predictor is None
                else predictor.saturation_percent,
                "timestamp": rfc3339(call.view.now_ns()),
            },
            "enabled": predictor is not None,
        }
    )


def status(call: Call) -> Response:
    """Report whether the predictor is enabled and which models are trained."""
    return json_response(_status(call))


async def predictions(call: Call) -> Response:
    """Forecast one resource for the next hour. ``prediction`` is the value at the hour's end."""
    name = call.query.get("resource")
    if not name and call.body:
        name = text_field(parse_fields(call, Predict.__annotations__), "resource")
    if not name:
        raise missing("Missing resource parameter")
    _check_resource_name(name)
    return json_response(_describe(await require_predictor(call).forecast(name)))


async def train(call: Call) -> Response:
    """Train models now, on all samples or on those of the last ``lookback`` hours."""
    predictor = require_predictor(call)
    fields = parse_fields(call, Train.__annotations__) if call.body.strip() else {}
    names = _requested_resources(call.query.get("resource"), fields)
    lookback_s = _lookback_s(fields.get("lookback"))
    node_id = text_field(fields, "node_id")
    if node_id not in {None, call.view.node_id}:
        raise NotFound(
            f"this is node {call.view.node_id}, not {node_id}; send the request to that node",
            code="member_not_found",
        )
    points = await predictor.points(_SAMPLES_TIMEOUT_S)
    if points < PREDICTOR_POINTS_MIN:
        raise Conflict(
            f"training needs {PREDICTOR_POINTS_MIN} data points, but only {points} exist",
            code="not_enough_points",
            members={"points": points, "needed": PREDICTOR_POINTS_MIN},
        )
    results = []
    for name in names:
        model = await predictor.train(name, lookback_s)
        results.append({"resource": name, "success": True, **_describe_model(model)})
    return json_response(
        {
            "success": True,
            "message": f"Training completed for {','.join(names)}",
            "results": results,
        }
    )


def anomalies(call: Call) -> Response:
    """List load anomalies, newest first. The list is empty if the predictor is disabled."""
    predictor = call.broker.monitoring.predictor
    found = [] if predictor is None else reversed(predictor.anomalies)
    entries = [
        {
            "resource": anomaly.resource,
            "name": anomaly.topic,
            "timestamp": rfc3339(anomaly.at_ns),
            "value": _rounded(anomaly.value),
            "deviation": _rounded(anomaly.deviation),
            "confidence": _rounded(anomaly.confidence),
            "reason": anomaly.reason,
        }
        for anomaly in found
        if not anomaly.topic or rights.may_describe(call.principal, anomaly.topic)
    ]
    return json_response({"anomalies": entries, "enabled": predictor is not None})


async def recommendations(call: Call) -> Response:
    """List scaling advice for each resource with thresholds. Empty if the predictor is disabled."""
    predictor = call.broker.monitoring.predictor
    advice = {} if predictor is None else await predictor.advise()
    entries = [
        {
            "resource": found.resource,
            "current_value": _rounded(found.current),
            "predicted_value": _rounded(found.predicted),
            "recommendation": found.action,
            "confidence": found.confidence,
            "timestamp": rfc3339(found.made_ns),
            "reason": found.reason,
        }
        for found in advice.values()
    ]
    return json_response(
        {
            "node_id": call.view.node_id,
            "recommendations": entries,
            "timestamp": rfc3339(call.view.now_ns()),
            "enabled": predictor is not None,
        }
    )


def require_predictor(call: Call) -> Predictor:
    """Return the predictor. Raises NotAvailable if it is disabled."""
    predictor = call.broker.monitoring.predictor
    if predictor is None:
        raise NotAvailable("the predictor of this node is off (SPRAWL_ENABLE_AI)")
    return predictor


def _status(call: Call) -> dict[str, object]:
    predictor = call.broker.monitoring.predictor
    return {
        "enabled": predictor is not None,
        "models": dict.fromkeys(RESOURCES, False) if predictor is None else predictor.trained,
        "sample_rate": go_duration(SAMPLE_INTERVAL_S),
    }


def _describe(forecast: Forecast) -> dict[str, object]:
    model = forecast.model_info
    return {
        "confidence": model.confidence,
        "prediction": _rounded(forecast.values[-1]),
        "resource": forecast.resource,
        "success": True,
        "horizon_seconds": PREDICTOR_STEPS_COUNT * _STEP_S,
        "lower": _rounded(forecast.lower[-1]),
        "upper": _rounded(forecast.upper[-1]),
        "unit": RESOURCES[forecast.resource].unit,
        "timestamp": rfc3339(forecast.made_ns),
        "step_seconds": _STEP_S,
        "steps": [
            {"prediction": _rounded(value), "lower": _rounded(lower), "upper": _rounded(upper)}
            for value, lower, upper in zip(
                forecast.values, forecast.lower, forecast.upper, strict=True
            )
        ],
        **_describe_model(model),
    }


def _describe_model(model: ModelInfo) -> dict[str, object]:
    return {
        "points": model.points,
        "model": model.model,
        "trained_at": rfc3339(model.trained_ns),
        "backtest": {
            "origins": model.origins,
            "error": _rounded(model.error),
            "naive_error": _rounded(model.naive_error),
        },
    }


def _rounded(value: float) -> float:
    return round(value, 4)


def _requested_resources(query: str | None, fields: dict[str, object]) -> Sequence[str]:
    """Return the distinct resources named in the query and body, or all if none is named."""
    listed = fields.get("resources") or []
    if not isinstance(listed, list) or not all(isinstance(name, str) for name in listed):
        raise invalid_body()
    words = [
        *(query or "").split(","),
        *(text_field(fields, "resource") or "").split(","),
        *listed,
    ]
    names = list(dict.fromkeys(word.strip() for word in words if word.strip()))
    for name in names:
        _check_resource_name(name)
    return names or tuple(RESOURCES)


def _check_resource_name(name: str) -> None:
    if name not in RESOURCES:
        raise InvalidRequest(
            f"unknown resource {name[:64]!r}; valid resources: {', '.join(RESOURCES)}",
            code="invalid_parameter",
        )


def _lookback_s(hours: object) -> int | None:
    if hours is None:
        return None
    is_number = isinstance(hours, int | float) and not isinstance(hours, bool)
    if not is_number or not 0 < hours <= _LOOKBACK_H_MAX:  # type: ignore[operator]
        raise InvalidRequest(
            f"lookback must be hours above 0 and at most {_LOOKBACK_H_MAX}",
            code="invalid_member",
            location="/lookback",
        )
    return int(hours * 3600)  # type: ignore[operator]


def get_thresholds(call: Call) -> Response:
    """Return the scaling thresholds in snake case, and outside ``/api`` in camel case too."""
    thresholds = require_predictor(call).scaling.thresholds
    has_both = not call.url_path.startswith("/api/")
    return json_response(
        thresholds.to_response(rfc3339(thresholds.updated_ns), both_casings=has_both)
    )


def put_thresholds(call: Call) -> Response:
    """Update the scaling thresholds named in the body, atomically."""
    thresholds = require_predictor(call).scaling.thresholds
    thresholds.change(parse_fields(call, _WRITABLE_THRESHOLD_NAMES), call.view.now_ns())
    return json_response({"message": "Thresholds updated successfully", "status": "success"})


async def reload_thresholds(call: Call) -> Response:
    """Reload the scaling thresholds file."""
    await require_predictor(call).scaling.reload()
    return json_response(
        {"message": "Threshold configuration reload triggered", "status": "success"}
    )
