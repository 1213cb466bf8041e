"""Decode requests into kio's message classes, and encode responses from them.

This module derives a layout from each class, which ``sprawl._hot.kafka_codec`` follows. kio's own
reader allocates an array from its declared length, which aborts the process if the memory is not
available. It also rejects unknown tagged fields, which a broker must skip.

A handler's result is independent of the version. The encoder takes the fields that the requested
version has.
"""

import dataclasses
from collections.abc import Mapping
from functools import cache
from types import UnionType
from typing import Any, Final, NamedTuple, get_args, get_origin

from kio.index import load_request_schema, load_response_schema

from sprawl._hot.kafka_codec import FieldLayout, Reader, StructLayout
from sprawl.kafka.errors import ProtocolError, TooManyItems
from sprawl.limits import KAFKA_REQUEST_ITEMS_MAX

_response_schema: Final = cache(load_response_schema)


class Field(NamedTuple):
    """One field of a message. ``kind`` is a Kafka primitive type or the class of a nested struct."""

    name: str
    kind: str | type
    is_array: bool
    is_nullable: bool
    tag: int | None
    default: object


@cache
def fields_of(struct: Any) -> tuple[Field, ...]:
    """Return the fields of a message class in wire order."""
    fields = map(_describe, dataclasses.fields(struct))
    return tuple(sorted(fields, key=lambda field: -1 if field.tag is None else field.tag))


def _describe(field: dataclasses.Field[Any]) -> Field:
    annotation: Any = field.type
    if is_nullable := get_origin(annotation) is UnionType:
        annotation = get_args(annotation)[0]
    if is_array := get_origin(annotation) is tuple:
        annotation = get_args(annotation)[0]
    kind = field.metadata.get("kafka_type", annotation)
    default = None if field.default is dataclasses.MISSING else field.default
    return Field(field.name, kind, is_array, is_nullable, field.metadata.get("tag"), default)


@cache
def _layout_of(struct: Any, has_rows: bool = False, is_row: bool = False) -> StructLayout:
    """Return a class's layout. A row is decoded into a tuple, and ``has_rows`` makes nested ones."""
    fields = [
        FieldLayout(
            field.name,
            field.kind
            if isinstance(field.kind, str)
            else _layout_of(field.kind, has_rows, has_rows),
            is_array=field.is_array,
            is_nullable=field.is_nullable,
            # A broker reads the client id before it knows whether it supports the version.
            is_compact=struct.__flexible__ and struct.__name__ != "RequestHeader",
            tag=field.tag,
            default=field.default,
        )
        for field in fields_of(struct)
    ]
    return StructLayout(tuple if is_row else struct, fields, is_flexible=struct.__flexible__)


@cache
def _request_layout(key: int, version: int, has_rows: bool) -> StructLayout:
    schema: Any = load_request_schema(key, version)
    return _layout_of(schema, has_rows)


@cache
def _response_layouts(key: int, version: int) -> tuple[StructLayout, StructLayout]:
    schema: Any = _response_schema(key, version)
    return _layout_of(schema.__header_schema__), _layout_of(schema)


class Decoder:
    """Reads one request. Raises ProtocolError if it is malformed."""

    def __init__(self, frame: bytes) -> None:
        self._reader: Final = Reader(frame, KAFKA_REQUEST_ITEMS_MAX)
        try:
            self.header: Final = self._reader.read_header()
            """The API key, the version, the correlation id and the client id."""
        except ValueError as error:
            raise ProtocolError(str(error)) from None

    def body(self, *, has_rows: bool = False) -> Any:
        """Decode the rest of a request whose API and version are supported.

        With ``has_rows``, its nested structs are tuples of their fields, which is cheaper.
        """
        layout = _request_layout(self.header[0], self.header[1], has_rows)
        try:
            return self._reader.read_body(layout)
        except OverflowError as error:
            raise TooManyItems(str(error)) from None
        except ValueError as error:
            raise ProtocolError(str(error)) from None


def encode_response(
    key: int, version: int, correlation_id: int, values: Mapping[str, Any] | bytes
) -> bytes:
    """Encode a response frame, including its length prefix."""
    header_layout, layout = _response_layouts(key, version)
    header = header_layout.encode({"correlation_id": correlation_id})
    body = values if isinstance(values, bytes) else layout.encode(values)
    return b"".join(((len(header) + len(body)).to_bytes(4), header, body))


def decode_response(key: int, version: int, data: bytes) -> Any:
    """Decode a response that follows its correlation id. Raises ProtocolError."""
    try:
        # Every item has at least one byte, so a wrong array length allocates nothing.
        return Reader(data, len(data)).read_body(_layout_of(_response_schema(key, version)))
    except (OverflowError, ValueError) as error:
        raise ProtocolError(str(error)) from None


def encode_frame(schema: Any, header: Mapping[str, Any], body: Mapping[str, Any] | bytes) -> bytes:
    """Encode a message with its length prefix. The body may be encoded already."""
    data = _layout_of(schema.__header_schema__).encode(header)
    encoded = body if isinstance(body, bytes) else encode_struct(schema, body)
    return b"".join(((len(data) + len(encoded)).to_bytes(4), data, encoded))


def encode_struct(struct: Any, values: Mapping[str, Any]) -> bytes:
    """Encode a kio class. Unknown keys are dropped, and missing fields are default or empty.

    A nested struct is a mapping, or the bytes that this function returned for it.
    """
    return _layout_of(struct).encode(values)


def fill_last_array(struct: Any, encoded: bytes, count: int, items: bytearray) -> bytes:
    """Insert ``count`` encoded items into a struct that ends with an empty array and has no tags."""
    if not struct.__flexible__:
        return b"".join((encoded[:-4], count.to_bytes(4), items))
    length, varint = count + 1, bytearray()
    while length >> 7:
        varint.append(length & 0x7F | 0x80)
        length >>= 7
    varint.append(length)
    return b"".join((encoded[:-2], varint, items, encoded[-1:]))
