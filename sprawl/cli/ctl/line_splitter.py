"""Split a byte stream into lines, in bounded memory."""

import codecs
from typing import Final

# UTF-32 comes first, because its little-endian mark starts with that of UTF-16.
_ENCODINGS: Final = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
    codecs.BOM_UTF8: None,
}


class LineSplitter:
    """Removes LF and CRLF terminators and a leading byte order mark.

    Input marked as UTF-16 or UTF-32 is converted to UTF-8. All other bytes are preserved.
    """

    def __init__(self, line_bytes_max: int) -> None:
        self._line_bytes_max = line_bytes_max
        # The first bytes of the input, or None once the encoding is known.
        self._prefix: bytes | None = b""
        self._decoder: codecs.IncrementalDecoder | None = None
        self._partial = bytearray()

    @property
    def has_partial_line(self) -> bool:
        """Whether an unterminated line is buffered."""
        return bool(self._partial or self._prefix)

    def feed(self, chunk: bytes) -> list[bytes | None]:
        """Return the lines that ``chunk`` completes, with None for each oversize line.

        An empty chunk marks the end of the input.

        Raises:
            UnicodeError: The input is not valid in the encoding that its mark declares.
        """
        *lines, rest = self._decode(chunk).split(b"\n")
        if lines:
            lines[0] = bytes(self._partial) + lines[0]
            self._partial.clear()
        lines = [line.removesuffix(b"\r") for line in lines]
        # Two extra bytes keep a truncated line over the limit even if it ends in CR.
        self._partial += rest[: self._line_bytes_max + 2 - len(self._partial)]
        if not chunk and self._partial:
            lines.append(bytes(self._partial))
            self._partial.clear()
        return [line if len(line) <= self._line_bytes_max else None for line in lines]

    def _decode(self, chunk: bytes) -> bytes:
        is_final = not chunk
        if self._prefix is not None:
            chunk = self._prefix = self._prefix + chunk
            if not is_final and any(mark.startswith(chunk) for mark in _ENCODINGS):
                return b""
            self._prefix = None
            mark = next(filter(chunk.startswith, _ENCODINGS), b"")
            chunk = chunk.removeprefix(mark)
            if encoding := _ENCODINGS.get(mark):
                self._decoder = codecs.getincrementaldecoder(encoding)()
        return chunk if self._decoder is None else self._decoder.decode(chunk, is_final).encode()
