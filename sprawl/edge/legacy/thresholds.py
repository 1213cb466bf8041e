"""Handlers for the scaling thresholds at ``/ai/thresholds`` and ``/api/v1/ai/thresholds``."""

from typing import Final

from starlette.responses import Response

from sprawl.edge.legacy.bodies import parse_fields
from sprawl.edge.legacy.predictor import require_predictor
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339
from sprawl.predictor.thresholds import ROWS

_WRITABLE: Final = {name for row in ROWS.values() for name in (row.name, row.camel)}


def get(call: Call) -> Response:
    """Return the scaling thresholds in snake case, and outside ``/api`` in camel case too."""
    thresholds = require_predictor(call).scaling.thresholds
    has_both = not call.url_path.startswith("/api/")
    return json_response(
        thresholds.to_response(rfc3339(thresholds.updated_ns), both_casings=has_both)
    )


def put(call: Call) -> Response:
    """Update the scaling thresholds named in the body, atomically."""
    thresholds = require_predictor(call).scaling.thresholds
    thresholds.change(parse_fields(call, _WRITABLE), call.view.now_ns())
    return json_response({"message": "Thresholds updated successfully", "status": "success"})


async def reload(call: Call) -> Response:
    """Reload the scaling thresholds file."""
    await require_predictor(call).scaling.reload()
    return json_response(
        {"message": "Threshold configuration reload triggered", "status": "success"}
    )
