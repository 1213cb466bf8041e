"""Encode the version-independent result of a handler as one version of a response."""

from collections.abc import Mapping
from datetime import timedelta
from io import SEEK_CUR, BytesIO
from typing import Any, Final

from kio.index import load_response_schema
from kio.serial import entity_writer
from kio.serial.writers import write_unsigned_varint
from kio.static.primitive import uvarint

from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.schema import Field, fields_of

PADDING: Final = "padding_bytes"
"""The key of the number of bytes to add to a flexible response, as a tagged field that clients skip."""
_PADDING_TAG: Final = 127
_EMPTY: Final[dict[str | type, object]] = {
    "string": "",
    "bytes": b"",
    "bool": False,
    "error_code": ErrorCode.none,
    "timedelta_i32": timedelta(0),
    "timedelta_i64": timedelta(0),
}


def encode_response(
    key: int, version: int, correlation_id: int, values: Mapping[str, Any]
) -> bytes:
    """Encode a response frame, including its length prefix."""
    return encode_frame(
        load_response_schema(key, version), {"correlation_id": correlation_id}, values
    )


def encode_frame(schema: Any, header: Mapping[str, Any], body: Mapping[str, Any]) -> bytes:
    """Encode a message. Unknown keys are dropped, and missing fields are default or empty."""
    out = BytesIO()
    for struct, values in ((schema.__header_schema__, header), (schema, body)):
        entity_writer(struct)(out, _build(struct, values))
    if schema.__flexible__ and (size := body.get(PADDING)):
        out.seek(-1, SEEK_CUR)  # the count of tagged fields, which is 0
        for number in (1, _PADDING_TAG, size):
            write_unsigned_varint(out, uvarint(number))
        out.write(bytes(size))
    return out.tell().to_bytes(4) + out.getvalue()


def _build(struct: type, values: Mapping[str, Any]) -> Any:
    given = (one for one in fields_of(struct) if one.name in values or not one.has_default)
    return struct(**{one.name: _convert(one, values.get(one.name)) for one in given})


def _convert(field: Field, value: Any) -> Any:
    if value is None and field.is_nullable:
        return None
    if isinstance(kind := field.kind, type):
        if field.is_array:
            return tuple(_build(kind, item) for item in value or ())
        return _build(kind, value or {})
    if field.is_array:
        return tuple(value or ())
    return _EMPTY.get(kind, 0) if value is None else value
