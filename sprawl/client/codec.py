"""Encode the headers of a record, and name the compression codecs of a batch.

Batches use Apache Kafka's RecordBatch v2 format. ``backend`` encodes and decodes them.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from sprawl import limits
from sprawl.client._values import TextLike, plain_text
from sprawl.client.delay import DELAY_PREFIXES
from sprawl.client.durations import WholeSeconds, to_whole_seconds
from sprawl.client.reserved_headers import (
    CONTENT_TYPE,
    CONTENT_TYPE_CODES,
    IDEMPOTENCY_KEY,
    RESERVED_MAX,
    TTL,
)
from sprawl.client.validation import to_bytes
from sprawl.errors import InvalidRequest, TooLarge

__all__ = [
    "CODECS",
    "CONTENT_TYPE",
    "IDEMPOTENCY_KEY",
    "TTL",
    "headers_of",
]

CODECS: Final[Mapping[str, int]] = {"none": 0, "gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}
"""Kafka's compression codec numbers, by name."""


class RepeatedHeaders(dict[str, bytes]):
    """Headers to publish in which a name repeats. As a dict, it has each name's first value.

    A value of None in ``pairs`` is published as a null header value.
    """

    def __init__(self, pairs: Sequence[tuple[str, bytes | None]]) -> None:
        super().__init__((name, value or b"") for name, value in reversed(pairs))
        self.pairs = pairs


def headers_of(
    headers: Mapping[str, TextLike | bytes] | None,
    content_type: str | None,
    ttl_s: WholeSeconds | None,
    idempotency_key: TextLike | None,
) -> list[tuple[bytes, bytes]] | None:
    """Validate and encode a message's record headers.

    Returns:
        The headers, reserved ones first, or None if there are none.

    Raises:
        TypeError: A value has the wrong type.
        InvalidRequest: A value is out of range or a header name is reserved.
        TooLarge: The headers exceed the count or size limit.
    """
    encoded: list[tuple[bytes, bytes]] = []
    if ttl_s:
        ttl_s = to_whole_seconds(ttl_s)
        _check_type("ttl_s", ttl_s, int)
        if not 0 < ttl_s <= limits.TTL_S_MAX:
            raise InvalidRequest(
                f"ttl_s must be between 0 and {limits.TTL_S_MAX}, not {ttl_s}",
                code="invalid_parameter",
            )
        encoded.append((TTL, ttl_s.to_bytes(4, "big")))
    if idempotency_key is not None:
        encoded.append((IDEMPOTENCY_KEY, _encode_idempotency_key(idempotency_key)))
    if content_type is not None:
        encoded.append((CONTENT_TYPE, _encode_content_type(content_type)))
    if headers:
        encoded += _encode_user_headers(headers)
    return encoded or None


def _check_type(name: str, value: object, expected: type) -> None:
    if not isinstance(value, expected):
        is_number = expected is str and isinstance(value, int | float)
        hint = "; convert it with str()" if is_number else ""
        raise TypeError(f"{name} must be {expected.__name__}, not {type(value).__name__}{hint}")


def _encode_idempotency_key(text: TextLike) -> bytes:
    text = plain_text(text)
    _check_type("idempotency_key", text, str)
    key = str(text).encode()
    if not 1 <= len(key) <= limits.IDEMPOTENCY_KEY_BYTES_MAX:
        raise InvalidRequest(
            f"idempotency key has {len(key)} bytes, expected 1 to "
            f"{limits.IDEMPOTENCY_KEY_BYTES_MAX}",
            code="invalid_parameter",
        )
    return key


def _encode_content_type(text: str) -> bytes:
    text = plain_text(text)
    _check_type("content_type", text, str)
    if not (text.isascii() and text.isprintable()) or not (
        1 <= len(text) <= limits.CONTENT_TYPE_BYTES_MAX
    ):
        raise InvalidRequest(
            f"content type {text[:80]!r} must be printable ASCII with a length of 1 to "
            f"{limits.CONTENT_TYPE_BYTES_MAX}",
            code="invalid_parameter",
        )
    return CONTENT_TYPE_CODES.get(text) or text.encode()


def _encode_user_headers(headers: Mapping[str, TextLike | bytes]) -> list[tuple[bytes, bytes]]:
    encoded: list[tuple[bytes, Any]] = []
    is_repeated = isinstance(headers, RepeatedHeaders)
    for name, value in headers.pairs if isinstance(headers, RepeatedHeaders) else headers.items():
        _check_type("header name", name, str)
        raw = name.encode()
        is_null = value is None and is_repeated
        data = b"" if is_null else to_bytes(value, "header value")
        if len(raw) <= 1 and (
            raw[0] <= RESERVED_MAX if raw else not data.startswith(DELAY_PREFIXES)
        ):
            raise InvalidRequest(
                f"header name {name!r} is empty or reserved", code="invalid_header"
            )
        encoded.append((raw, None if is_null else data))
    size = sum(len(name) + len(value or b"") for name, value in encoded)
    if len(encoded) > limits.RECORD_HEADERS_COUNT_MAX or size > limits.RECORD_HEADERS_BYTES_MAX:
        raise TooLarge(
            f"{len(encoded)} headers totalling {size} bytes exceed the limit of "
            f"{limits.RECORD_HEADERS_COUNT_MAX} headers or {limits.RECORD_HEADERS_BYTES_MAX} bytes"
        )
    return encoded
