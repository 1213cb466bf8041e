"""Decode requests into kio's message classes, and encode responses from them.

kio's own reader allocates an array from its declared length, which aborts the process if the memory
is not available. It also rejects unknown tagged fields, which a broker must skip.

A handler's result is independent of the version. The encoder takes the fields that the requested
version has.
"""

import dataclasses
from collections.abc import Mapping
from datetime import timedelta
from functools import cache
from io import SEEK_CUR, BytesIO
from struct import Struct
from types import UnionType
from typing import Any, Final, NamedTuple, get_args, get_origin
from uuid import UUID

from kio.index import load_request_schema, load_response_schema
from kio.serial import entity_writer
from kio.serial.writers import write_unsigned_varint
from kio.static.primitive import uvarint

from sprawl.kafka.errors import ErrorCode, ProtocolError, TooManyItems
from sprawl.limits import KAFKA_REQUEST_ITEMS_MAX

_NUMBER_LAYOUTS: Final = {
    "bool": Struct("?"),
    "int8": Struct("b"),
    "int16": Struct(">h"),
    "uint16": Struct(">H"),
    "int32": Struct(">i"),
    "int64": Struct(">q"),
    "float64": Struct(">d"),
    "timedelta_i32": Struct(">i"),
    "timedelta_i64": Struct(">q"),
}
# Clients send the largest int64 for "forever", which a timedelta cannot hold.
_DURATION_MS_MAX: Final = 2**50
_STRING_BYTES_MAX: Final = 2**15 - 1

PADDING: Final = "padding_bytes"
"""The key of the number of bytes to add to a flexible response, as a tagged field that clients skip."""
_PADDING_TAG: Final = 127
_EMPTY_VALUES: Final[dict[str | type, object]] = {
    "string": "",
    "bytes": b"",
    "bool": False,
    "error_code": ErrorCode.none,
    "timedelta_i32": timedelta(0),
    "timedelta_i64": timedelta(0),
}


class Field(NamedTuple):
    """One field of a message. ``kind`` is a Kafka primitive type or the class of a nested struct."""

    name: str
    kind: str | type
    is_array: bool
    is_nullable: bool
    is_tagged: bool
    has_default: bool


@cache
def fields_of(struct: Any) -> tuple[Field, ...]:
    """Return the fields of a message class in wire order."""
    return tuple(map(_describe, dataclasses.fields(struct)))


def _describe(field: dataclasses.Field[Any]) -> Field:
    annotation: Any = field.type
    if is_nullable := get_origin(annotation) is UnionType:
        annotation = get_args(annotation)[0]
    if is_array := get_origin(annotation) is tuple:
        annotation = get_args(annotation)[0]
    kind = field.metadata.get("kafka_type", annotation)
    has_default = field.default is not dataclasses.MISSING
    return Field(field.name, kind, is_array, is_nullable, "tag" in field.metadata, has_default)


class Header(NamedTuple):
    """The fields that every request starts with."""

    key: int
    version: int
    correlation_id: int
    client_id: str


