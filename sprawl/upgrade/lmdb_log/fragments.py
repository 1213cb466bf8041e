"""Describe the fragments of an old ``log`` database as extents of the adopted file.

The key of a fragment is its first LSN. docs/design/formats.md has the three kinds of value.

Reading every fragment's header would cost one random read per 64 KiB of the log, so most are not
read. A fragment is a data fragment if its size equals the distance to the next key: a cleaned one
has no bytes, and each gap of a sparse one is longer than its row in the table. The window index then
supplies the entry boundary, at which a scan resumes after corruption.
"""

import struct
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import chain, pairwise
from typing import Final, NamedTuple

from xxhash import xxh3_64_intdigest

from sprawl.log.store.files.layout import SpanKind
from sprawl.upgrade.lmdb_log.tree import DataFile, Value

_HEADER_STRUCT: Final = struct.Struct("<IIQ")
_HEADER_BYTES: Final = _HEADER_STRUCT.size
_DATA_BYTES_MAX: Final = 65_520 - _HEADER_BYTES
_DATA, _CLEANED, _SPARSE = 1, 2, 3
_CHECKSUM_STRUCT: Final = struct.Struct("<Q")
_RUN_TABLE_ENTRY_STRUCT: Final = struct.Struct("<II")
_KEY_BYTES: Final = 8
_LSN_MAX: Final = 2**63 - 2**32

Span = tuple[int, int]
"""A ``SpanKind`` and a length."""


class Fragment(NamedTuple):
    """A log range from ``lsn``. The bytes of its data spans start at ``offset`` in the old file."""

    lsn: int
    end_lsn: int
    offset: int
    spans: Sequence[Span]


class SharedPage(Exception):
    """Two values claim the same page, so at least one page number is corrupt."""


