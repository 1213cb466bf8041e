"""Handlers for message lookup and HEAD on a topic. Publishing and reading are native."""

from base64 import b64encode

import orjson
from starlette.responses import Response

from sprawl.broker.messages.lookup import FoundMessage
from sprawl.client.timestamps import format_timestamp
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response, text_or_base64
from sprawl.edge.request.query import choice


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
    key, headers = stored["key"], _headers(stored["headers"])
    nulls = set(stored.get("null_headers", ()))
    pairs = [(name, None if at in nulls else value) for at, (name, value) in enumerate(headers)]
    return {
        "id": found.message_id,
        "topic": stored["topic"],
        "partition": found.partition,
        "offset": found.offset,
        "timestamp": format_timestamp(stored["timestamp_ms"]),
        **({"key": None, "key_base64": _base64(key)} if isinstance(key, bytes) else {"key": key}),
        # As in a topic read, the first of duplicate names wins.
        "headers": dict(reversed(headers)),
        **({"header_list": pairs} if nulls or len(dict(headers)) < len(headers) else {}),
        "content_type": stored["content_type"],
        "ttl_s": stored["ttl_s"] or 0,
        **_value(stored["payload"], form),
        **({"tombstone": True} if stored.get("tombstone") else {}),
    }


def _headers(headers: list[tuple[str | bytes, str | bytes]]) -> list[tuple[str, object]]:
    """Convert headers to JSON values. The engine returns bytes only for what is not UTF-8."""
    return [
        (
            name if isinstance(name, str) else name.decode("utf-8", "replace"),
            value if isinstance(value, str) else {"base64": _base64(value)},
        )
        for name, value in headers
    ]


def _base64(data: bytes) -> str:
    return b64encode(data).decode("ascii")


def _value(payload: bytes, form: str) -> dict[str, object]:
    if form == "base64":
        return {"base64": _base64(payload)}
    if form == "json":
        try:
            orjson.loads(payload)
        except orjson.JSONDecodeError:
            # As in a topic read, a payload that is not JSON falls back to text or base64.
            return {**text_or_base64(payload)}
        # Re-encoding would round large numbers and fail on deep nesting.
        return {"json": orjson.Fragment(payload)}
    return {**text_or_base64(payload)}
