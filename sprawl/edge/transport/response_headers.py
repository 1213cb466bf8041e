"""Encode HTTP/1.1 response headers and chunks (RFC 9112)."""

from collections.abc import Iterable
from email.utils import formatdate
from http import HTTPStatus
from typing import Final

LAST_CHUNK: Final = b"0\r\n\r\n"

_CR, _LF = b"\r\n"
_STATUS_LINES: Final = {one.value: f"HTTP/1.1 {one} {one.phrase}".encode() for one in HTTPStatus}


def head(status: int, headers: Iterable[tuple[bytes, bytes]], date: bytes) -> bytes:
    """Encode the status line, headers and blank line. Values must not contain CR or LF.

    Names in lower case are capitalized.
    """
    lines = [_STATUS_LINES.get(status) or b"HTTP/1.1 %d " % status, b"Date: " + date]
    for name, value in headers:
        assert _CR not in value, name
        assert _LF not in value, name
        lines.append(b"%b: %b" % (name.title() if name.islower() else name, value))
    lines.append(b"\r\n")
    return b"\r\n".join(lines)


def chunk(data: bytes) -> bytes:
    """Encode one chunk. Empty data yields nothing, because an empty chunk would end the body."""
    return b"%x\r\n%b\r\n" % (len(data), data) if data else b""


class DateCache:
    """Formats the ``Date`` header at most once per second."""

    def __init__(self) -> None:
        self._cached_unix_s = -1
        self._cached_value = b""

    def at(self, now_ns: int) -> bytes:
        """Return the ``Date`` header value for ``now_ns``."""
        second = now_ns // 1_000_000_000
        if second != self._cached_unix_s:
            self._cached_unix_s, self._cached_value = (
                second,
                formatdate(second, usegmt=True).encode("ascii"),
            )
        return self._cached_value
