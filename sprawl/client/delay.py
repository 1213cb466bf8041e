"""Encode ``delay_s`` and ``at`` as the record header that delays delivery."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

from sprawl.client._values import TextLike
from sprawl.client.durations import Seconds, to_seconds
from sprawl.errors import invalid_parameter
from sprawl.limits import DELAY_S_MAX
from sprawl.util.text import bare_time

# The delay header has an empty name, which no user header can have.
DELAY_HEADER: Final = ""
DELAY_PREFIXES: Final = (b"sprawl-delay=", b"sprawl-at=")


def with_delay(
    headers: Mapping[str, TextLike | bytes] | None,
    delay_s: Seconds | None,
    at: datetime | str | None,
) -> Mapping[str, TextLike | bytes] | None:
    """Return ``headers`` with the given delay.

    Raises:
        TypeError: An argument has the wrong type.
        InvalidRequest: Both are given, the delay is out of range, or the time has no zone.
    """
    if at is not None:
        if delay_s is not None:
            raise invalid_parameter("give either delay_s or at, not both")
        added = {DELAY_HEADER: f"sprawl-at={_time_text(at)}"}
    elif delay_s is not None:
        added = _delay_header(to_seconds(delay_s))
    else:
        return headers
    return {**dict(headers or {}), **added}


def _delay_header(delay_s: object) -> dict[str, str]:
    if isinstance(delay_s, bool) or not isinstance(delay_s, int | float):
        raise TypeError(f"delay_s must be a number of seconds, not {type(delay_s).__name__}")
    if not 0 <= delay_s <= DELAY_S_MAX:
        raise invalid_parameter(f"delay_s must be between 0 and {DELAY_S_MAX}, not {delay_s}")
    return {DELAY_HEADER: f"sprawl-delay={delay_s}".removesuffix(".0")} if delay_s else {}


def _time_text(at: object) -> str:
    if isinstance(at, str):
        # The node validates text, so that it accepts the same forms from every client.
        return bare_time(at.strip())
    if not isinstance(at, datetime):
        raise TypeError(f"at must be a datetime or RFC 3339 text, not {type(at).__name__}")
    if at.utcoffset() is None:
        raise invalid_parameter(f"at has no time zone: {at}; use at.astimezone() for local time")
    return at.astimezone(UTC).isoformat().replace("+00:00", "Z")
