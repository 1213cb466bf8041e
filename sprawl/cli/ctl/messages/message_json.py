"""Convert between messages and the JSON objects that ``sub`` prints and ``pub --ndjson`` reads."""

import base64
import math
import re
import time
from datetime import datetime
from typing import Annotated, Final

import msgspec
from msgspec import UNSET, UnsetType

from sprawl.client import LeasedMessage, Message, Outgoing
from sprawl.client.codec import RepeatedHeaders
from sprawl.client.delay import DELAY_HEADER, DELAY_PREFIXES, with_delay
from sprawl.client.timestamps import format_timestamp
from sprawl.client.validation import to_bytes
from sprawl.errors import InvalidRequest
from sprawl.limits import RECORD_HEADERS_SHOWN_MAX

_BATCH_START_REGEX: Final = re.compile(
    rb'\s*(\{\s*"messages"\s*:\s*)?\[\s*\{\s*"(payload|json|base64|(?(1)(key|headers)|(?!)))"'
)
_SECOND_OBJECT_LINE_REGEX: Final = re.compile(rb"\s*\{[^\r\n]*\}[ \t]*[\r\n]\s*\{")
# A surrogate pair, a lone surrogate, or the start of any other escape.
_ESCAPE_REGEX: Final = re.compile(
    rb"\\ud[89ab][0-9a-f]{2}\\ud[c-f][0-9a-f]{2}|(\\ud[89a-f][0-9a-f]{2})|\\.", re.IGNORECASE
)
_SURROGATE_START_REGEX: Final = re.compile(rb"\\u[dD][89a-fA-F]")


def message_row(message: Message) -> dict[str, object]:
    """Convert a message to the JSON representation used by the HTTP API."""
    fields: dict[str, object] = {
        "id": message.id,
        "topic": message.topic,
        "partition": message.partition,
        "offset": message.offset,
        "timestamp": format_timestamp(message.timestamp_ms),
    }
    if message.key is not None:
        fields |= _text_or_base64("key", "key_base64", message.key)
    if message.raw_headers:
        headers: dict[str, object] = {}
        for name, value in message.raw_headers:
            headers.setdefault(name.decode(errors="backslashreplace"), _header_value(value))
        fields["headers"] = headers
    if message.null_headers or len(dict(message.raw_headers)) < len(message.raw_headers):
        fields["header_list"] = [
            [name.decode(errors="backslashreplace"), None if data is None else _header_value(data)]
            for name, data in message.header_list
        ]
    if message.content_type is not None:
        fields["content_type"] = message.content_type
    if message.due_ms is not None:
        fields["at"] = format_timestamp(message.due_ms)
    if message.ttl_s:
        fields["ttl_s"] = message.ttl_s
    if message.expires_ms is not None:
        fields["expires"] = format_timestamp(message.expires_ms)
    if isinstance(message, LeasedMessage):
        fields["attempt"] = message.attempt
        if message.job_id != message.id:
            fields["job_id"] = message.job_id
    if message.is_tombstone:
        fields["tombstone"] = True
    return fields | _text_or_base64("payload", "base64", message.data)


def _header_value(value: bytes) -> object:
    """Return the value as text, or as ``{"base64": ...}`` if it is not UTF-8."""
    encoded = _text_or_base64("text", "base64", value)
    return encoded.get("text", encoded)


def _text_or_base64(name: str, binary_name: str, data: bytes) -> dict[str, object]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {binary_name: base64.b64encode(data).decode()}


class _Binary(msgspec.Struct, forbid_unknown_fields=True):
    base64: bytes


class _MessageObject(msgspec.Struct, forbid_unknown_fields=True):
    """The fields of a message in a publish request, and those in a read response."""

    payload: str | None = None
    json: msgspec.Raw = msgspec.Raw()
    base64: bytes | None = None
    tombstone: bool | None = None
    key: str | None = None
    key_base64: bytes | None = None
    headers: dict[str, str | _Binary | None] | None = None
    header_list: list[tuple[str, str | _Binary | None]] | None = None
    content_type: str | None = None
    ttl_s: Annotated[float, msgspec.Meta(ge=0)] | None = None
    idempotency_key: str | None = None
    delay_s: float | None = None
    at: str | None = None
    id: object = UNSET
    partition: object = UNSET
    offset: object = UNSET
    timestamp: object = UNSET
    topic: object = UNSET
    attempt: object = UNSET
    lease_until: object = UNSET
    ack_id: object = UNSET
    job_id: object = UNSET
    redelivered: object = UNSET
    confirm_start: object = UNSET
    reply_in_ack: object = UNSET
    original_idempotency_key: object = UNSET
    original_idempotency_key_base64: object = UNSET
    expires: Annotated[datetime, msgspec.Meta(tz=True)] | UnsetType = UNSET


_DECODER: Final = msgspec.json.Decoder(_MessageObject)
# The fields that a node adds to a message that it returns. The first four are always present.
_ASSIGNED_FIELDS: Final = (
    "id", "partition", "offset", "timestamp", "topic", "attempt", "lease_until", "ack_id", "expires",
    "original_idempotency_key", "original_idempotency_key_base64", "job_id", "redelivered",
    "confirm_start", "reply_in_ack",
)  # fmt: skip


