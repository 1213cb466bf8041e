"""Split a byte stream into lines, whatever its byte order mark and line ends."""

import codecs
from typing import Final

# UTF-32 comes first, because its little-endian mark starts with that of UTF-16.
_ENCODING_BY_BOM: Final = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
    codecs.BOM_UTF8: None,
}


class LineSplitter:
    """Removes line ends and a leading byte order mark.

    A lone CR ends a line if ``splits_at_cr`` is set, or if the input has no LF where its first line
    could end. Input marked as UTF-16 or UTF-32 is converted to UTF-8, as is unmarked input if
    ``encoding`` is set. All other bytes are preserved.
    """

    def __init__(
        self, line_bytes_max: int, *, splits_at_cr: bool = False, encoding: str | None = None
    ) -> None:
        self._encoding = encoding
        # None until the first LF, the end of the input or the line limit.
        self._splits_at_cr: bool | None = splits_at_cr or None
        self._ended_with_cr = False
        self._line_bytes_max = line_bytes_max
        # The first bytes of the input, or None once the encoding is known.
        self._possible_bom: bytes | None = b""
        self._decoder: codecs.IncrementalDecoder | None = None
        self._partial_line = bytearray()

    @property
    def has_partial_line(self) -> bool:
        """Whether an unterminated line is buffered."""
        return bool(self._partial_line or self._possible_bom)

    def feed(self, chunk: bytes) -> list[bytes | None]:
        """Return the lines that ``chunk`` completes, with None for each oversize line.

        An empty chunk marks the end of the input.

        Raises:
            UnicodeError: The input is not valid in its encoding.
        """
        *lines, rest = self._convert_cr(self._decode(chunk), is_final=not chunk).split(b"\n")
        if lines:
            lines[0] = bytes(self._partial_line) + lines[0]
            self._partial_line.clear()
        lines = [line.removesuffix(b"\r") for line in lines]
        # Two extra bytes keep a truncated line over the limit even if it ends in CR.
        self._partial_line += rest[: self._line_bytes_max + 2 - len(self._partial_line)]
        if not chunk and self._partial_line:
            lines.append(bytes(self._partial_line))
            self._partial_line.clear()
        return [line if len(line) <= self._line_bytes_max else None for line in lines]

    def _convert_cr(self, data: bytes, *, is_final: bool) -> bytes:
        """Replace CR line ends with LF."""
        if self._splits_at_cr is None:
            remaining = self._line_bytes_max + 2 - len(self._partial_line)
            if b"\n" in data[:remaining]:
                self._splits_at_cr = False
            elif is_final or len(data) >= remaining:
                data = bytes(self._partial_line) + data
                self._partial_line.clear()
                self._splits_at_cr = b"\r" in data[: self._line_bytes_max + 1]
        if not self._splits_at_cr or not data:
            return data
        # A CRLF may be divided between two chunks.
        start = int(self._ended_with_cr and data.startswith(b"\n"))
        self._ended_with_cr = data.endswith(b"\r")
        return data[start:].replace(b"\r\n", b"\n").replace(b"\r", b"\n")

    def _decode(self, chunk: bytes) -> bytes:
        is_final = not chunk
        if self._possible_bom is not None:
            chunk = self._possible_bom = self._possible_bom + chunk
            if not is_final and any(mark.startswith(chunk) for mark in _ENCODING_BY_BOM):
                return b""
            self._possible_bom = None
            mark = next(filter(chunk.startswith, _ENCODING_BY_BOM), b"")
            chunk = chunk.removeprefix(mark)
            if encoding := _ENCODING_BY_BOM.get(mark, self._encoding):
                self._decoder = codecs.getincrementaldecoder(encoding)()
        return chunk if self._decoder is None else self._decoder.decode(chunk, is_final).encode()
