"""Cleaning: a window of which little is needed keeps its place, and gives its room back.

In: windows, and an engine that knows what of them is needed. Out: what the store has to write, in
bounded parts. Invariants: whole batches stay or go; what stays has the same bytes under the same
positions and is verified before anything goes; positions that go are named as cleaned, so a hole is
damage as ever. Runs on pool threads. Source: docs/design/disk.md, docs/adr/0009-cleaning-in-place.md.
"""

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Protocol

from msgspec import Struct

from sprawl._native import Lifespans, build_window, cut_log
from sprawl.errors import LogDamaged
from sprawl.limits import (
    CLEANED_BYTES_MIN,
    CLEANED_PIECES_COUNT,
    CLEANED_RUN_BYTES,
    CLEANED_SHARE,
    LOG_READ_BYTES_MAX,
    LOG_STRETCH_BYTES,
)
from sprawl.log.checkpoint import cleaned_state, end_states, slot_states
from sprawl.log.pruning.state import lack_name
from sprawl.log.store import (
    Absent,
    Cleaning,
    Item,
    LogStore,
    Piece,
    Rewrite,
    cleaned_item,
    piece_item,
)
from sprawl.log.windows import IndexDamaged, Window, Windows, window_of

_SECTION: Final = struct.Struct(">QB")
_PARTITION_ORDER: Final = 1

Run = tuple[int, int]
"""Log positions ``[start, end)`` of whole batches that lie side by side."""


class Engine(Protocol):
    """Who knows what is still needed."""

    def kept_ranges(self, value: bytes) -> tuple[Sequence[tuple[int, int]], int]:
        """Position - the window's first and bytes of each batch of an index value that stays; bytes of all."""

    def live_bytes(self, value: bytes, lifespans: Lifespans, start: int) -> tuple[int, int | None]:
        """Bytes of the batches of an index value that hold something to read; a step of them."""

    def pass_over(self, value: bytes, lifespans: Lifespans, start: int) -> int | None:
        """Raises low offsets over batches of an index value that are over, and the oldest of theirs.

        One step, from the batch ``start`` on; gives where the next one begins, None at the end.
        """


class Sparse(Struct, frozen=True):
    """A window of which little is needed, and where that lies."""

    window: Window
    kept: Sequence[Run]


class SparseWindows:
    """Looks for windows that are worth cleaning, round after round, some index values at a time."""

    def __init__(self, store: LogStore, windows: Windows, engine: Engine) -> None:
        self._store = store
        self._windows = windows
        self._engine = engine
        self._next_lsn = 0
        self._refused: set[int] = set()

    def begin(self) -> None:
        """The next look begins with the oldest window."""
        self._next_lsn = 0

    def refuse(self, window: Window) -> None:
        """Leaves a window as it is until the next start."""
        self._refused.add(window.first_lsn)

    def find(self, values_max: int) -> Sparse | None:
        """The next one; None when the round ended, or after about ``values_max`` index values.

        Raises IndexDamaged; the next look passes over that window until the round ended.
        """
        looked = 0
        for window in self._windows.all:
            if window.first_lsn < self._next_lsn or window.first_lsn in self._refused:
                continue
            if looked >= values_max:
                return None
            self._next_lsn = window.end_lsn
            try:
                kept, count = self._look(window)
                if kept is None and self._pass_over(window):
                    kept, _ = self._look(window)
                if kept is not None:
                    # What is missing of an index seems not to be needed.
                    self._windows.require_whole(window)
            except LogDamaged as error:
                raise IndexDamaged(window, error.detail) from error
            looked += count
            if kept is not None:
                return Sparse(window, kept)
        self._next_lsn = 0
        return None

    def again(self, sparse: Sparse) -> Sparse:
        """The same window, without what is needed no more by now. Raises LogDamaged."""
        kept, _ = self._look(sparse.window)
        self._windows.require_whole(sparse.window)
        return sparse if kept is None else Sparse(sparse.window, kept)

    def _pass_over(self, window: Window) -> bool:
        """Raises low offsets over what is over by its lifetime, if little of a window is not.

        That waits until there is room to gain: a reader is told of offsets below the low one.
        """
        section = _SECTION.pack(window.first_lsn, window.lifetimes_section)
        if not window.has_lifetimes or self._store.index_seek_ge(section, section) is None:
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
        self._windows.require_whole(window)
        for value in values:
            start = 0
            while start is not None:
                start = self._engine.pass_over(value, lifespans, start)
        return True

    def _look(self, window: Window) -> tuple[list[Run] | None, int]:
        """What of a window is needed if that is little, and how many values were looked at."""
        span = window.end_lsn - window.first_lsn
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
            if kept * CLEANED_SHARE > span:
                return None, count
        runs = _joined(found)
        is_sparse = (kept + CLEANED_RUN_BYTES * len(runs)) * CLEANED_SHARE <= held
        return runs if is_sparse and held - kept >= CLEANED_BYTES_MIN else None, count


