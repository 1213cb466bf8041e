"""Convert the client's results for printing."""

from typing import Any

import msgspec

from sprawl.client.effects import Result


def document_of(result: msgspec.Struct) -> dict[str, Any]:
    """Return the fields of a result, without those that only describe a dry run."""
    fields = msgspec.to_builtins(result)
    return {name: value for name, value in fields.items() if name not in Result.__struct_fields__}
