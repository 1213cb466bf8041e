"""Encode Kombu messages as JSON, in the layout of Kombu's Redis transport."""

import base64
import json
import math
import time
from datetime import UTC, datetime
from typing import Any, Final, Literal
from uuid import UUID

from kombu import Message
from kombu.utils.json import dumps, loads

from sprawl.errors import InvalidRequest
from sprawl.limits import DELAY_S_MAX, IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX, TTL_S_MAX

Envelope = dict[str, Any]
"""A message's ``body``, ``content-type``, ``content-encoding``, ``headers`` and ``properties``."""
Kind = Literal["task", "event", "control", "other"]
KEY_PROPERTY: Final = "MessageGroupId"
"""The property that has a message's key, as in Kombu's SQS transport."""

# The margin allows for clock skew. The worker waits for the rest of a longer delay.
_DELAY_S_MAX: Final = DELAY_S_MAX - 86_400
# msgspec is faster, but version 0.18 decodes some integers above 64 bits incorrectly.
_DECODER: Final = json.JSONDecoder()


def encode(envelope: Envelope, exchange: str, routing_key: str) -> bytes:
    """Serialize a message. A text body stays readable, and a binary one becomes base64."""
    body, encoding = envelope["body"], "utf-8"
    if not isinstance(body, str):
        body, encoding = base64.b64encode(body).decode(), "base64"
    properties = envelope["properties"] | {
        "body_encoding": encoding,
        "delivery_info": {"exchange": exchange, "routing_key": routing_key},
    }
    text: str = dumps(envelope | {"body": body, "properties": properties})
    return text.encode()


def decode(data: bytes, channel: object, tag: int, *, is_redelivery: bool) -> Message:
    """Deserialize a message. Raise ``ValueError`` if ``data`` is not an envelope."""
    try:
        # Kombu's decoder calls a hook for every object, but changes only those with this key.
        envelope = loads(data) if b'"__type__"' in data else _DECODER.decode(data.decode())
        body, properties = envelope["body"], envelope["properties"]
        is_binary = properties.get("body_encoding") == "base64"
        return Message(
            body=base64.b64decode(body) if is_binary else body.encode(),
            channel=channel,
            delivery_tag=tag,
            content_type=envelope.get("content-type"),
            content_encoding=envelope.get("content-encoding"),
            headers=envelope.get("headers"),
            properties=properties,
            delivery_info=properties["delivery_info"] | {"redelivered": is_redelivery},
        )
    except Exception as error:  # Kombu's JSON decoder runs the application's type hooks.
        raise ValueError(f"not a Kombu message ({type(error).__name__})") from error


def kind_of(envelope: Envelope) -> Kind:
    """Classify a message by the headers that Celery sets, because exchanges can be renamed."""
    headers = envelope["headers"]
    if "task" in headers:
        return "task"
    if "clock" in headers and ("ticket" in headers or "expires" in headers):
        return "control"
    return "event" if headers.keys() == {"hostname"} else "other"


def task_id_of(envelope: Envelope) -> str | None:
    """Return a task's id, or None for another message or an id that is too long for a lookup."""
    headers = envelope["headers"]
    if "task" not in headers or not headers.get("id"):
        return None
    task_id = str(headers["id"])
    fits = task_id.isprintable() and len(task_id.encode()) <= IDEMPOTENCY_KEY_BYTES_MAX
    return task_id if fits else None


def due_time(envelope: Envelope) -> datetime | None:
    """Return when to deliver a task with a future ``eta``, or None to deliver it now."""
    headers = envelope["headers"]
    if not headers.get("eta") or "task" not in headers:
        return None
    try:
        eta = datetime.fromisoformat(headers["eta"])
    except TypeError, ValueError:
        return None  # The worker reports the invalid value.
    now_s = time.time()
    # Only the worker knows the time zone of a naive time.
    if eta.tzinfo is None or eta.timestamp() <= now_s:
        return None
    return datetime.fromtimestamp(min(eta.timestamp(), now_s + _DELAY_S_MAX), UTC)


def key_of(envelope: Envelope) -> bytes | None:
    """Return a message's key. Raise ``InvalidRequest`` if its property cannot be one."""
    value = envelope["properties"].get(KEY_PROPERTY)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, str | int | UUID):
        raise InvalidRequest(
            f"{KEY_PROPERTY} must be a string, an integer or a UUID, not {type(value).__name__}",
            code="invalid_parameter",
        )
    # A member of a string enum has the key of its value, which is what a retry sees.
    key = (value if isinstance(value, str) else format(value)).encode(errors="surrogatepass")
    if len(key) > KEY_BYTES_MAX:
        raise InvalidRequest(
            f"{KEY_PROPERTY} has {len(key)} bytes; shorten it to {KEY_BYTES_MAX} or less",
            code="invalid_parameter",
        )
    return key or None


def stored_ttl_s(data: bytes) -> int | None:
    """Return the TTL of a serialized message, or None if it has none or is malformed."""
    if b'"expiration"' not in data:
        return None
    try:
        return ttl_s(json.loads(data))
    except ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError:
        return None


def ttl_s(envelope: Envelope) -> int | None:
    """Return a message's TTL. A task has none, because a worker must record that it expired."""
    expiration_ms = envelope["properties"].get("expiration")
    if expiration_ms is None or "task" in envelope["headers"]:
        return None
    return min(max(math.ceil(int(expiration_ms) / 1000), 1), TTL_S_MAX)
