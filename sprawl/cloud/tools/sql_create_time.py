"""Let DuckDB read any ``create_time``, and clamp it to the years 1 to 9999 as JSON reads do.

DuckDB converts the column from milliseconds to microseconds while it scans, and fails on a value
that overflows, such as a time in nanoseconds. It is therefore shown a Parquet footer that declares
microseconds, and the view scales the values after it has clamped them.
"""

from typing import Final

_MILLISECONDS_MIN: Final = -62_135_596_800_000
_MILLISECONDS_MAX: Final = 253_402_300_799_999

CLAMPED_CREATE_TIME: Final = (
    "make_timestamptz(1000 * epoch_us(least(greatest(create_time,"
    f" make_timestamptz({_MILLISECONDS_MIN})), make_timestamptz({_MILLISECONDS_MAX}))))"
)
"""The SQL expression for the column of a segment that ``declare_microseconds`` has changed."""

# The column's schema element in Thrift's compact encoding: name, converted type and logical type.
_AS_MILLISECONDS: Final = b"\x0bcreate_time\x25\x12\x4c\x8c\x11\x1c\x1c"
_AS_MICROSECONDS: Final = b"\x0bcreate_time\x25\x14\x4c\x8c\x11\x1c\x2c"

TRAILER_BYTES: Final = 8
"""A Parquet file ends with the length of its footer and a magic number."""


def footer_start(trailer: bytes, size_bytes: int) -> int:
    """Return the position of a Parquet file's footer, given its last bytes and its size."""
    return size_bytes - TRAILER_BYTES - int.from_bytes(trailer[-TRAILER_BYTES:-4], "little")


def declare_microseconds(data: bytes, footer_at: int) -> bytes:
    """Change the column's unit in the footer that starts at ``data[footer_at]``."""
    return data[:footer_at] + data[footer_at:].replace(_AS_MILLISECONDS, _AS_MICROSECONDS, 1)
