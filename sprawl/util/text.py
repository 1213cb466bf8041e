"""Remove what editors, shells and env files add to configuration text.

A shell that sources an env file with CRLF line endings keeps the carriage returns, and
``docker run --env-file`` keeps quotes and trailing spaces. Never apply this to message payloads.
"""

import os.path
import re
from collections.abc import Mapping
from typing import Final

BYTE_ORDER_MARK: Final = "\ufeff"
BOOLEANS: Final[Mapping[str, bool]] = {
    **dict.fromkeys(("1", "t", "true", "y", "yes", "on"), True),
    **dict.fromkeys(("0", "f", "false", "n", "no", "off"), False),
}
"""The spellings of a boolean, in lower case."""
TRACEBACK_SEPARATOR: Final = "\n\nTraceback:\n"
"""Precedes the traceback in a reason. The JavaScript client and the console use the same text."""
_TIME_REGEX: Final = re.compile(r"(?:@|time:)?(\d{4}-\d\d-\d\d.*)", re.ASCII | re.IGNORECASE)


def is_quoted(text: str) -> bool:
    """Return True if ``text`` is enclosed in one pair of quotes."""
    return text.startswith(("'", '"')) and text.find(text[0], 1) == len(text) - 1


def clean_secret(text: str) -> str:
    """Strip a byte order mark and a line ending. Anything else may be part of the secret."""
    return text.removeprefix(BYTE_ORDER_MARK).rstrip("\r\n")


def clean_value(text: str) -> str:
    """Strip a byte order mark, surrounding whitespace and one pair of quotes."""
    text = clean_secret(text).strip()
    return text[1:-1].strip() if is_quoted(text) else text


def clean_path(text: str) -> str:
    """Clean a path and expand ``~``, unless it exists as written and so may already hold data."""
    if os.path.lexists(text):
        return text
    return os.path.expanduser(clean_value(text))  # noqa: PTH111 # Path would also normalize it


def without_traceback(reason: str) -> str:
    """Return a dead letter's reason without the traceback that a worker may have appended."""
    return reason.partition(TRACEBACK_SEPARATOR)[0]


def bare_time(text: str) -> str:
    """Remove the ``@`` or ``time:`` that may precede a date or time.

    >>> bare_time("@2026-01-31"), bare_time("time:2026-01-31"), bare_time("@daily")
    ('2026-01-31', '2026-01-31', '@daily')
    """
    return match[1] if (match := _TIME_REGEX.fullmatch(text)) else text


def canonical_position(text: str) -> str:
    """Spell a start position that is a date or time as ``time:TIME``, and leave others unchanged.

    >>> canonical_position("@2026-01-31"), canonical_position("2026-01-31")
    ('time:2026-01-31', 'time:2026-01-31')
    """
    return f"time:{match[1]}" if (match := _TIME_REGEX.fullmatch(text)) else text
