"""Encode fragments, and read log bytes from them with an LMDB cursor.

The key of a fragment is its log position. See docs/design/formats.md for the three kinds of value:
plain fragments, cleaned markers and sparse fragments.
"""

import struct
from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from sprawl._native import join_views, thin_span
from sprawl.errors import LogDamaged
from sprawl.limits import DISK_VALUE_BYTES_MAX
from sprawl.log.store.environment import Cursor
from sprawl.log.store.index_store import Item
from sprawl.log.store.payloads import Absent, Cleaned, Corruption, LogBytes, Pruned

FRAGMENT_HEADER_BYTES: Final = 16
FRAGMENT_DATA_BYTES_MAX: Final = DISK_VALUE_BYTES_MAX - FRAGMENT_HEADER_BYTES
_FRAGMENT_VERSION: Final = 1
# Marks a header-only fragment that stands for a cleaned range.
_CLEANED_VERSION: Final = 2
# Marks a sparse fragment, from which some entries were removed.
_SPARSE_VERSION: Final = 3
_FRAGMENT_HEADER: Final = struct.Struct("<B3sIQ")
assert _FRAGMENT_HEADER.size == FRAGMENT_HEADER_BYTES
_NO_ENTRY: Final = b"\xff\xff\xff"
_KEY: Final = struct.Struct(">Q")

lsn_key: Final = _KEY.pack
"""Encodes a log position as a fragment key."""


class Fragment(Struct, frozen=True):
    """The log range of one fragment.

    ``first_entry_lsn`` is the position of the first entry that starts in it, or None. Cleaned markers and
    sparse fragments always start at an entry boundary.
    """

    lsn: int
    end_lsn: int
    first_entry_lsn: int | None


def key_lsn(key: bytes | memoryview) -> int:
    """Decode a fragment key into a log position. Raise LogDamaged if it is malformed."""
    if len(key) != _KEY.size:
        raise LogDamaged(f"a key of the log has {len(key)} bytes")
    lsn: int = _KEY.unpack(key)[0]
    return lsn


def fragment_item(lsn: int, data: bytes, first_entry_lsn: int | None) -> Item:
    """Encode the log bytes ``data`` at position ``lsn`` as an LMDB key and value.

    ``first_entry_lsn`` is the position of the first entry that starts in ``data``, or None.
    """
    first = _NO_ENTRY if first_entry_lsn is None else (first_entry_lsn - lsn).to_bytes(3, "little")
    return lsn_key(lsn), _FRAGMENT_HEADER.pack(_FRAGMENT_VERSION, first, len(data), lsn) + data


def cleaned_item(lsn: int, end_lsn: int) -> Item:
    """Encode the LMDB key and value that mark ``[lsn, end_lsn)`` as removed, not corrupt."""
    return lsn_key(lsn), _FRAGMENT_HEADER.pack(_CLEANED_VERSION, bytes(3), end_lsn - lsn, lsn)


def list_fragments(cursor: Cursor, lsn: int, end_lsn: int) -> list[Fragment]:
    """Return the fragments that cover ``[lsn, end_lsn)``, in order.

    Raises LogDamaged if one is missing or corrupt.
    """
    found: list[Fragment] = []
    has_item = seek_fragment(cursor, lsn_key(lsn))
    at = min(lsn, key_lsn(cursor.key())) if has_item else lsn
    while has_item and at < end_lsn:
        start, value = key_lsn(cursor.key()), cursor.value()
        is_plain = not (_is_cleaned(start, value) or _sparse_end(start, value))
        if start != at or (is_plain and _header_fault(start, value)):
            break
        at = fragment_end(cursor.key(), value)
        found.append(Fragment(start, at, _first_entry_lsn(start, value) if is_plain else start))
        has_item = cursor.next()
    if at < end_lsn or found[0].end_lsn <= lsn:
        raise LogDamaged(f"no valid log fragment covers position {max(at, lsn)}")
    return found


def first_kept_key(cursor: Cursor, end_lsn: int) -> bytes:
    """Return the key below which all fragments end at or before ``end_lsn``."""
    end = lsn_key(end_lsn)
    has_item = cursor.prev() if cursor.set_range(end) else cursor.last()
    is_crossing = has_item and fragment_end(cursor.key(), cursor.value()) > end_lsn
    return bytes(cursor.key()) if is_crossing else end


def read_parts(cursor: Cursor, lsn: int, end_lsn: int) -> Iterator[LogBytes | Absent]:
    """Yield the data and absent ranges of ``[lsn, end_lsn)``, joining adjacent data into bytes."""
    parts: list[memoryview] = []
    start = lsn
    for at, data in _walk(cursor, lsn, end_lsn):
        if not isinstance(data, memoryview):
            if parts:
                yield LogBytes(start, join_views(parts))
                parts = []
            yield data
            continue
        if not parts:
            start = at
        parts.append(data)
    if parts:
        yield LogBytes(start, join_views(parts))


