"""Split a byte stream into lines as its chunks arrive."""

import codecs
import io
from typing import Final

from sprawl.cli.ctl.messages.line_parsers import InputError

_MARKS: Final = tuple(
    "\ufeff".encode(name) for name in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be")
)


class LineSplitter:
    """Removes line ends and a leading byte order mark. A lone CR ends a line if ``splits_at_cr``.

    Input in ``encoding`` is converted to UTF-8. Without an encoding, all other bytes are preserved.
    """

    def __init__(
        self, line_bytes_max: int, *, splits_at_cr: bool = False, encoding: str | None = None
    ) -> None:
        name = codecs.lookup(encoding or "utf-8").name
        name = "utf-8-sig" if name == "utf-8" else name
        decoder = codecs.getincrementaldecoder(name)("strict" if encoding else "surrogateescape")
        self._decoder = io.IncrementalNewlineDecoder(decoder, True) if splits_at_cr else decoder
        # Some codecs accept any bytes, so they would misread the input that follows such a mark.
        own = [mark for mark in _MARKS if not mark.decode(name, "replace")]
        self._foreign_marks = tuple(m for m in _MARKS if not any(o.startswith(m) for o in own))
        self._line_bytes_max = line_bytes_max
        self._first_bytes = b""
        self._has_line_end = False
        self._partial_line = bytearray()

    @property
    def has_partial_line(self) -> bool:
        """Whether an unterminated line is buffered."""
        return bool(self._partial_line)

    def feed(self, chunk: bytes) -> list[bytes | None]:
        """Return the lines that ``chunk`` completes, with None for each oversize line.

        An empty chunk marks the end of the input.

        Raises:
            UnicodeError: The input is not valid in its encoding.
            InputError: CR is the input's only line end, and ``splits_at_cr`` is not set.
        """
        self._first_bytes += chunk[: 4 - len(self._first_bytes)]
        if self._first_bytes.startswith(self._foreign_marks):
            raise UnicodeError("it starts with the byte order mark of another encoding")
        text = self._decoder.decode(chunk, final=not chunk)
        *lines, rest = text.encode(errors="surrogateescape").split(b"\n")
        if lines:
            lines[0] = bytes(self._partial_line) + lines[0]
            self._partial_line.clear()
            self._has_line_end = True
        lines = [line.removesuffix(b"\r") for line in lines]
        # Two extra bytes keep a truncated line over the limit even if it ends in CR.
        self._partial_line += rest[: self._line_bytes_max + 2 - len(self._partial_line)]
        if not chunk and self._partial_line:
            if not self._has_line_end and b"\r" in self._partial_line:
                raise InputError(r"the input's lines end in CR; convert them with tr '\r' '\n'")
            lines.append(bytes(self._partial_line))
            self._partial_line.clear()
        return [line if len(line) <= self._line_bytes_max else None for line in lines]
