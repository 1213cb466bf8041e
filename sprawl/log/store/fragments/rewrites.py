"""Plan the changes to stored fragments for cleaning, space reclamation and repair.

Each ``Rewrite`` is one transaction and leaves a valid log. Nothing here writes.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Final, Protocol

from sprawl._native import cut_log, reshape_log, thin_span
from sprawl.errors import LogDamaged
from sprawl.limits import CLEANED_FRAGMENTS_COUNT, LOG_READ_BYTES_MAX, SPARSE_STEP_BYTES
from sprawl.log.store.fragments.encoding import (
    FRAGMENT_DATA_BYTES_MAX,
    FRAGMENT_HEADER_BYTES,
    Fragment,
    cleaned_item,
    fragment_item,
)
from sprawl.log.store.index_store import Item
from sprawl.log.store.payloads import (
    Cleaned,
    Corruption,
    LogBytes,
    PayloadStore,
    Range,
    Rewrite,
)

_lsn: Final = attrgetter("lsn")


class Fragments(PayloadStore, Protocol):
    """A payload store that exposes its fragments."""

    def list_fragments(self, lsn: int, end_lsn: int) -> list[Fragment]:
        """Return the fragments that cover ``[lsn, end_lsn)``. Raises LogDamaged."""

    def iter_fragments(self, lsn: int, end_lsn: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield the unverified keys and values below ``end_lsn``, from the one at or below ``lsn``."""


# --- Cleaning ---


def plan_cleaning(
    store: Fragments, window: Range, kept: Sequence[Range], replaced: Mapping[int, bytes]
) -> tuple[list[LogBytes], list[Rewrite]]:
    """Implement ``PayloadStore.plan_cleaning``."""
    groups = list(_transaction_groups(store.list_fragments(*window)))
    remaining = list(_read(store, _split_at(kept, [group[0].lsn for group in groups])))
    if replaced:
        remaining += [LogBytes(lsn, data) for lsn, data in replaced.items() if data]
        remaining.sort(key=_lsn)
        groups = [
            group for group in groups if _has_bytes_to_remove(store, window, group, remaining)
        ]
    return remaining, [_clean_group(store, window, group, remaining) for group in groups]


def _transaction_groups(fragments: Sequence[Fragment]) -> Iterator[Sequence[Fragment]]:
    """Group fragments into transactions. Every group but the first starts at an entry boundary."""
    begin = 0
    for at, fragment in enumerate(fragments):
        if at - begin >= CLEANED_FRAGMENTS_COUNT and fragment.first_entry_lsn == fragment.lsn:
            yield fragments[begin:at]
            begin = at
    yield fragments[begin:]


def _split_at(ranges: Iterable[Range], boundaries: Sequence[int]) -> Iterator[Range]:
    for start, end in ranges:
        inner = boundaries[bisect_right(boundaries, start) : bisect_left(boundaries, end)]
        yield from pairwise((start, *inner, end))


def _read(store: PayloadStore, ranges: Iterable[Range]) -> Iterator[LogBytes]:
    """Yield the bytes of each range. Raises LogDamaged if any are absent."""
    reads: list[list[tuple[int, int]]] = [[]]
    size = 0
    for start, end in ranges:
        if size + end - start > LOG_READ_BYTES_MAX:
            reads.append([])
            size = 0
        reads[-1].append((start, end - start))
        size += end - start
    for read in reads:
        for (lsn, _), part in zip(read, store.read_ranges(read), strict=True):
            if not isinstance(part, bytes):
                raise LogDamaged(f"log positions {part.lsn} to {part.end_lsn} cannot be read")
            yield LogBytes(lsn, part)


def _overlap(
    window: Range, group: Sequence[Fragment], remaining: Sequence[LogBytes]
) -> tuple[int, int, Sequence[LogBytes]]:
    """Return the start and end of the part of ``window`` in ``group``, and its remaining bytes."""
    start, end = max(group[0].lsn, window[0]), min(group[-1].end_lsn, window[1])
    first, last = (bisect_left(remaining, lsn, key=_lsn) for lsn in (start, end))
    return start, end, remaining[first:last]


def _has_bytes_to_remove(
    store: PayloadStore, window: Range, group: Sequence[Fragment], remaining: Sequence[LogBytes]
) -> bool:
    """Return whether ``group`` holds more of the window than its ``remaining`` bytes."""
    start, end, inside = _overlap(window, group, remaining)
    parts = store.iter_range(start, end)
    cleaned = sum(part.end_lsn - part.lsn for part in parts if isinstance(part, Cleaned))
    return sum(len(part.data) for part in inside) != end - start - cleaned


