"""Handler for ``GET /messages/{id}``."""

from starlette.responses import Response

from sprawl.client.timestamps import format_timestamp
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, text_or_base64


async def get(call: Call) -> Response:
    """Return one message by its broker-assigned or publisher-assigned id."""
    asked = call.path["id"]
    found = await call.find_message(asked)
    stored = found.stored
    return json_response(
        {
            "id": asked,
            "topic": stored["topic"],
            **text_or_base64(stored["payload"]),
            "timestamp": format_timestamp(stored["timestamp_ms"]),
            "ttl": stored["ttl_s"] or 0,
            "partition": found.partition,
            "offset": found.offset,
            "storage_tier": found.tier,
            "message_id": found.message_id,
        }
    )
