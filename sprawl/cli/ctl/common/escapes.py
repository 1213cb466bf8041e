"""Escape the characters with which user text could move the cursor, add lines or reorder text."""

import re
from typing import Final

# DEL, C1 controls, Unicode line separators and bidirectional controls. JSON allows all of them.
_UNICODE: Final = r"\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069"
_IN_JSON: Final = re.compile(f"[{_UNICODE}]")
_IN_LINE: Final = re.compile(rf"[\x00-\x1f\ud800-\udfff{_UNICODE}]")
_IN_TEXT: Final = re.compile(rf"[\x00-\x08\x0b-\x1f\ud800-\udfff{_UNICODE}]")


def escape_line(text: str) -> str:
    r"""Escape every control character, so that ``text`` fits in one line or table cell.

    >>> print(escape_line("a\nb\x1b[2J"))
    a\nb\x1b[2J
    """
    return _IN_LINE.sub(_python_escape, text)


def escaped(text: str) -> str:
    """Escape the control characters other than line feeds and tabs."""
    return _IN_TEXT.sub(_python_escape, text)


def escape_json(document: str) -> str:
    """Escape the control characters that a JSON encoder keeps. The value is unchanged."""
    return _IN_JSON.sub(lambda match: f"\\u{ord(match[0]):04x}", document)


def _python_escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    if 0xDC80 <= code <= 0xDCFF:  # A byte that is not UTF-8.
        return f"\\x{code - 0xDC00:02x}"
    return match[0].encode("unicode_escape").decode()
