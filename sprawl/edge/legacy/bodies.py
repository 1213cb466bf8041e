"""Lenient body parsing for the legacy API: any content type, and unknown fields are ignored."""

from sprawl.edge.validation import parse
from sprawl.errors import InvalidRequest, SprawlError, error_for


def parse_fields(body: bytes) -> dict[str, object]:
    """Parse a JSON object. Raises ``Invalid request body`` for anything else."""
    try:
        document = parse(body)
    except InvalidRequest as error:
        raise invalid_body() from error
    if not isinstance(document, dict):
        raise invalid_body()
    return document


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
