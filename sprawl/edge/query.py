"""Reading query parameters.

In: parsed parameters. Out: values, or InvalidRequest ``invalid_parameter`` naming the parameter,
the bound and the value.
"""

from contextlib import suppress

from starlette.datastructures import QueryParams

from sprawl.errors import InvalidRequest
from sprawl.units import parse_seconds


def integer(query: QueryParams, name: str, default: int, minimum: int, maximum: int) -> int:
    """A whole number in decimal digits within the bounds, ``default`` when it is not given."""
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
    """One of some words, ``default`` when it is not given."""
    text = query.get(name, default)
    if text not in values:
        raise InvalidRequest(
            f"{name} must be one of {', '.join(values)}, not {text[:32]!r}",
            code="invalid_parameter",
        )
    return text


def flag(query: QueryParams, name: str) -> bool:
    """Whether a switch is on: ``true``, ``1``, or its name alone; off is ``false`` or ``0``, and the default."""
    text = query.get(name, "false").lower()
    if text not in ("true", "1", "", "false", "0"):
        raise InvalidRequest(
            f"{name} must be true or false, not {text[:32]!r}", code="invalid_parameter"
        )
    return text in ("true", "1", "")