def parse_message(line: bytes, defaults: Outgoing) -> Outgoing | None:
    """Parse a message object. ``defaults`` supplies the metadata that it lacks.

    A copy gets the rest of its original's TTL. Returns None if that has ended.

    Raises:
        InvalidRequest: The line is not a valid message object.
    """
    masked = mask_lone_surrogates(line)
    try:
        fields = _DECODER.decode(masked)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise _invalid(str(error)) from None
    if masked != line:
        fields.json = msgspec.Raw(_unmask_json(line, masked, bytes(fields.json)))
    assigned = [
        name for name in _ASSIGNED_FIELDS if not isinstance(getattr(fields, name), UnsetType)
    ]
    if assigned and assigned[:4] != list(_ASSIGNED_FIELDS[:4]):
        # Outside a read's output, an id or a partition is meant to have an effect.
        raise _invalid(f"Object contains unknown field `{assigned[0]}`")
    if fields.ttl_s is not None and not fields.ttl_s.is_integer():
        raise _invalid(f"ttl_s must be a whole number of seconds, not {fields.ttl_s}")
    ttl_s = defaults.ttl_s if fields.ttl_s is None else int(fields.ttl_s)
    if fields.ttl_s and isinstance(fields.expires, datetime):
        ttl_s = min(int(fields.ttl_s), math.ceil(fields.expires.timestamp() - time.time()))
        if ttl_s <= 0:
            return None
    keys = (fields.key, fields.key_base64, defaults.key)
    json_type = "application/json" if fields.json else None
    return Outgoing(
        data=_value_of(fields),
        tombstone=bool(fields.tombstone),
        key=next((key for key in keys if key is not None), None),
        headers=_headers_of(fields, defaults),
        content_type=fields.content_type or defaults.content_type or json_type,
        ttl_s=ttl_s,
        idempotency_key=fields.idempotency_key,
    )


def mask_lone_surrogates(line: bytes) -> bytes:
    """Replace each escaped half of a surrogate pair with an escape of the same length.

    JSON allows them, and JavaScript writes one when it cuts a string. The decoder rejects them.
    """
    if not _SURROGATE_START_REGEX.search(line):
        return line
    return _ESCAPE_REGEX.sub(lambda found: rb"\ufffd" if found[1] else found[0], line)


def _unmask_json(line: bytes, masked: bytes, value: bytes) -> bytes:
    """Return the original text of the ``json`` field, which must have all lone surrogates."""
    start = masked.find(value) if value else -1
    while start >= 0:
        end = start + len(value)
        if line[:start] == masked[:start] and line[end:] == masked[end:]:
            return line[start:end]
        start = masked.find(value, end)
    raise _invalid("a string has half of a surrogate pair, which UTF-8 cannot encode; use base64")


def _value_of(fields: _MessageObject) -> bytes | str | None:
    candidates = (fields.payload, bytes(fields.json) or None, fields.base64)
    values = [value for value in candidates if value is not None]
    if fields.tombstone:
        if any(values):
            raise _invalid("a tombstone has no payload, json or base64")
        return None
    if len(values) != 1:
        raise _invalid(f"expected one of payload, json and base64, found {len(values)}")
    return values[0]


def _headers_of(fields: _MessageObject, defaults: Outgoing) -> RepeatedHeaders:
    listed = fields.header_list
    if listed is None:
        listed = [pair for pair in (fields.headers or {}).items() if pair[1] is not None]
    # A delay is a header too, which JSON shows as a field.
    if len(listed) + (fields.at is not None) >= RECORD_HEADERS_SHOWN_MAX:
        raise _invalid(
            f"its headers may be incomplete, because JSON shows at most {RECORD_HEADERS_SHOWN_MAX}; "
            "copy the topic with `sprawlctl mirror`"
        )
    pairs = [(name, _header_bytes(value)) for name, value in listed]
    if any(
        name == DELAY_HEADER and data and data.startswith(DELAY_PREFIXES) for name, data in pairs
    ):
        raise _invalid("a header with an empty name has the value of a delay; use delay_s or at")
    names = {name for name, _ in listed if name != DELAY_HEADER}
    added = with_delay(defaults.headers, fields.delay_s, fields.at) or {}
    pairs += [(name, _header_bytes(value)) for name, value in added.items() if name not in names]
    return RepeatedHeaders(pairs)


def _header_bytes(value: object) -> bytes | None:
    if isinstance(value, _Binary):
        return value.base64
    return None if value is None else to_bytes(value, "header value")


def is_printed_message(line: bytes) -> bool:
    """Return whether ``line`` is a message as ``sub -o ndjson`` prints it."""
    try:
        fields = _DECODER.decode(line)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return False
    return all(getattr(fields, name) is not UNSET for name in _ASSIGNED_FIELDS[:4])


def batch_advice(payload: bytes) -> str | None:
    """Return how to publish ``payload`` as several messages, if it resembles several."""
    payload = payload.removeprefix(b"\xef\xbb\xbf")
    if match := _BATCH_START_REGEX.match(payload):
        return f"pipe it through `jq -c '{'.messages' if match[1] else '.'}[]'` and use --ndjson"
    if match := _SECOND_OBJECT_LINE_REGEX.match(payload):
        first_line = match[0][:-1]
        return "use --ndjson" if is_printed_message(first_line) else "use --lines"
    return None


def _invalid(detail: str) -> InvalidRequest:
    return InvalidRequest(detail, code="invalid_member")
