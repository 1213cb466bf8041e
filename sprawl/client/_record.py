"""The client's results are convertible to JSON.

A FastAPI route can return a ``Receipt`` or any other result, and ``dict(result)`` has its fields as
JSON values. A ``Message`` is the exception, because its payload is bytes.
"""

from collections.abc import Iterator
from typing import Any

import msgspec


class JsonRecord(msgspec.Struct, frozen=True):
    """A result that ``dict``, FastAPI and Pydantic accept. Keys are the HTTP API's spellings."""

    def __iter__(self) -> Iterator[tuple[str, object]]:
        """Yield the fields as JSON values, with nested results as dictionaries."""
        fields: dict[str, object] = msgspec.to_builtins(self)
        return iter(fields.items())

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, handler: Any) -> Any:
        """Describe the result to Pydantic, for use as a FastAPI response or a model's field."""
        from pydantic_core import core_schema

        fields = msgspec.structs.fields(cls)
        names = {field.encode_name: field.name for field in fields}
        schema = core_schema.typed_dict_schema(
            {
                field.encode_name: core_schema.typed_dict_field(
                    handler.generate_schema(field.type), required=field.required
                )
                for field in fields
            }
        )

        def build(value: object, validate: Any) -> object:
            if isinstance(value, cls):
                return value
            return cls(**{names[name]: item for name, item in validate(value).items()})

        return core_schema.no_info_wrap_validator_function(
            build,
            schema,
            serialization=core_schema.plain_serializer_function_ser_schema(
                dict, return_schema=schema
            ),
        )
