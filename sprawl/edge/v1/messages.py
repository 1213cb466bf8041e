"""Handlers for message lookup and HEAD on a topic. Publishing and reading are native."""

from base64 import b64encode

import orjson
from starlette.responses import Response

from sprawl.broker.find_message import FoundMessage
from sprawl.edge.call import Call
from sprawl.edge.formats import json_response, rfc3339, text_or_base64
from sprawl.edge.query import choice


async def get(call: Call) -> Response:
    """Return one message by id, in the same format as a topic read."""
    form = choice(call.query, "value", "text", ("text", "base64", "json"))
    found = await call.find_message(call.path["id"])
    return json_response(_describe(found, form))


def head(call: Call) -> Response:
    """Check that a topic read would succeed, without returning messages."""
    call.engine.reader(call.path["topic"], call.raw_query, "json", None, call.view.now_ns())
    return Response(media_type="application/json")


def _describe(found: FoundMessage, form: str) -> dict[str, object]:
    stored = found.stored
    key = stored["key"]
    return {
        "id": found.message_id,
        "topic": stored["topic"],
        "partition": found.partition,
        "offset": found.offset,
        "timestamp": rfc3339(stored["timestamp_ms"] * 1_000_000),
        "key": None if key is None else _text(key),
        "headers": _headers(stored["headers"]),
        "content_type": stored["content_type"],
        "ttl_s": stored["ttl_s"] or 0,
        **_value(stored["payload"], form),
        **({"tombstone": True} if stored.get("tombstone") else {}),
    }


def _headers(headers: list[tuple[str | bytes, str | bytes]]) -> dict[str, str]:
    """Convert headers to a dict. As in a topic read, the first of duplicate names wins."""
    pairs = [(_text(name), _text(value)) for name, value in reversed(headers)]
    return dict(pairs)


def _text(value: str | bytes) -> str:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else value


def _value(payload: bytes, form: str) -> dict[str, object]:
    if form == "base64":
        return {"base64": b64encode(payload).decode("ascii")}
    if form == "json":
        try:
            orjson.loads(payload)
        except orjson.JSONDecodeError:
            # As in a topic read, a payload that is not JSON falls back to text or base64.
            return {**text_or_base64(payload)}
        # Re-encoding would round large numbers and fail on deep nesting.
        return {"json": orjson.Fragment(payload)}
    return {**text_or_base64(payload)}
