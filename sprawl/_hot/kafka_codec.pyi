"""Reads and writes Kafka messages, as described by the layouts that ``sprawl.kafka.codec`` builds."""

from collections.abc import Iterable, Mapping
from typing import Any, Self, final

@final
class FieldLayout:
    """The encoding of one field. ``kind`` is a primitive type or the layout of a nested struct."""

    def __new__(
        cls,
        name: str,
        kind: str | StructLayout,
        *,
        is_array: bool,
        is_nullable: bool,
        is_compact: bool,
        tag: int | None,
        default: object,
    ) -> Self: ...

@final
class StructLayout:
    """The encoding of a class. ``fields`` are in wire order, and tagged ones are sorted by tag.

    If the class is ``tuple``, the struct is decoded into a tuple of its untagged fields.
    """

    def __new__(cls, struct: type, fields: Iterable[FieldLayout], *, is_flexible: bool) -> Self: ...
    def encode(self, values: Mapping[str, Any]) -> bytes:
        """Encode a mapping of field names. Raises OverflowError if a value does not fit its field."""

@final
class Rows:
    """An array of structs as tuples of the untagged fields ``names``. It is cheaper than dicts."""

    def __new__(cls, names: tuple[str, ...], rows: Iterable[tuple[object, ...]]) -> Self: ...

@final
class Reader:
    """Reads one request. Raises ValueError if it is malformed, or OverflowError over ``items_max`` items."""

    def __new__(cls, frame: bytes, items_max: int) -> Self: ...
    def read_header(self) -> tuple[int, int, int, str]:
        """Return the API key, the version, the correlation id and the client id."""

    def read_body(self, layout: StructLayout) -> Any:
        """Return the rest of the request as an instance of the layout's class."""
