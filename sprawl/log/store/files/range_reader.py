"""Read and scan log ranges through an ``ExtentReader``.

The native reader rejects a whole span whose hash cannot be confirmed. This module recovers the
entries of such a span that match the window index.

If the device loses a write, a recycled file still holds old entries whose own checksums are valid.
Each appended span therefore has a hash of its position and its entries' checksums. One destroyed
entry header makes that hash incomputable.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from sprawl._native import ExtentReader
from sprawl.log.store.files.indexed_entries import IndexedEntries, IndexVerifier
from sprawl.log.store.files.layout import SpanKind
from sprawl.log.store.index_store import IndexStore
from sprawl.log.store.payloads import (
    Absent,
    Cleaned,
    Corruption,
    LogBytes,
    Pruned,
    Range,
    ScanStep,
)


class RangeReader:
    """Turns the results of an ``ExtentReader`` into those of ``PayloadStore``. Thread-safe."""

    def __init__(self, index: IndexStore) -> None:
        self._verifier: Final = IndexVerifier(index)

    def read(self, ranges: Sequence[tuple[int, int]], reader: ExtentReader) -> list[bytes | Absent]:
        """Return the bytes of each ``(lsn, length)``, or its first absent part."""
        return [
            one
            if isinstance(one, bytes)
            else self._reread(lsn, lsn + length, _absent(*one), reader)
            for (lsn, length), one in zip(ranges, reader.read(ranges), strict=True)
        ]

    def read_parts(
        self, lsn: int, end_lsn: int, reader: ExtentReader, *, allow_stale: bool = False
    ) -> list[LogBytes | Absent]:
        """Return the data and absent ranges that make up ``[lsn, end_lsn)``."""
        parts: list[LogBytes | Absent] = []
        for part in _read_parts(lsn, end_lsn, reader, allow_stale=allow_stale):
            if not (isinstance(part, Corruption) and part.why == ExtentReader.STALE_REASON):
                parts.append(part)
                continue
            span, entries = self._verify_span(part.lsn, reader)
            for start, end, is_intact in _split(part.lsn, part.end_lsn, entries.intact):
                parts.append(
                    LogBytes(start, span.data[start - span.lsn : end - span.lsn])
                    if is_intact
                    else Corruption(start, end, part.why)
                )
        return parts

    def scan(self, lsn: int, end_lsn: int, reader: ExtentReader) -> ScanStep:
        """Verify the entries of ``[lsn, end_lsn)``."""
        read_bytes, found = reader.scan(lsn, end_lsn)
        corrupt: list[Corruption] = []
        for one in (Corruption(*fields) for fields in found):
            if one.why != ExtentReader.STALE_REASON:
                corrupt.append(one)
                continue
            span, entries = self._verify_span(one.lsn, reader)
            for start, end, is_intact in _split(one.lsn, one.end_lsn, entries.intact):
                if not is_intact:
                    header = one.header if start == one.lsn else None
                    is_unverifiable = (
                        bool(entries.corrupt)
                        and end <= span.lsn + len(span.data)
                        and not any(start <= at < end for at, _ in entries.corrupt)
                    )
                    corrupt.append(Corruption(start, end, one.why, header, is_unverifiable))
        return ScanStep(read_bytes, corrupt)

    def _reread(
        self, lsn: int, end_lsn: int, first: Absent, reader: ExtentReader
    ) -> bytes | Absent:
        """Read a range again if its ``first`` absent part is a span with an unconfirmed hash."""
        if not (isinstance(first, Corruption) and first.why == ExtentReader.STALE_REASON):
            return first
        data = []
        for part in self.read_parts(lsn, end_lsn, reader):
            if not isinstance(part, LogBytes):
                return part
            data.append(part.data)
        return b"".join(data)

    def _verify_span(self, lsn: int, reader: ExtentReader) -> tuple[LogBytes, IndexedEntries]:
        """Read the span that covers ``lsn``, and compare it with the index."""
        bounds = reader.span_at(lsn)
        assert bounds is not None, f"no span covers log position {lsn}"
        data = b"".join(
            part.data if isinstance(part, LogBytes) else bytes(part.end_lsn - part.lsn)
            for part in _read_parts(*bounds, reader, allow_stale=True)
        )
        span = LogBytes(bounds[0], data)
        return span, self._verifier.verify(span)


def _split(lsn: int, end_lsn: int, intact: Sequence[Range]) -> Iterator[tuple[int, int, bool]]:
    """Divide a range into (start, end, whether one of the ascending ``intact`` ranges has it)."""
    for start, end in intact:
        if lsn < end and start < end_lsn and lsn < end_lsn:
            if lsn < start:
                yield lsn, start, False
            yield max(lsn, start), min(end, end_lsn), True
            lsn = end
    if lsn < end_lsn:
        yield lsn, end_lsn, False


def _absent(kind: int, lsn: int, end_lsn: int, why: str) -> Absent:
    if kind == SpanKind.LOST:
        return Corruption(lsn, end_lsn, why)
    return Cleaned(lsn, end_lsn) if kind == SpanKind.CLEANED else Pruned(lsn, end_lsn)


def _read_parts(
    lsn: int, end_lsn: int, reader: ExtentReader, *, allow_stale: bool
) -> list[LogBytes | Absent]:
    layout = reader.layout(lsn, end_lsn)
    with_data = [(start, end - start) for kind, start, end, _ in layout if kind == SpanKind.ENTRIES]
    found = iter(reader.read(with_data, allow_stale=allow_stale))
    parts: list[LogBytes | Absent] = []
    for kind, start, end, why in layout:
        if kind != SpanKind.ENTRIES:
            parts.append(_absent(kind, start, end, why))
        elif isinstance(data := next(found), bytes):
            parts.append(LogBytes(start, data))
        else:
            unreadable = _absent(*data)
            parts += _read_parts(start, unreadable.lsn, reader, allow_stale=allow_stale)
            parts.append(unreadable)
            parts += _read_parts(unreadable.end_lsn, end, reader, allow_stale=allow_stale)
    return parts
