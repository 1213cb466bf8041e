"""Look up message headers by name.

Names are stored as they were sent, but HTTP libraries and proxies change their case. A lookup
therefore ignores the case of ASCII letters, as the node's filters do.
"""

import string
from collections.abc import Iterable
from typing import Final

_LOWER_CASE: Final = str.maketrans(string.ascii_uppercase, string.ascii_lowercase)


def header_values[Value](headers: Iterable[tuple[str | bytes, Value]], name: str) -> list[Value]:
    """Return the values of all headers with this name. A name in bytes is not UTF-8."""
    wanted = name.translate(_LOWER_CASE)
    return [
        value
        for other, value in headers
        if isinstance(other, str) and other.translate(_LOWER_CASE) == wanted
    ]