class FragmentReader:
    """Converts the values of one file.

    ``entry_lsns`` are known entry boundaries in ascending order, about one per fragment, and
    ``sealed_lsn`` is the end of the last window. ``reads_all_headers`` is for a corrupt file.
    """

    def __init__(
        self, file: DataFile, entry_lsns: Sequence[int], sealed_lsn: int, *, reads_all_headers: bool
    ) -> None:
        self._file: Final = file
        self._entry_lsns: Final = entry_lsns
        self._sealed_lsn: Final = sealed_lsn
        self._reads_all_headers: Final = reads_all_headers
        self._is_page_used: Final = bytearray(file.size_bytes // file.page_bytes + 1)

    def convert(self, values: Iterator[Value]) -> Iterator[Fragment]:
        """Yield the valid fragments in ascending order. Corrupt ones leave gaps.

        Raises SharedPage unless ``reads_all_headers`` is set.
        """
        end_lsn = 0
        for value, following in pairwise(chain(values, [Value(b"", 0, 0, False)])):
            lsn, next_lsn = _key_lsn(value.key), _key_lsn(following.key)
            is_data = lsn + value.length - _HEADER_BYTES == next_lsn > lsn >= end_lsn
            if is_data and next_lsn <= self._sealed_lsn and not self._reads_all_headers:
                fragment: Fragment | None = self._from_index(value, lsn, next_lsn)
            else:
                fragment = self._from_header(value, end_lsn, lsn, next_lsn)
            if fragment is not None and end_lsn <= fragment.lsn and fragment.end_lsn <= _LSN_MAX:
                self._assign_pages(value)
                end_lsn = fragment.end_lsn
                yield fragment

    def _from_index(self, value: Value, lsn: int, end_lsn: int) -> Fragment:
        at = bisect_left(self._entry_lsns, lsn)
        entry_lsn = self._entry_lsns[at] if at < len(self._entry_lsns) else end_lsn
        return _data_fragment(value, lsn, entry_lsn - lsn)

    def _from_header(
        self, value: Value, expected_lsn: int, lsn: int, next_lsn: int
    ) -> Fragment | None:
        if value.length < _HEADER_BYTES:
            return None
        head = self._file.read(value.offset, _HEADER_BYTES)
        first_word, length, own_lsn = _HEADER_STRUCT.unpack(head)
        kind, number, data_bytes = first_word & 0xFF, first_word >> 8, value.length - _HEADER_BYTES
        # The key and the header both have the position, and the previous fragment breaks a tie.
        if own_lsn in (lsn, expected_lsn) and length:
            if kind == _DATA and length == data_bytes:
                return _data_fragment(value, own_lsn, number)
            if first_word == _CLEANED and not data_bytes:
                return self._cleaned_fragment(own_lsn, own_lsn + length, next_lsn)
            if kind == _SPARSE and (sparse := self._sparse_fragment(value, head)):
                return sparse
        # The header is corrupt. If the size fits, the checksums of the entries judge the bytes.
        is_last = next_lsn < 0 and lsn == expected_lsn and kind != _SPARSE
        is_own_page = own_lsn == lsn or not self._reads_all_headers
        fits = lsn >= 0 and (is_last or lsn + data_bytes == next_lsn)
        if fits and is_own_page and 0 < data_bytes <= _DATA_BYTES_MAX:
            return _data_fragment(value, lsn, data_bytes)
        return None

    def _cleaned_fragment(self, lsn: int, end_lsn: int, next_lsn: int) -> Fragment:
        # The length has no checksum, unlike the end of the last window.
        if next_lsn > lsn:
            end_lsn = min(end_lsn, next_lsn)
        elif next_lsn < 0 and self._sealed_lsn > lsn:
            end_lsn = self._sealed_lsn
        return Fragment(lsn, end_lsn, 0, [(SpanKind.CLEANED, end_lsn - lsn)])

    def _sparse_fragment(self, value: Value, head: bytes) -> Fragment | None:
        first_word, length, lsn = _HEADER_STRUCT.unpack(head)
        data_at = (
            _HEADER_BYTES + _CHECKSUM_STRUCT.size + (first_word >> 8) * _RUN_TABLE_ENTRY_STRUCT.size
        )
        if data_at > value.length:
            return None
        stored = self._file.read(value.offset + _HEADER_BYTES, data_at - _HEADER_BYTES)
        table = stored[_CHECKSUM_STRUCT.size :]
        if (
            xxh3_64_intdigest(table, xxh3_64_intdigest(head))
            != _CHECKSUM_STRUCT.unpack_from(stored)[0]
        ):
            return None
        spans: list[Span] = []
        covered = data_bytes = 0
        for start, total in _RUN_TABLE_ENTRY_STRUCT.iter_unpack(table):
            spans += [(SpanKind.PRUNED, start - covered), (SpanKind.ENTRIES, total - data_bytes)]
            covered, data_bytes = start + total - data_bytes, total
        spans.append((SpanKind.PRUNED, length - covered))
        if data_at + data_bytes != value.length or any(size < 0 for _, size in spans):
            return None
        return Fragment(lsn, lsn + length, value.offset + data_at, [one for one in spans if one[1]])

    def _assign_pages(self, value: Value) -> None:
        """Check that no page is used twice, because releasing one extent would destroy the other."""
        if value.is_overflow and not self._reads_all_headers:
            first = value.offset // self._file.page_bytes
            end = (value.offset + value.length - 1) // self._file.page_bytes + 1
            if self._is_page_used.find(1, first, end) >= 0:
                raise SharedPage
            self._is_page_used[first:end] = b"\1" * (end - first)


def _key_lsn(key: bytes) -> int:
    """Return the position in a key, or -1 if it is malformed."""
    return int.from_bytes(key) if len(key) == _KEY_BYTES else -1


def _data_fragment(value: Value, lsn: int, first_entry: int) -> Fragment:
    """Describe a data fragment. ``first_entry`` is beyond its end if no entry is known to start."""
    length = value.length - _HEADER_BYTES
    spans: Sequence[Span]
    if first_entry >= length:
        spans = [(SpanKind.CONTINUATION, length)]
    elif first_entry:
        spans = [(SpanKind.CONTINUATION, first_entry), (SpanKind.ENTRIES, length - first_entry)]
    else:
        spans = [(SpanKind.ENTRIES, length)]
    return Fragment(lsn, lsn + length, value.offset + _HEADER_BYTES, spans)
