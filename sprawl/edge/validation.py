"""Strict reading of JSON bodies, from the same description that the OpenAPI document shows.

In: bytes. Out: checked values. Invariants: unknown members are refused with their JSON pointer; a
value outside its bounds is refused naming the bound and the value; what a field accepts is exactly
what its schema says. Source: RFC 8259, RFC 6901.
"""

from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Mapping
from typing import Any, Protocol

import orjson
from msgspec import Struct

from sprawl.errors import InvalidRequest


class Field(Protocol):
    """One kind of value: how it reads, and its JSON schema."""

    def read(self, value: object, pointer: str) -> object:
        """The value, or InvalidRequest pointing at it."""

    def schema(self) -> dict[str, Any]:
        """The JSON schema of what ``read`` accepts."""


class Integer(Struct, frozen=True):
    """A whole number between two bounds, both inclusive."""

    minimum: int
    maximum: int
    is_nullable: bool = False

    def read(self, value: object, pointer: str) -> object:
        """The value when it is one, else InvalidRequest."""
        if value is None and self.is_nullable:
            return None
        if not isinstance(value, int) or isinstance(value, bool):
            raise _refuse(pointer, "an integer", value)
        if not self.minimum <= value <= self.maximum:
            raise _refuse(pointer, f"between {self.minimum} and {self.maximum}", value)
        return value

    def schema(self) -> dict[str, Any]:
        """The JSON schema."""
        kind: str | list[str] = ["integer", "null"] if self.is_nullable else "integer"
        return {"type": kind, "minimum": self.minimum, "maximum": self.maximum}


class Boolean(Struct, frozen=True):
    """``true`` or ``false``."""

    def read(self, value: object, pointer: str) -> object:
        """The value when it is one, else InvalidRequest."""
        if not isinstance(value, bool):
            raise _refuse(pointer, "true or false", value)
        return value

    def schema(self) -> dict[str, Any]:
        """The JSON schema."""
        return {"type": "boolean"}


class Choice(Struct, frozen=True):
    """One of some strings."""

    values: tuple[str, ...]

    def read(self, value: object, pointer: str) -> object:
        """The value when it is one, else InvalidRequest."""
        if value not in self.values or not isinstance(value, str):
            raise _refuse(pointer, f"one of {', '.join(self.values)}", value)
        return value

    def schema(self) -> dict[str, Any]:
        """The JSON schema."""
        return {"type": "string", "enum": list(self.values)}


class Number(Struct, frozen=True):
    """A number between two bounds, both inclusive."""

    minimum: float
    maximum: float

    def read(self, value: object, pointer: str) -> object:
        """The value when it is one, else InvalidRequest."""
        if not isinstance(value, int | float) or isinstance(value, bool):
            raise _refuse(pointer, "a number", value)
        if not self.minimum <= value <= self.maximum:
            raise _refuse(pointer, f"between {self.minimum:g} and {self.maximum:g}", value)
        return value

    def schema(self) -> dict[str, Any]:
        """The JSON schema."""
        return {"type": "number", "minimum": self.minimum, "maximum": self.maximum}


class Text(Struct, frozen=True):
    """A string of some characters at most."""

    length_max: int

    def read(self, value: object, pointer: str) -> object:
        """The value when it is one, else InvalidRequest."""
        if not isinstance(value, str):
            raise _refuse(pointer, "a string", value)
        if len(value) > self.length_max:
            raise _refuse(pointer, f"at most {self.length_max} characters long", value)
        return value

    def schema(self) -> dict[str, Any]:
        """The JSON schema."""
        return {"type": "string", "maxLength": self.length_max}


class Array(Struct, frozen=True):
    """An array of such values, of some items at most."""

    items: Field
    count_max: int

    def read(self, value: object, pointer: str) -> object:
        """The checked items when it is one, else InvalidRequest."""
        if not isinstance(value, list):
            raise _refuse(pointer, "an array", value)
        if len(value) > self.count_max:
            raise _refuse(pointer, f"of at most {self.count_max} items", len(value))
        read = self.items.read
        try:
            return [read(item, pointer) for item in value]
        except InvalidRequest:
            # Only a refusal needs to know which one it is about.
            return [read(item, f"{pointer}/{at}") for at, item in enumerate(value)]

    def schema(self) -> dict[str, Any]:
        """The JSON schema."""
        return {"type": "array", "items": self.items.schema(), "maxItems": self.count_max}


class Table(Struct, frozen=True):
    """An object whose members may have any name, with such values."""

    values: Field
    count_max: int

    def read(self, value: object, pointer: str) -> object:
        """The checked members when it is one, else InvalidRequest."""
        if not isinstance(value, dict):
            raise _refuse(pointer, "an object", value)
        if len(value) > self.count_max:
            raise _refuse(pointer, f"of at most {self.count_max} members", len(value))
        read = self.values.read
        return {name: read(member, f"{pointer}/{_escape(name)}") for name, member in value.items()}

    def schema(self) -> dict[str, Any]:
        """The JSON schema."""
        return {
            "type": "object",
            "additionalProperties": self.values.schema(),
            "maxProperties": self.count_max,
        }


class Object(Struct, frozen=True):
    """An object with these members, all optional."""

    members: Mapping[str, Field]

    def read(self, value: object, pointer: str) -> dict[str, object]:
        """The value when it is one, else InvalidRequest."""
        if not isinstance(value, dict):
            raise _refuse(pointer, "an object", value)
        checked: dict[str, object] = {}
        for name, member in value.items():
            at = f"{pointer}/{_escape(name)}"
            if name not in self.members:
                known = ", ".join(self.members)
                raise InvalidRequest(
                    f"unknown member {name[:64]!r}; known are {known}",
                    code="invalid_member",
                    location=at,
                )
            checked[name] = self.members[name].read(member, at)
        return checked

    def schema(self) -> dict[str, Any]:
        """The JSON schema."""
        properties = {name: field.schema() for name, field in self.members.items()}
        return {"type": "object", "properties": properties, "additionalProperties": False}


def read_object(body: bytes, fields: Object) -> dict[str, object]:
    """The members of a JSON object in a body; an empty body is an empty object."""
    if not body or body == BOM_UTF8:
        return {}
    return fields.read(parse(body), "")


def parse(body: bytes) -> object:
    """Parse JSON, ignoring a UTF-8 byte order mark; raise InvalidRequest ``bad_json``."""
    try:
        document: object = orjson.loads(body.removeprefix(BOM_UTF8))
    except orjson.JSONDecodeError as error:
        if body.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
            raise InvalidRequest("the body is UTF-16; save it as UTF-8", code="bad_json") from error
        raise InvalidRequest(f"the body is not JSON: {error}", code="bad_json") from error
    return document


def _escape(name: str) -> str:
    return name.replace("~", "~0").replace("/", "~1")[:256]


def _refuse(pointer: str, wanted: str, value: object) -> InvalidRequest:
    shown = repr(value)
    if len(shown) > 64:
        shown = shown[:61] + "..."
    name = pointer or "the body"
    return InvalidRequest(
        f"{name} must be {wanted}, not {shown}", code="invalid_member", location=pointer
    )
