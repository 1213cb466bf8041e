"""Reading from disk what memory has let go.

In: what a reader wants (a partition, an offset or a time, where memory begins). Out: a page of
verified batches, with the offsets that are damaged; or where in the cloud they are. Invariants: a page says which offsets it covers,
so that nothing is passed over in silence; bytes whose checksum does not hold are never given out;
a read takes at most ``DISK_PAGE_BYTES``. Runs on pool threads. Source: docs/design/disk.md.
"""

import logging
from collections.abc import Callable
from itertools import chain
from typing import Final

from msgspec import Struct

from sprawl._native import Page
from sprawl.errors import LogDamaged
from sprawl.limits import DISK_PAGE_BATCHES_MAX, DISK_PAGE_BYTES
from sprawl.log.catalogue import ColdRange
from sprawl.log.stats import DamagedRange
from sprawl.log.store import Absent, Damage, LogStore, Shed
from sprawl.log.windows import IndexDamaged, Located, Windows

_log: Final = logging.getLogger("sprawl.log")

Want = tuple[int, int, int, int, int, int]
"""Topic id, partition, offset, append time (0: from the offset), offset where memory begins, and how many
records are enough (0: as many as a page takes)."""


Note = Callable[[DamagedRange], object]
"""Takes note of offsets that cannot be read."""

FindCold = Callable[[int, int, int, int], ColdRange | None]
"""What of (topic id, partition) from an offset or an append time on lies in the cloud first."""


class ColdWant(Struct, frozen=True):
    """A want whose first record lies in the cloud; from ``end`` on a hotter tier has the rest."""

    want: Want
    found: ColdRange
    end: int


class Parts(Struct, frozen=True):
    """Batches as they were read and not yet verified, for a page up to ``end``."""

    end: int
    located: list[Located]
    data: list[bytes | Absent]
    gaps: list[tuple[int, int]]

    @property
    def sound(self) -> list[bytes]:
        """What could be read."""
        return [part for part in self.data if isinstance(part, bytes)]


def read_page(
    store: LogStore,
    windows: Windows,
    want: Want,
    find_cold: FindCold | None = None,
    *,
    note: Note,
    is_last: bool = True,
) -> Page | ColdWant | Parts:
    """The batches that ``want`` asks for, as many as a page takes, or where in the cloud they are; their parts where some were shed.

    Where an index or the store itself is damaged, all that was asked for is a gap; unless the read
    ``is_last``, a damaged index raises IndexDamaged instead, so that it can be built again. Raises
    DiskFailed when the disk cannot be read.
    """
    found = read_parts(store, windows, want, find_cold, DISK_PAGE_BYTES, note=note, is_last=is_last)
    if isinstance(found, ColdWant) or any(isinstance(part, Shed) for part in found.data):
        return found
    return page_of(windows, want, found, note)


def page_of(windows: Windows, want: Want, found: Parts, note: Note) -> Page:
    """The parts that hold, and gaps for those that are damaged."""
    gaps = found.gaps + [
        _damaged(want, batch, part.why, note)
        for batch, part in zip(found.located, found.data, strict=True)
        if isinstance(part, Damage) and not _was_dropped(windows, batch)
    ]
    try:
        return Page(want, found.end, found.sound, sorted(gaps))
    except ValueError:
        # One of them does not hold: find out which.
        return _checked(want, found, gaps, note)


def read_parts(
    store: LogStore,
    windows: Windows,
    want: Want,
    find_cold: FindCold | None,
    bytes_max: int,
    *,
    note: Note,
    is_last: bool = True,
) -> Parts | ColdWant:
    """The same, at most ``bytes_max`` (one batch at least), before the batches are verified."""
    while True:
        oldest = windows.all[:1]
        try:
            found = _read_parts(store, windows, want, find_cold, bytes_max)
        except LogDamaged as error:
            if isinstance(error, IndexDamaged) and not is_last:
                raise
            topic_id, partition, offset, _, end, _ = want
            _log.error(
                "damaged log: topic id %x, partition %d, offsets %d to %d cannot be found: %s",
                topic_id,
                partition,
                offset,
                end,
                error,
            )
            note(DamagedRange(topic_id, partition, offset, end, error.detail))
            return Parts(end, [], [], [(offset, end)])
        if find_cold is None or windows.all[:1] == oldest:
            return found
        # A window went to the cloud meanwhile: some of it may have been missed.


def _read_parts(
    store: LogStore,
    windows: Windows,
    want: Want,
    find_cold: FindCold | None,
    bytes_max: int,
) -> Parts | ColdWant:
    topic_id, partition, offset, since_ns, end, records_max = want
    found = (
        (b for b in windows.batches_since(topic_id, partition, since_ns) if b.end > offset)
        if since_ns
        else windows.batches(topic_id, partition, offset)
    )
    first = next(found, None)
    if find_cold is not None:
        disk_first = min(first.base, end) if first is not None else end
        cold = find_cold(topic_id, partition, offset, since_ns)
        if cold is not None:
            # A window that is moving lies in both tiers, and its segment may begin before what is wanted.
            cold_first, there = max(cold.first, offset), disk_first
            if since_ns:
                # Those of that time may be any of the range, also some that the disk still has.
                held = windows.batches(topic_id, partition, cold_first)
                there = next((batch.base for batch in held), end)
            if cold_first < there and disk_first <= there:
                return ColdWant(want, cold, disk_first)
    located: list[Located] = []
    size, records, is_whole = 0, 0, True
    for batch in chain(() if first is None else (first,), found):
        if batch.base >= end:
            break
        is_enough = 0 < records_max <= records
        is_full = size + batch.length > bytes_max or len(located) >= DISK_PAGE_BATCHES_MAX
        if located and (is_enough or is_full):
            is_whole = False
            break
        # The first may begin before what is wanted.
        records += batch.end - max(batch.base, offset)
        located.append(batch)
        size += batch.length
    covered = end if is_whole else located[-1].end
    parts = store.read_ranges([(batch.lsn, batch.length) for batch in located])
    return Parts(covered, located, parts, [])


def _was_dropped(windows: Windows, batch: Located) -> bool:
    """Whether its window went since it was located: nobody needed what it held."""
    kept = windows.all
    return not kept or batch.lsn < kept[0].first_lsn


def _checked(want: Want, found: Parts, gaps: list[tuple[int, int]], note: Note) -> Page:
    """A page of those batches that hold; the offsets of the others are gaps."""
    sound = []
    for batch, part in zip(found.located, found.data, strict=True):
        if not isinstance(part, bytes):
            continue
        try:
            Page(want, found.end, [part], [])
        except ValueError as error:
            gaps.append(_damaged(want, batch, str(error), note))
        else:
            sound.append(part)
    return Page(want, found.end, sound, sorted(gaps))


def _damaged(want: Want, batch: Located, why: str, note: Note) -> tuple[int, int]:
    note(DamagedRange(want[0], want[1], batch.base, batch.end, why))
    _log.error(
        "damaged log: topic id %x, partition %d, offsets %d to %d cannot be read: %s",
        want[0],
        want[1],
        batch.base,
        batch.end,
        why,
        extra={"lsn": batch.lsn, "length": batch.length},
    )
    return batch.base, batch.end
