"""Map a message's headers, key and content type to the HTTP headers of a webhook request.

Each of them either arrives in a form that the receiver can decode, or is reported in
``sprawl-omitted-headers``. CloudEvents are translated from the Kafka binding to the HTTP binding.
"""

import re
from base64 import b64decode
from collections.abc import Mapping
from enum import IntEnum
from itertools import islice
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from sprawl.limits import CONTENT_TYPE_BYTES_MAX, KEY_BYTES_MAX, RECORD_HEADERS_BYTES_MAX

HEADER_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+", re.ASCII)

_PRINTABLE_ASCII: Final = "".join(map(chr, range(0x20, 0x7F)))
_VALUE_SAFE_CHARS: Final = _PRINTABLE_ASCII.replace("%", "")
# Characters that the CloudEvents HTTP binding does not percent-encode.
_ATTRIBUTE_SAFE_CHARS: Final = "".join(c for c in _PRINTABLE_ASCII if c not in ' "%')
_VERBATIM_VALUE_PATTERN: Final = re.compile(rb"[!-~]([ -~]*[!-~])?")
_STRAY_PERCENT_PATTERN: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_KAFKA_ATTRIBUTE_PATTERN: Final = re.compile(r"ce_[a-z0-9]+")
_CONTENT_TYPE_HEADERS: Final = ("content-type", "ce_datacontenttype", "ce-datacontenttype")
_BROKER_PREFIXES: Final = ("dead-letter-", "redrive-")
_TRACE_HEADERS: Final = frozenset({"traceparent", "tracestate"})

# A Kafka record can have millions of headers. Those beyond this number are only counted.
_EXAMINED_HEADERS_MAX: Final = 1_000
_OMITTED_NAMES_BYTES_MAX: Final = 512
# The source of the fields that carry the key. Message headers are identified by their position.
_KEY: Final = -1


class _Priority(IntEnum):
    """The order in which fields use the available space."""

    PROTOCOL = 0
    BROKER = 1
    KEY = 2
    APPLICATION = 3


class _Field(NamedTuple):
    """An HTTP header that carries the key or the message header at position ``source``."""

    priority: _Priority
    source: int
    name: str
    value: str


def encode_message_headers(
    message: Mapping[str, Any], topic: str, *, bytes_max: int, count_max: int
) -> dict[str, str]:
    """Return the HTTP headers that describe a message.

    The limits apply to the message's key and headers. They exclude the content type, the generated
    CloudEvents attributes and the report of omissions, which have a small maximum size.
    """
    pairs = message.get("header_list") or message.get("headers", {}).items()
    headers = [(name, _decode(value)) for name, value in islice(pairs, _EXAMINED_HEADERS_MAX)]
    content_type = _find_content_type(message, headers)
    # Structured and batched events carry their attributes in the body.
    is_binary_mode = not content_type.lower().startswith("application/cloudevents")
    fields: list[_Field] = []
    seen_names: set[str] = set()
    for source, (name, value) in enumerate(headers):
        lower = name.lower()
        if value is not None and HEADER_NAME_PATTERN.fullmatch(name) and lower not in seen_names:
            seen_names.add(lower)
            fields.append(_header_field(source, lower, value, is_binary_mode=is_binary_mode))
    omitted = {source: name for source, (name, _) in enumerate(headers)}
    if "key" in message or "key_base64" in message:
        is_taken = any(field.name == "ce-partitionkey" for field in fields)
        fields.append(_key_field(message, as_attribute=is_binary_mode and not is_taken))
        omitted = {_KEY: "sprawl-key", **omitted}

    selected: dict[str, str] = {}
    for field in sorted(fields):
        size = line_bytes(field.name, field.value)
        if field.name not in selected and size <= bytes_max and len(selected) < count_max:
            selected[field.name] = field.value
            bytes_max -= size
            del omitted[field.source]
    unexamined_count = len(pairs) - len(headers) + message.get("omitted_headers", 0)
    if omitted_count := len(omitted) + unexamined_count:
        selected["sprawl-omitted-headers"] = f"{omitted_count}"
        selected["sprawl-omitted-names"] = _list_names(list(omitted.values()))
    if content_type:
        selected["content-type"] = content_type
    # The publisher's CloudEvents attributes override the generated ones.
    return _generated_attributes(message, topic) | selected if is_binary_mode else selected


