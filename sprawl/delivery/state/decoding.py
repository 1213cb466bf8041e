"""Decode stored records so that an invalid one affects only its own object."""

import logging
import struct
from collections.abc import Callable
from typing import Final

from msgspec import DecodeError

from sprawl.errors import SprawlError

DECODE_ERRORS: Final = (
    DecodeError,
    SprawlError,
    struct.error,
    AttributeError,
    LookupError,
    OverflowError,
    RecursionError,
    TypeError,
    ValueError,
)
"""The errors that decoders raise for a value with the wrong syntax, structure or range."""

_log: Final = logging.getLogger("sprawl.delivery")


def decode_or_log[T](kind: str, key: bytes, value: bytes, decode: Callable[[bytes], T]) -> T | None:
    """Return the decoded value, or log the key and return None. The value may contain secrets."""
    try:
        return decode(value)
    except DECODE_ERRORS as error:
        log_invalid_record(kind, key, str(error))
        return None


def log_invalid_record(kind: str, key: bytes, reason: str) -> None:
    """Report a record that stays in the log but is not loaded."""
    _log.error("Ignoring the invalid %s record %s: %s", kind, key.hex(), reason)
