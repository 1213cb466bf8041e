"""Describe the fields of kio's message classes for the decoder and the encoder."""

import dataclasses
from functools import cache
from types import UnionType
from typing import Any, NamedTuple, get_args, get_origin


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
