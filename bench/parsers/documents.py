"""Build large JSON texts without building their values."""

from collections.abc import Callable
from typing import Final

from sprawl.limits import JSON_DEPTH_MAX

# Room for the fields around a generated value.
MARGIN_BYTES: Final = 1_024


def numbered(template: bytes, size: int, count: int | None = None) -> list[bytes]:
    """Return up to ``count`` items that fit ``size`` with commas. Each ``#`` becomes its number."""
    fitting = size // (len(template) + 4 * template.count(b"#") + 1)
    count = fitting if count is None else min(count, fitting)
    if b"#" not in template:
        return [template] * count
    return [template.replace(b"#", b"%x" % number) for number in range(count)]


def array(item: bytes, size: int, count: int | None = None) -> bytes:
    """Return an array of ``numbered`` items."""
    return b"[%b]" % b",".join(numbered(item, size, count))


def fields(value: bytes, size: int, count: int | None = None) -> bytes:
    """Return an object whose fields have distinct names and the same value."""
    return b"{%b}" % b",".join(numbered(b'"n#":' + value, size, count))


def nested(levels: int, inner: bytes = b"") -> bytes:
    """Return ``inner`` within ``levels`` arrays."""
    return b"[" * levels + inner + b"]" * levels


VALUES: Final[dict[str, Callable[[int], bytes]]] = {
    "numbers": lambda size: array(b"0", size),
    "objects": lambda size: array(b"{}", size),
    "fields": lambda size: fields(b"0", size),
    "escapes": lambda size: b'"%b"' % (b"\\n" * (size // 2)),
    "deep": lambda size: array(nested(JSON_DEPTH_MAX - 1), size),
}
"""Builders of the valid values of a given size that cost a parser most."""
