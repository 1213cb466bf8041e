"""Lenient body parsing for the legacy API: any content type, and unknown fields only warn."""

from collections.abc import Collection

from sprawl.edge.request.call import Call
from sprawl.edge.request.ignored_input import unknown_names
from sprawl.edge.request.json_body import parse
from sprawl.errors import InvalidRequest, SprawlError, error_for


def parse_fields(call: Call, known: Collection[str]) -> dict[str, object]:
    """Return the ``known`` fields of the body, and warn about the others.

    Raises ``Invalid request body`` unless it is a JSON object.
    """
    try:
        document = parse(call.body)
    except InvalidRequest as error:
        raise invalid_body() from error
    if not isinstance(document, dict):
        raise invalid_body()
    call.warnings.extend(unknown_names("field", document, known))
    # Parsed JSON can be far larger than its text, and a handler keeps the result while it waits.
    return {name: value for name, value in document.items() if name in known}


def text_field(fields: dict[str, object], name: str) -> str | None:
    """Return a string field, or None if it is absent, null or empty."""
    value = fields.get(name)
    if value is None:
        return None
    if not isinstance(value, str):
        raise invalid_body()
    return value or None


def invalid_body() -> SprawlError:
    """Return the legacy HTTP API's error for a malformed body."""
    return error_for("bad_json", "Invalid request body")


def missing(detail: str) -> SprawlError:
    """Return the legacy HTTP API's error for a missing field."""
    return error_for("missing_field", detail)
