"""``/ai/thresholds`` and ``/api/v1/ai/thresholds``: when to scale.

In: calls. Out: the thresholds, in both casings on the first path and in snake case on the second. Invariant: a
change is taken as a whole or not at all.
"""

from starlette.responses import Response

from sprawl.edge.call import Call
from sprawl.edge.formats import json_response, rfc3339
from sprawl.edge.legacy.bodies import members_of
from sprawl.edge.legacy.predictor import running


def get(call: Call) -> Response:
    """All of them."""
    thresholds = running(call).scaling.thresholds
    has_both = not call.url_path.startswith("/api/")
    return json_response(thresholds.shown(rfc3339(thresholds.updated_ns), both_casings=has_both))


def put(call: Call) -> Response:
    """Changes those that the body names."""
    thresholds = running(call).scaling.thresholds
    thresholds.change(members_of(call.body), call.view.now_ns())
    return json_response({"message": "Thresholds updated successfully", "status": "success"})


async def reload(call: Call) -> Response:
    """Reads the thresholds file again."""
    await running(call).scaling.reload()
    return json_response(
        {"message": "Threshold configuration reload triggered", "status": "success"}
    )