def read_range(cursor: Cursor, lsn: int, end_lsn: int) -> bytes | Absent:
    """Return the bytes ``[lsn, end_lsn)``, or their first absent part."""
    parts: list[memoryview] = []
    # This runs for every batch that is read, so intact, ordinary fragments bypass `_walk`.
    has_item = cursor.prev() if cursor.set_range(lsn_key(lsn + 1)) else cursor.last()
    while has_item:
        key, value = cursor.item()
        start = key_lsn(key)
        stop = start + len(value) - FRAGMENT_HEADER_BYTES
        if not start <= lsn < stop or _header_fault(start, value):
            break
        skip = FRAGMENT_HEADER_BYTES - start
        parts.append(value[skip + lsn : skip + end_lsn])
        if stop >= end_lsn:
            return join_views(parts)
        lsn, has_item = stop, cursor.next()
    for _, data in _walk(cursor, lsn, end_lsn):
        if not isinstance(data, memoryview):
            return data
        parts.append(data)
    return join_views(parts)


def _walk(cursor: Cursor, lsn: int, end_lsn: int) -> Iterator[tuple[int, memoryview | Absent]]:
    """Yield the data views and absent ranges that make up ``[lsn, end_lsn)``.

    The views are valid only inside the transaction.
    """
    at = lsn
    has_item = seek_fragment(cursor, lsn_key(at))
    while at < end_lsn:
        start = key_lsn(cursor.key()) if has_item else end_lsn
        if start > at or not has_item:
            stop = min(start, end_lsn)
            yield at, Corruption(at, stop, "no log fragment covers it")
            at = stop
            continue
        value = cursor.value()
        if _is_cleaned(start, value):
            stop = min(fragment_end(cursor.key(), value), end_lsn)
            has_item = cursor.next()
            if has_item:
                # A corrupt length in the marker must not hide the next fragment.
                stop = min(stop, key_lsn(cursor.key()))
            if stop > at:
                yield at, Cleaned(at, stop)
                at = stop
            continue
        if _seems_sparse(value) and (span := thin_span(cursor.key(), value, at)):
            value_end, stop, byte = span
            if at < (stop := min(stop, end_lsn)):
                yield at, Pruned(at, stop) if byte is None else value[byte : byte + stop - at]
                at = stop
            if at >= value_end:
                has_item = cursor.next()
            continue
        why = _header_fault(start, value)
        has_item = cursor.next()
        if why:
            stop = min(key_lsn(cursor.key()), end_lsn) if has_item else end_lsn
            if stop > at:
                yield at, Corruption(at, stop, why)
                at = stop
            continue
        stop = min(start + len(value) - FRAGMENT_HEADER_BYTES, end_lsn)
        if stop > at:
            skip = FRAGMENT_HEADER_BYTES + at - start
            yield at, value[skip : skip + stop - at]
            at = stop


def seek_fragment(cursor: Cursor, key: bytes) -> bool:
    """Move to the greatest key <= ``key``, else to the first key. Return False if there is none."""
    if not cursor.set_range(key):
        return cursor.last()
    return bytes(cursor.key()) == key or cursor.prev() or cursor.first()


def _is_cleaned(lsn: int, value: memoryview) -> bool:
    """Return True if ``value`` is a valid marker for a cleaned range that starts at ``lsn``."""
    if len(value) != FRAGMENT_HEADER_BYTES:
        return False
    version, first, length, own_lsn = _FRAGMENT_HEADER.unpack(value)
    has_form = version == _CLEANED_VERSION and first == bytes(3) and length > 0
    return bool(has_form and own_lsn == lsn)


def _seems_sparse(value: memoryview) -> bool:
    return len(value) > 0 and value[0] == _SPARSE_VERSION


def _sparse_end(lsn: int, value: memoryview) -> int:
    """Return the end position of a valid, sparse fragment, or 0 for any other value."""
    span = thin_span(lsn_key(lsn), value, lsn) if _seems_sparse(value) else None
    return span[0] if span else 0


def _first_entry_lsn(lsn: int, value: memoryview) -> int | None:
    """Return the position of the first entry that starts in a valid fragment, or None."""
    first = _FRAGMENT_HEADER.unpack_from(value)[1]
    return None if first == _NO_ENTRY else lsn + int.from_bytes(first, "little")


def _header_fault(lsn: int, value: memoryview) -> str:
    """Describe what is wrong with a fragment's header, or return "" if it is valid."""
    if len(value) < FRAGMENT_HEADER_BYTES:
        return f"its fragment has {len(value)} bytes"
    version, _, length, own_lsn = _FRAGMENT_HEADER.unpack_from(value)
    if version != _FRAGMENT_VERSION:
        return f"its fragment has version {version}"
    if own_lsn != lsn:
        return f"its fragment has position {own_lsn}"
    if length != len(value) - FRAGMENT_HEADER_BYTES:
        return f"its fragment has {len(value) - FRAGMENT_HEADER_BYTES} of {length} bytes"
    return ""


def fragment_end(key: memoryview, value: memoryview) -> int:
    """Return the end position of a fragment.

    The end comes from the value's size, so a corrupt header cannot change it. The header is used
    only for cleaned markers, sparse fragments and values with an impossible size.
    """
    lsn = key_lsn(key)
    if end_lsn := _sparse_end(lsn, value):
        return end_lsn
    size = max(0, len(value) - FRAGMENT_HEADER_BYTES)
    if _is_cleaned(lsn, value) or size > FRAGMENT_DATA_BYTES_MAX:
        length: int = _FRAGMENT_HEADER.unpack_from(value)[2]
        return lsn + length
    return lsn + size
