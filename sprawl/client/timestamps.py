"""Convert message timestamps, which are milliseconds since the Unix epoch.

A Kafka producer may set any 64-bit value. Text and ``datetime`` cover the years 1 to 9999, so other
values are clamped.
"""

from datetime import UTC, datetime, timedelta
from typing import Final

_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS_MIN: Final = -62_135_596_800_000
_MS_MAX: Final = 253_402_300_799_999


def to_datetime(timestamp_ms: int) -> datetime:
    """Return the nearest datetime in UTC."""
    return _UNIX_EPOCH + timedelta(milliseconds=min(max(timestamp_ms, _MS_MIN), _MS_MAX))


def format_timestamp(timestamp_ms: int) -> str:
    """Format a timestamp as topic reads do.

    >>> format_timestamp(-1), format_timestamp(-(2**63))
    ('1969-12-31T23:59:59.999Z', '0001-01-01T00:00:00.000Z')
    """
    return to_datetime(timestamp_ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def milliseconds(timestamp: str) -> int:
    """Convert an RFC 3339 timestamp to milliseconds since the Unix epoch."""
    return round(datetime.fromisoformat(timestamp).timestamp() * 1000)
