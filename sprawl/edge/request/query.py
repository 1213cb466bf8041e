"""Parse query parameters. Invalid values raise InvalidRequest (``invalid_parameter``)."""

from contextlib import suppress
from urllib.parse import parse_qsl

from sprawl.errors import InvalidRequest
from sprawl.limits import TASK_NAME_BYTES_MAX
from sprawl.util.units import parse_seconds

QueryParams = dict[str, str]
"""The last value of each parameter."""


def parse_query(raw: bytes) -> QueryParams:
    """Decode a query string."""
    return dict(parse_qsl(raw.decode("latin-1"), keep_blank_values=True))


def integer(query: QueryParams, name: str, default: int, minimum: int, maximum: int) -> int:
    """Parse a decimal integer within inclusive bounds. Return ``default`` if it is absent."""
    text = query.get(name)
    if text is None:
        return default
    is_number = text.isascii() and text.isdigit() and len(text) <= 19
    if not is_number or not minimum <= int(text) <= maximum:
        raise InvalidRequest(
            f"{name} must be a number from {minimum} to {maximum}, not {text[:32]!r}",
            code="invalid_parameter",
        )
    return int(text)


def duration_s(query: QueryParams, name: str, minimum: int, maximum: int) -> float | None:
    """Parse seconds or a duration such as ``5m``; return None if the parameter is absent."""
    text = query.get(name)
    if text is None:
        return None
    with suppress(ValueError):
        seconds = parse_seconds(text)
        if minimum <= seconds <= maximum:
            return seconds
    raise InvalidRequest(
        f"{name} must be {minimum} to {maximum} seconds, such as 30 or 5m, not {text[:32]!r}",
        code="invalid_parameter",
    )


def choice(query: QueryParams, name: str, default: str, values: tuple[str, ...]) -> str:
    """Parse a parameter that must be one of ``values``. Return ``default`` if it is absent."""
    text = query.get(name, default)
    if text not in values:
        raise InvalidRequest(
            f"{name} must be one of {', '.join(values)}, not {text[:32]!r}",
            code="invalid_parameter",
        )
    return text


def flag(query: QueryParams, name: str) -> bool:
    """Parse a boolean: ``true``, ``1`` or no value is True; ``false``, ``0`` or absent is False."""
    if name not in query:
        return False
    text = query[name].lower()
    if text not in ("true", "1", "", "false", "0"):
        raise InvalidRequest(
            f"{name} must be true or false, not {text[:32]!r}", code="invalid_parameter"
        )
    return text in ("true", "1", "")


def task_name(query: QueryParams, name: str = "task") -> str | None:
    """Return the name of a task, or None if the parameter is absent."""
    if (task := query.get(name)) is None:
        return None
    if not 0 < len(encoded := task.encode(errors="replace")) <= TASK_NAME_BYTES_MAX:
        detail = f"{name} has {len(encoded)} bytes; a task's name has 1 to {TASK_NAME_BYTES_MAX}"
        raise InvalidRequest(detail, code="invalid_parameter", location=name)
    return encoded.decode()