def plan_cleaning(store: LogStore, sparse: Sparse) -> tuple[Cleaning, Window]:
    """What is to be written, and the window that it is then.

    Raises LogDamaged when something that is needed does not hold.
    """
    window = sparse.window
    groups = list(_groups(store.pieces(window.first_lsn, window.end_lsn)))
    runs = list(_split(sparse.kept, [group[0].lsn for group in groups]))
    kept = list(zip(runs, _read(store, runs), strict=True))
    parts: list[bytes] = []
    skip: list[Run] = []
    at = window.first_lsn
    for (start, end), data in (*kept, ((window.end_lsn, window.end_lsn), b"")):
        if at < start:
            parts.append(bytes(start - at))
            skip.append((at, start))
        parts.append(data)
        at = end
    header, index = build_window(window.first_lsn, parts, True, skip)
    keys = {bytes(key) for key, _ in index}
    there = store.index_iter(window.first_lsn.to_bytes(8, "big"))
    cleaned_bytes = sum(end - start for start, end in skip)
    cleaning = Cleaning(
        states=slot_states(store, window) | end_states(store, window),
        rewrites=[_rewrite(store, window, group, kept) for group in groups],
        index=index,
        stale=[key for key, _ in there if key not in keys],
        done=cleaned_state(window.first_lsn, cleaned_bytes),
        void=[lack_name(window.first_lsn)],
    )
    return cleaning, window_of(header, cleaned_bytes)


def _joined(ranges: Iterable[Run]) -> list[Run]:
    """Ascending ranges, those that touch made one of a bounded length."""
    out: list[Run] = []
    for start, end in sorted(ranges):
        if out and out[-1][1] == start and end - out[-1][0] <= LOG_STRETCH_BYTES:
            out[-1] = out[-1][0], end
        else:
            out.append((start, end))
    return out


def _groups(pieces: Sequence[Piece]) -> Iterator[Sequence[Piece]]:
    """Pieces for one transaction each: a group begins with an envelope, or with the first piece."""
    begin = 0
    for at, piece in enumerate(pieces):
        if at - begin >= CLEANED_PIECES_COUNT and piece.first_lsn == piece.lsn:
            yield pieces[begin:at]
            begin = at
    yield pieces[begin:]


def _split(runs: Iterable[Run], cuts: Sequence[int]) -> Iterator[Run]:
    """The runs, cut where a group begins: there an envelope does."""
    for start, end in runs:
        at = start
        for cut in cuts[bisect_right(cuts, start) : bisect_left(cuts, end)]:
            yield at, cut
            at = cut
        yield at, end


def _rewrite(
    store: LogStore, window: Window, group: Sequence[Piece], kept: Sequence[tuple[Run, bytes]]
) -> Rewrite:
    """What is left of some pieces. Of the outer ones a part may belong to the windows beside."""
    first, end = group[0], group[-1].end_lsn
    low, high = max(first.lsn, window.first_lsn), min(end, window.end_lsn)
    items: list[Item] = []
    if first.lsn < low:
        begin = first.first_lsn if first.first_lsn is not None and first.first_lsn < low else None
        items.append(piece_item(first.lsn, store.read_log(first.lsn, low - first.lsn), begin))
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
        items.append(piece_item(high, store.read_log(high, end - high), high))
    return Rewrite(first.lsn, end, items)


def _begin(kept: tuple[Run, bytes]) -> int:
    return kept[0][0]


def _read(store: LogStore, runs: Iterable[Run]) -> Iterator[bytes]:
    """The bytes of each run; LogDamaged when some are not there."""
    ranges: list[tuple[int, int]] = []
    size = 0
    for start, end in runs:
        if size + end - start > LOG_READ_BYTES_MAX:
            yield from _whole(store.read_ranges(ranges))
            ranges, size = [], 0
        ranges.append((start, end - start))
        size += end - start
    yield from _whole(store.read_ranges(ranges))


def _whole(found: Iterable[bytes | Absent]) -> Iterator[bytes]:
    for part in found:
        if not isinstance(part, bytes):
            raise LogDamaged(f"log positions {part.lsn} to {part.end_lsn} cannot be read")
        yield part
