"""Handler for ``GET /v1/node/history``."""

import math
from typing import Final

from starlette.responses import Response

from sprawl.clock import SECOND_NS
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, rfc3339
from sprawl.edge.request.query import choice, integer
from sprawl.errors import NotAvailable
from sprawl.predictor.resources import RESOURCES
from sprawl.predictor.samples import MINUTE, QUARTER, SECOND

STEPS_S: Final = (SECOND, MINUTE, QUARTER)
COUNT_MAX: Final = 3600


def get(call: Call) -> Response:
    """Return the predictor's latest measurements of one resource."""
    resource = choice(call.query, "resource", "message_rate", tuple(RESOURCES))
    step_s = int(choice(call.query, "step_s", str(MINUTE), tuple(map(str, STEPS_S))))
    count = integer(call.query, "count", 60, 1, COUNT_MAX)
    if (predictor := call.broker.predictor) is None:
        raise NotAvailable("load history needs the predictor, which is off (SPRAWL_ENABLE_AI)")
    now_s = call.view.now_ns() // SECOND_NS
    values = predictor.samples.series(resource, step_s, now_s, count)
    return json_response(
        {
            "node_id": call.view.node_id,
            "resource": resource,
            "unit": RESOURCES[resource].unit,
            "start": rfc3339((now_s // step_s - len(values)) * step_s * SECOND_NS),
            "step_s": step_s,
            "values": [None if math.isnan(value) else round(value, 2) for value in values],
        }
    )