class Decoder:
    """Reads one request. Raises ProtocolError if it is malformed."""

    def __init__(self, frame: bytes) -> None:
        self._frame: Final = frame
        self._position = 0
        self._items_left = KAFKA_REQUEST_ITEMS_MAX
        self._is_flexible = False
        key, version, correlation_id = map(self._read_number, ("int16", "int16", "int32"))
        self.header: Final = Header(key, version, correlation_id, self._read_value("string") or "")

    def body(self) -> Any:
        """Decode the rest of a request whose API and version are supported."""
        schema = load_request_schema(self.header.key, self.header.version)
        self._is_flexible = schema.__flexible__
        self._skip_tagged_fields()
        return self._read_struct(schema)

    def _read_struct(self, struct: type) -> Any:
        values = {one.name: self._read_field(one) for one in fields_of(struct) if not one.is_tagged}
        self._skip_tagged_fields()
        return struct(**values)

    def _read_field(self, field: Field) -> Any:
        if field.is_array:
            # kio does not mark every nullable array, so null is read as empty where it is not.
            if (count := self._read_length("int32")) is None:
                return None if field.is_nullable else ()
            return tuple(self._read_non_null(field) for _ in self._reserve_items(count))
        if field.is_nullable and isinstance(field.kind, type) and self._read_number("int8") < 0:
            return None
        return self._read_value(field.kind) if field.is_nullable else self._read_non_null(field)

    def _read_non_null(self, field: Field) -> Any:
        if (value := self._read_value(field.kind)) is None:
            raise ProtocolError(f"the field {field.name} is null")
        return value

    def _read_value(self, kind: str | type) -> Any:
        if isinstance(kind, type):
            return self._read_struct(kind)
        if kind == "uuid":
            data = self._read_bytes(16)
            return UUID(bytes=data) if any(data) else None
        if kind in _NUMBER_LAYOUTS:
            number = self._read_number(kind)
            if kind.startswith("timedelta"):
                return timedelta(milliseconds=max(-1, min(number, _DURATION_MS_MAX)))
            return number
        if (length := self._read_length("int16" if kind == "string" else "int32")) is None:
            return None
        data = self._read_bytes(length)
        return _decode_string(data) if kind == "string" else data

    def _read_length(self, kind: str) -> int | None:
        length: int = self._read_varint() - 1 if self._is_flexible else self._read_number(kind)
        if length < -1 or (kind == "int16" and length > _STRING_BYTES_MAX):
            raise ProtocolError(f"the length {length} is out of range")
        return None if length == -1 else length

    def _reserve_items(self, count: int) -> range:
        self._items_left -= count
        if self._items_left < 0:
            raise TooManyItems(f"arrays exceed kafka_request_items_max {KAFKA_REQUEST_ITEMS_MAX}")
        return range(count)

    def _skip_tagged_fields(self) -> None:
        for _ in self._reserve_items(self._read_varint() if self._is_flexible else 0):
            self._read_varint()
            self._read_bytes(self._read_varint())

    def _read_varint(self) -> int:
        value = 0
        for shift in range(0, 35, 7):
            [byte] = self._read_bytes(1)
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise ProtocolError("a varint is longer than 5 bytes")

    def _read_number(self, kind: str) -> Any:
        layout = _NUMBER_LAYOUTS[kind]
        return layout.unpack(self._read_bytes(layout.size))[0]

    def _read_bytes(self, count: int) -> bytes:
        start, self._position = self._position, self._position + count
        if self._position > len(self._frame):
            raise ProtocolError("a field extends beyond the end of the request")
        return self._frame[start : self._position]


def _decode_string(data: bytes) -> str:
    """Replace invalid UTF-8, as Kafka does. The result must still fit in a response."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        text = data.decode(errors="replace")
    if len(text.encode()) > _STRING_BYTES_MAX:
        raise ProtocolError(f"a string is longer than {_STRING_BYTES_MAX:,} bytes as UTF-8")
    return text


def encode_response(
    key: int, version: int, correlation_id: int, values: Mapping[str, Any] | bytes
) -> bytes:
    """Encode a response frame, including its length prefix."""
    return encode_frame(
        load_response_schema(key, version), {"correlation_id": correlation_id}, values
    )


def encode_frame(schema: Any, header: Mapping[str, Any], body: Mapping[str, Any] | bytes) -> bytes:
    """Encode a message with its length prefix. The body may be encoded already."""
    data = encode_struct(schema.__header_schema__, header)
    data += body if isinstance(body, bytes) else encode_struct(schema, body)
    return len(data).to_bytes(4) + data


def encode_struct(struct: Any, values: Mapping[str, Any]) -> bytes:
    """Encode a kio class. Unknown keys are dropped, and missing fields are default or empty."""
    out = BytesIO()
    entity_writer(struct)(out, _build(struct, values))
    if struct.__flexible__ and (size := values.get(PADDING)):
        out.seek(-1, SEEK_CUR)  # the count of tagged fields, which is 0
        for number in (1, _PADDING_TAG, size):
            write_unsigned_varint(out, uvarint(number))
        out.write(bytes(size))
    return out.getvalue()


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
    return _EMPTY_VALUES.get(kind, 0) if value is None else value
