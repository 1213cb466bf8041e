"""Encode HTTP/1.1 response headers and chunks (RFC 9112)."""

from collections.abc import Iterable
from email.utils import formatdate
from http import HTTPStatus
from typing import Final

LAST_CHUNK: Final = b"0\r\n\r\n"

_REASON_PHRASE_BY_STATUS: Final = {status.value: status.phrase for status in HTTPStatus}


def head(status: int, headers: Iterable[tuple[bytes, bytes]], date: bytes) -> bytes:
    """Encode the status line, headers and blank line. Values must not contain CR or LF."""
    reason = _REASON_PHRASE_BY_STATUS.get(status, "")
    lines = [f"HTTP/1.1 {status} {reason}".encode("ascii"), b"Date: " + date]
    for name, value in headers:
        assert not {13, 10} & set(value), name
        lines.append(name + b": " + value)
    return b"\r\n".join(lines) + b"\r\n\r\n"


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
