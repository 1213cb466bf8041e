"""Type and size checks that run before a message is buffered."""

from collections import deque
from collections.abc import KeysView, Mapping, ValuesView
from typing import Final

import msgspec

from sprawl import limits
from sprawl.client._values import plain_text
from sprawl.errors import TooLarge


def to_bytes(data: object, name: str = "data") -> bytes:
    """Encode text as UTF-8 and copy mutable buffers. Raise ``TypeError`` for any other type."""
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes):
        return bytes(data)
    if hasattr(data, "__bytes__"):
        return bytes(data)
    try:
        # bytes(data) would turn the integer 5 into five zero bytes.
        view = memoryview(data)  # type: ignore[arg-type]
    except TypeError:
        view = None
    if view is None or not view.ndim:
        if isinstance(text := plain_text(data), str):
            return text.encode()
        hint = "; pass json= to send a value as JSON" if name == "data" else ""
        if not hint and isinstance(data, int | float):
            hint = "; convert it with str()"
        expected = "str" if name in ("idempotency_key", "content_type") else "bytes or str"
        raise TypeError(f"{name} must be {expected}, not {type(data).__name__}{hint}")
    return view.tobytes()


def _to_json_value(value: object) -> object:
    """Convert a value that msgspec cannot encode. A Pydantic model accepts its result as input."""
    if hasattr(type(value), "model_dump_json"):
        return msgspec.Raw(value.model_dump_json(by_alias=True))  # type: ignore[attr-defined]
    if isinstance(text := plain_text(value), str):
        return text
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, KeysView | ValuesView | deque | range):
        return list(value)
    raise TypeError(f"cannot encode a value of type {type(value).__name__} as JSON")


encode_json: Final = msgspec.json.Encoder(enc_hook=_to_json_value).encode
"""Encode a value, which may contain dataclasses and Pydantic models, as JSON."""


def encode_payload(
    data: object, json: object, content_type: str | None, tombstone: bool = False
) -> tuple[bytes | None, str | None]:
    """Return the payload and content type of a message. A tombstone's payload is None."""
    if tombstone:
        if data is not None or json is not msgspec.UNSET:
            raise TypeError("a tombstone has no data or json")
        return None, content_type
    if json is msgspec.UNSET:
        return to_bytes(data), content_type
    if data is not None:
        raise TypeError("pass either data or json, not both")
    return encode_json(json), content_type or "application/json"


def check_payload(data: bytes | None) -> None:
    """Raise ``TooLarge`` for a payload that no topic accepts."""
    if data is not None and len(data) > limits.PAYLOAD_BYTES_MAX:
        raise TooLarge(
            f"payload of {len(data)} bytes exceeds the limit of {limits.PAYLOAD_BYTES_MAX} bytes"
        )


def metadata_size(key: bytes | None, extra: list[tuple[bytes, bytes]] | None) -> int:
    """Return the size of a key and its ``extra`` headers. Raise ``TooLarge`` for an oversize key."""
    size = 0 if key is None else len(key)
    if size > limits.KEY_BYTES_MAX:
        raise TooLarge(f"key of {size} bytes exceeds the limit of {limits.KEY_BYTES_MAX} bytes")
    for name, value in extra or ():
        size += len(name) + len(value or b"") + 8
    return size