def fits_http_publish(message: Mapping[str, Any]) -> bool:
    """Return whether the key and headers are within the size limits of an HTTP publish."""
    headers_bytes = sum(
        len(name) + len(_decode(value) or b"")
        for name, value in islice(message.get("headers", {}).items(), _EXAMINED_HEADERS_MAX)
        if not name.startswith(_BROKER_PREFIXES)
    )
    key = message.get("key") or message.get("key_base64", "")
    return headers_bytes <= RECORD_HEADERS_BYTES_MAX and len(key) <= KEY_BYTES_MAX


def line_bytes(name: str, value: str) -> int:
    """Return the size of a header line, including the separator and the line break."""
    return len(name) + len(value) + 4


def _decode(value: str | Mapping[str, str] | None) -> bytes | None:
    if value is None:
        return None
    return value.encode() if isinstance(value, str) else b64decode(value["base64"])


def _find_content_type(message: Mapping[str, Any], headers: list[tuple[str, bytes | None]]) -> str:
    """Return the message's content type, which Kafka producers put in a header, or ``""``."""
    if "content_type" in message:
        return quote(message["content_type"], safe=_PRINTABLE_ASCII)
    for wanted in _CONTENT_TYPE_HEADERS:
        for name, value in headers:
            if value and name.lower() == wanted and len(value) <= CONTENT_TYPE_BYTES_MAX:
                media_type = value.strip()
                if _VERBATIM_VALUE_PATTERN.fullmatch(media_type):
                    return media_type.decode()
    return ""


def _generated_attributes(message: Mapping[str, Any], topic: str) -> dict[str, str]:
    return {
        "ce-specversion": "1.0",
        "ce-id": message["id"],
        "ce-source": f"/v1/topics/{topic}",
        "ce-type": "sprawl.message",
        "ce-time": message["timestamp"],
    }


def _key_field(message: Mapping[str, Any], *, as_attribute: bool) -> _Field:
    is_text = "key" in message
    key = message["key"].encode() if is_text else b64decode(message["key_base64"])
    name = "ce-partitionkey" if as_attribute and is_text else "sprawl-key"
    return _Field(_Priority.KEY, _KEY, name, quote(key, safe=_ATTRIBUTE_SAFE_CHARS))


def _header_field(source: int, name: str, value: bytes, *, is_binary_mode: bool) -> _Field:
    """Return the HTTP header that carries one message header, whose ``name`` is in lower case."""
    if name in _TRACE_HEADERS and _VERBATIM_VALUE_PATTERN.fullmatch(value):
        return _Field(_Priority.PROTOCOL, source, name, value.decode())
    # The HTTP binding forbids ce-datacontenttype, and makes receivers reject invalid UTF-8.
    if name.startswith(("ce-", "ce_")) and name not in _CONTENT_TYPE_HEADERS and _is_utf8(value):
        if name.startswith("ce-"):
            # An HTTP publish stores the attribute as it was sent, so it is already encoded.
            text = _STRAY_PERCENT_PATTERN.sub("%25", _percent_encode(value, _PRINTABLE_ASCII))
            return _Field(_Priority.PROTOCOL, source, name, text)
        if is_binary_mode and value and _KAFKA_ATTRIBUTE_PATTERN.fullmatch(name):
            text = quote(value, safe=_ATTRIBUTE_SAFE_CHARS)
            return _Field(_Priority.PROTOCOL, source, f"ce-{name[3:]}", text)
    priority = _Priority.BROKER if name.startswith(_BROKER_PREFIXES) else _Priority.APPLICATION
    return _Field(
        priority, source, f"sprawl-header-{name}", _percent_encode(value, _VALUE_SAFE_CHARS)
    )


def _percent_encode(value: bytes, safe_chars: str) -> str:
    """Percent-encode a value, including a space at either end, which HTTP parsers would strip."""
    text = quote(value, safe=safe_chars)
    if text.startswith(" "):
        text = f"%20{text[1:]}"
    return f"{text[:-1]}%20" if text.endswith(" ") else text


def _is_utf8(value: bytes) -> bool:
    try:
        value.decode()
    except UnicodeDecodeError:
        return False
    return True


def _list_names(names: list[str]) -> str:
    """Join as many percent-encoded names as fit, without duplicates."""
    listed, bytes_left = [], _OMITTED_NAMES_BYTES_MAX
    for name in dict.fromkeys(names):
        encoded = quote(name[:_OMITTED_NAMES_BYTES_MAX], safe="")
        if 0 < len(encoded) < bytes_left:
            listed.append(encoded)
            bytes_left -= len(encoded) + 1
    return ",".join(listed)
