"""Decode requests into kio's message classes.

kio's own reader allocates an array from its declared length, which aborts the process if the memory
is not available. It also rejects unknown tagged fields, which a broker must skip.
"""

from datetime import timedelta
from struct import Struct
from typing import Any, Final, NamedTuple
from uuid import UUID

from kio.index import load_request_schema

from sprawl.kafka.errors import ProtocolError
from sprawl.kafka.schema import Field, fields_of
from sprawl.limits import KAFKA_REQUEST_ITEMS_MAX

_NUMBERS: Final = {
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
        key, version, correlation_id = map(self._number, ("int16", "int16", "int32"))
        self.header: Final = Header(key, version, correlation_id, self._value("string") or "")

    def body(self) -> Any:
        """Decode the rest of a request whose API and version are supported."""
        schema = load_request_schema(self.header.key, self.header.version)
        self._is_flexible = schema.__flexible__
        self._skip_tagged_fields()
        return self._struct(schema)

    def _struct(self, struct: type) -> Any:
        values = {one.name: self._field(one) for one in fields_of(struct) if not one.is_tagged}
        self._skip_tagged_fields()
        return struct(**values)

    def _field(self, field: Field) -> Any:
        if field.is_array:
            # kio does not mark every nullable array, so null is read as empty where it is not.
            if (count := self._length("int32")) is None:
                return None if field.is_nullable else ()
            return tuple(self._required(field) for _ in self._items(count))
        if field.is_nullable and isinstance(field.kind, type) and self._number("int8") < 0:
            return None
        return self._value(field.kind) if field.is_nullable else self._required(field)

    def _required(self, field: Field) -> Any:
        if (value := self._value(field.kind)) is None:
            raise ProtocolError(f"the field {field.name} is null")
        return value

    def _value(self, kind: str | type) -> Any:
        if isinstance(kind, type):
            return self._struct(kind)
        if kind == "uuid":
            data = self._take(16)
            return UUID(bytes=data) if any(data) else None
        if kind in _NUMBERS:
            number = self._number(kind)
            if kind.startswith("timedelta"):
                return timedelta(milliseconds=max(-1, min(number, _DURATION_MS_MAX)))
            return number
        if (length := self._length("int16" if kind == "string" else "int32")) is None:
            return None
        data = self._take(length)
        try:
            return data.decode() if kind == "string" else data
        except UnicodeDecodeError:
            raise ProtocolError("a string is not UTF-8") from None

    def _length(self, kind: str) -> int | None:
        length: int = self._varint() - 1 if self._is_flexible else self._number(kind)
        if length < -1 or (kind == "int16" and length >= 2**15):
            raise ProtocolError(f"the length {length} is out of range")
        return None if length == -1 else length

    def _items(self, count: int) -> range:
        self._items_left -= count
        if self._items_left < 0:
            raise ProtocolError(f"arrays exceed kafka_request_items_max {KAFKA_REQUEST_ITEMS_MAX}")
        return range(count)

    def _skip_tagged_fields(self) -> None:
        for _ in self._items(self._varint() if self._is_flexible else 0):
            self._varint()
            self._take(self._varint())

    def _varint(self) -> int:
        value = 0
        for shift in range(0, 35, 7):
            [byte] = self._take(1)
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise ProtocolError("a varint is longer than 5 bytes")

    def _number(self, kind: str) -> Any:
        layout = _NUMBERS[kind]
        return layout.unpack(self._take(layout.size))[0]

    def _take(self, count: int) -> bytes:
        start, self._position = self._position, self._position + count
        if self._position > len(self._frame):
            raise ProtocolError("a field extends beyond the end of the request")
        return self._frame[start : self._position]