def _clean_group(
    store: PayloadStore, window: Range, group: Sequence[Fragment], remaining: Sequence[LogBytes]
) -> Rewrite:
    """Replace ``group`` with the ``remaining`` bytes and cleaned markers.

    Bytes that belong to adjacent windows are preserved.
    """
    first, group_end = group[0], group[-1].end_lsn
    start, end, inside = _overlap(window, group, remaining)
    items: list[Item] = []
    if first.lsn < start:
        entry = (
            first.first_entry_lsn
            if first.first_entry_lsn is not None and first.first_entry_lsn < start
            else None
        )
        items.append(fragment_item(first.lsn, store.read(first.lsn, start - first.lsn), entry))
    at = start
    for part in inside:
        if at < part.lsn:
            items.append(cleaned_item(at, part.lsn))
        items += cut_log(part.lsn, [part.data])
        at = part.lsn + len(part.data)
    if at < end:
        items.append(cleaned_item(at, end))
    if end < group_end:
        items.append(fragment_item(end, store.read(end, group_end - end), end))
    return Rewrite(first.lsn, group_end, items)


# --- Space reclamation ---


def split(store: Fragments, window: Range) -> list[Range]:
    """Implement ``PayloadStore.split``."""
    starts, end_lsn = [window[0]], window[1]
    for fragment in store.list_fragments(*window):
        lsn = fragment.first_entry_lsn
        if lsn is not None and starts[-1] + SPARSE_STEP_BYTES <= lsn < end_lsn:
            starts.append(lsn)
    return list(pairwise((*starts, end_lsn)))


def plan_sparse(
    store: Fragments, step: Range, dead: Sequence[Range], restored: Sequence[tuple[int, bytes]]
) -> tuple[Rewrite, int] | None:
    """Plan to store ``step`` without the ``dead`` ranges and with the ``restored`` entries.

    Return the rewrite and the change in absent bytes, or None if nothing would change.
    """
    fragments = store.list_fragments(*step)
    reshaped = reshape_log(list(store.iter_fragments(*step)), step, dead, restored)
    return reshaped and (Rewrite(fragments[0].lsn, fragments[-1].end_lsn, reshaped[0]), reshaped[1])


# --- Repair ---


def plan_overwrite(store: Fragments, lsn: int, data: bytes) -> Rewrite:
    """Patch ``data`` into the valid fragments at ``lsn``, and create those that are not valid."""
    first_lsn, end_lsn = lsn, lsn + len(data)
    items: dict[bytes, Item] = {}
    holes = _corrupt_ranges(store, lsn, end_lsn)
    for key, value in store.iter_fragments(lsn, end_lsn):
        start = int.from_bytes(key)
        at = max(start, lsn)
        if any(hole.lsn <= at < hole.end_lsn for hole in holes):
            continue
        if span := thin_span(key, value, at):
            _, stop, byte = span
        else:
            stop = start + len(value) - FRAGMENT_HEADER_BYTES
            byte = FRAGMENT_HEADER_BYTES + at - start
        items[key] = key, value
        if byte is not None and at < (stop := min(stop, end_lsn)):
            items[key] = key, value[:byte] + data[at - lsn : stop - lsn] + value[byte + stop - at :]
        first_lsn = min(first_lsn, start)
    for hole in holes:
        starts = range(hole.lsn, hole.end_lsn, FRAGMENT_DATA_BYTES_MAX)
        for start, stop in pairwise((*starts, hole.end_lsn)):
            entry = lsn if start == lsn else None
            item = fragment_item(start, data[start - lsn : stop - lsn], entry)
            items[item[0]] = item
    return Rewrite(first_lsn, end_lsn, [items[key] for key in sorted(items)])


def plan_header_repairs(store: Fragments, lsn: int, end_lsn: int) -> Iterator[Rewrite]:
    """Yield a rewrite for each fragment in a range that has a corrupt header."""
    for hole in _corrupt_ranges(store, lsn, end_lsn):
        for key, value in list(store.iter_fragments(hole.lsn, hole.end_lsn)):
            start, data = int.from_bytes(key), value[FRAGMENT_HEADER_BYTES:]
            end = start + len(data)
            if end <= hole.lsn or not 0 < len(data) <= FRAGMENT_DATA_BYTES_MAX:
                continue
            # The size of a cleaned or sparse fragment does not match its range.
            starts = (int.from_bytes(other) for other, _ in store.iter_fragments(start, end + 1))
            following = [other for other in starts if other > start]
            if following == [end] or (not following and store.bounds()[1] == end):
                yield Rewrite(start, end, [fragment_item(start, data, None)])


def _corrupt_ranges(store: PayloadStore, lsn: int, end_lsn: int) -> list[Corruption]:
    return [part for part in store.iter_range(lsn, end_lsn) if isinstance(part, Corruption)]
