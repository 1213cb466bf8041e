"""Reclaim space by rewriting mostly obsolete windows in place.

Batches are kept or removed whole. Kept batches retain their bytes and positions, and are verified
before anything is removed. Removed ranges get explicit markers, so an unmarked hole still means
corruption. This module only plans the writes, and runs on pool threads.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, Protocol

from msgspec import Struct

from sprawl._native import Lifespans, cut_log
from sprawl.errors import LogDamaged
from sprawl.limits import (
    CLEANED_BYTES_MIN,
    CLEANED_FRAGMENTS_COUNT,
    CLEANED_RUN_BYTES,
    CLEANED_SHARE,
    CLEANED_URGENT_PERCENT,
    LOG_READ_BYTES_MAX,
    LOG_STRETCH_BYTES,
)
from sprawl.log.index.checkpoint import cleaned_state, end_states, slot_states
from sprawl.log.index.verification import build_live_index, prune_state_key
from sprawl.log.index.windows import IndexCorrupted, Window, Windows, window_of
from sprawl.log.store.log_store import (
    Absent,
    Cleaned,
    Cleaning,
    Item,
    LogStore,
    Piece,
    Rewrite,
    cleaned_item,
    fragment_item,
)

_SECTION: Final = struct.Struct(">QB")
_PARTITION_ORDER: Final = 1
_EXPIRIES: Final = 5

Run = tuple[int, int]
"""A log range ``[start, end)`` of adjacent whole batches."""


class Engine(Protocol):
    """The engine operations that decide which batches are still live."""

    def kept_ranges(self, value: bytes) -> tuple[Sequence[tuple[int, int]], int]:
        """Return the batches that cleaning must keep, and the size of all batches in ``value``.

        ``value`` is a part of a log window's partition index. Each returned batch is a (position
        within the window, length) pair.
        """

    def live_bytes(self, value: bytes, lifespans: Lifespans, start: int) -> tuple[int, int | None]:
        """Sum the sizes of the readable batches in ``value``, a part of a log window's index.

        ``lifespans`` holds the window's TTLs. One call examines a bounded number of batches from
        number ``start``. Return their sum and the next ``start``, which is None at the end.
        """

    def skip_expired_batches(self, value: bytes, lifespans: Lifespans, start: int) -> int | None:
        """Advance log start offsets past the leading expired batches in an index value.

        ``lifespans`` holds the batches' TTLs. One call examines a bounded number of batches from
        number ``start``. Return the next ``start``, or None at the end.
        """


class Sparse(Struct, frozen=True):
    """A sealed log window that is mostly obsolete, and the byte ranges to keep in it."""

    window: Window
    kept: Sequence[Run]
    replaced: Mapping[int, bytes] = {}
    """Entries outside ``kept`` that key compaction has shortened or emptied, by position."""


class SparseWindows:
    """Incrementally finds sealed log windows with enough obsolete data to be worth rewriting."""

    def __init__(self, store: LogStore, windows: Windows, engine: Engine) -> None:
        self.is_urgent = False
        """Whether space is so low that a window is worth rewriting although most of it is live."""
        self._store = store
        self._windows = windows
        self._engine = engine
        self._next_lsn = 0
        self._excluded: set[int] = set()

    def begin(self) -> None:
        """Restart the scan at the oldest window."""
        self._next_lsn = 0

    def exclude(self, window: Window) -> None:
        """Exclude a window from cleaning until the node restarts."""
        self._excluded.add(window.first_lsn)

    def find(self, values_max: int) -> Sparse | None:
        """Return the next mostly obsolete log window, with the byte ranges to keep.

        Return None at the end of a pass, or after about ``values_max`` index values. After
        IndexCorrupted, the corrupt window is skipped for the rest of the pass.
        """
        scanned = 0
        for window in self._windows.all:
            if window.first_lsn < self._next_lsn or window.first_lsn in self._excluded:
                continue
            if scanned >= values_max:
                return None
            self._next_lsn = window.end_lsn
            try:
                kept, count = self._ranges_to_keep(window)
                if kept is None and self._skip_expired(window):
                    kept, _ = self._ranges_to_keep(window)
                if kept is not None:
                    # Batches that are missing from a corrupt index would look obsolete.
                    self._windows.verify_window_index(window)
            except LogDamaged as error:
                raise IndexCorrupted(window, error.detail) from error
            scanned += count
            if kept is not None:
                return Sparse(window, kept)
        self._next_lsn = 0
        return None

    def refresh(self, sparse: Sparse) -> Sparse:
        """Recompute the byte ranges to keep, since log start offsets may have advanced.

        Raises LogDamaged if the window's index is corrupt.
        """
        kept, _ = self._ranges_to_keep(sparse.window)
        self._windows.verify_window_index(sparse.window)
        return sparse if kept is None else Sparse(sparse.window, kept)

    def _skip_expired(self, window: Window) -> bool:
        """If most of a window has expired, advance log start offsets and return True.

        This is deferred until it frees space, because readers see skipped offsets as a gap.
        """
        section = _SECTION.pack(window.first_lsn, _EXPIRIES)
        if self._store.index_seek_ge(section, section) is None:
            return False
        lifespans = self._windows.lifespans(window)
        values = [
            value
            for _, value in self._store.index_iter(
                _SECTION.pack(window.first_lsn, _PARTITION_ORDER)
            )
        ]
        live = 0
        for value in values:
            start: int | None = 0
            while start is not None:
                size, start = self._engine.live_bytes(value, lifespans, start)
                live += size
                if live * CLEANED_SHARE > window.end_lsn - window.first_lsn:
                    return False
        self._windows.verify_window_index(window)
        for value in values:
            start = 0
            while start is not None:
                start = self._engine.skip_expired_batches(value, lifespans, start)
        return True

    def _ranges_to_keep(self, window: Window) -> tuple[list[Run] | None, int]:
        """Return a log window's live byte ranges and the number of index values read.

        The ranges are None if rewriting the window would free too little space.
        """
        span = window.end_lsn - window.first_lsn
        live_max = CLEANED_URGENT_PERCENT / 100 if self.is_urgent else 1 / CLEANED_SHARE
        found: list[Run] = []
        kept = held = count = 0
        for _, value in self._store.index_iter(_SECTION.pack(window.first_lsn, _PARTITION_ORDER)):
            ranges, size = self._engine.kept_ranges(value)
            found += [
                (window.first_lsn + lsn, window.first_lsn + lsn + length) for lsn, length in ranges
            ]
            kept += sum(length for _, length in ranges)
            held += size
            count += 1
            if kept > live_max * span:
                return None, count
        runs = merge_adjacent(found)
        is_sparse = kept + CLEANED_RUN_BYTES * len(runs) <= live_max * held
        return runs if is_sparse and held - kept >= CLEANED_BYTES_MIN else None, count


def plan_cleaning(store: LogStore, sparse: Sparse) -> tuple[Cleaning, Window]:
    """Return the writes that remove a log window's obsolete batches, and the resulting window.

    Raises LogDamaged if a batch that must be kept is corrupt.
    """
    window = sparse.window
    groups = list(_groups(store.pieces(window.first_lsn, window.end_lsn)))
    runs = list(_split(sparse.kept, [group[0].lsn for group in groups]))
    kept = list(zip(runs, _read(store, runs), strict=True))
    if sparse.replaced:
        kept += [((lsn, lsn + len(data)), data) for lsn, data in sparse.replaced.items() if data]
        kept.sort(key=_begin)
        groups = [group for group in groups if _shrinks(store, window, group, kept)]
    parts: list[bytes] = []
    skip: list[Run] = []
    at = window.first_lsn
    for (start, end), data in (*kept, ((window.end_lsn, window.end_lsn), b"")):
        if at < start:
            parts.append(bytes(start - at))
            skip.append((at, start))
        parts.append(data)
        at = end
    header, index = build_live_index(store, window.first_lsn, parts, skip)
    keys = {bytes(key) for key, _ in index}
    existing = store.index_iter(window.first_lsn.to_bytes(8, "big"))
    cleaned_bytes = sum(end - start for start, end in skip)
    cleaning = Cleaning(
        states=slot_states(store, window) | end_states(store, window),
        rewrites=[_rewrite(store, window, group, kept) for group in groups],
        index=index,
        stale=[key for key, _ in existing if key not in keys],
        done=cleaned_state(window.first_lsn, cleaned_bytes),
        void=[prune_state_key(window.first_lsn)],
    )
    return cleaning, window_of(header, cleaned_bytes)


def merge_adjacent(ranges: Iterable[Run]) -> list[Run]:
    """Sort ranges and merge adjacent ones, up to ``LOG_STRETCH_BYTES`` each."""
    out: list[Run] = []
    for start, end in sorted(ranges):
        if out and out[-1][1] == start and end - out[-1][0] <= LOG_STRETCH_BYTES:
            out[-1] = out[-1][0], end
        else:
            out.append((start, end))
    return out


def _groups(pieces: Sequence[Piece]) -> Iterator[Sequence[Piece]]:
    """Group fragments into transactions. Every group but the first starts at an entry boundary."""
    begin = 0
    for at, piece in enumerate(pieces):
        if at - begin >= CLEANED_FRAGMENTS_COUNT and piece.first_lsn == piece.lsn:
            yield pieces[begin:at]
            begin = at
    yield pieces[begin:]


def _split(runs: Iterable[Run], cuts: Sequence[int]) -> Iterator[Run]:
    """Split ``runs`` at the positions in ``cuts``, which are entry boundaries."""
    for start, end in runs:
        at = start
        for cut in cuts[bisect_right(cuts, start) : bisect_left(cuts, end)]:
            yield at, cut
            at = cut
        yield at, end


def _rewrite(
    store: LogStore, window: Window, group: Sequence[Piece], kept: Sequence[tuple[Run, bytes]]
) -> Rewrite:
    """Plan one transaction that replaces the stored log fragments in ``group``.

    ``kept`` holds the window's live ranges with their bytes; the rest become cleaned markers. Bytes
    that belong to adjacent windows are preserved.
    """
    first, end = group[0], group[-1].end_lsn
    low, high = max(first.lsn, window.first_lsn), min(end, window.end_lsn)
    items: list[Item] = []
    if first.lsn < low:
        begin = first.first_lsn if first.first_lsn is not None and first.first_lsn < low else None
        items.append(fragment_item(first.lsn, store.read_log(first.lsn, low - first.lsn), begin))
    at = low
    begins = slice(*(bisect_left(kept, lsn, key=_begin) for lsn in (low, high)))
    for (start, stop), data in kept[begins]:
        if at < start:
            items.append(cleaned_item(at, start))
        items += cut_log(start, [data])
        at = stop
    if at < high:
        items.append(cleaned_item(at, high))
    if high < end:
        items.append(fragment_item(high, store.read_log(high, end - high), high))
    return Rewrite(first.lsn, end, items)


def _shrinks(
    store: LogStore, window: Window, group: Sequence[Piece], kept: Sequence[tuple[Run, bytes]]
) -> bool:
    """Return whether the fragments in ``group`` hold more of the window than its ``kept`` ranges."""
    low, high = max(group[0].lsn, window.first_lsn), min(group[-1].end_lsn, window.end_lsn)
    cleaned = sum(
        part.end_lsn - part.lsn for part in store.iter_log(low, high) if isinstance(part, Cleaned)
    )
    inside = kept[bisect_left(kept, low, key=_begin) : bisect_left(kept, high, key=_begin)]
    return sum(len(data) for _, data in inside) != high - low - cleaned


def _begin(kept: tuple[Run, bytes]) -> int:
    return kept[0][0]


def _read(store: LogStore, runs: Iterable[Run]) -> Iterator[bytes]:
    """Yield the bytes of each log range in ``runs``. Raise LogDamaged if any are absent."""
    ranges: list[tuple[int, int]] = []
    size = 0
    for start, end in runs:
        if size + end - start > LOG_READ_BYTES_MAX:
            yield from _require_present(store.read_ranges(ranges))
            ranges, size = [], 0
        ranges.append((start, end - start))
        size += end - start
    yield from _require_present(store.read_ranges(ranges))


def _require_present(found: Iterable[bytes | Absent]) -> Iterator[bytes]:
    for part in found:
        if not isinstance(part, bytes):
            raise LogDamaged(f"log positions {part.lsn} to {part.end_lsn} cannot be read")
        yield part
