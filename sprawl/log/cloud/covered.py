"""How far the windows of a replica go that the cloud has whole.

In: windows, what the manifests name, an engine that knows what can be read. Out: a log position.
Invariant: below it lies no message that can be read and that the cloud lacks. Windows of a replica are
not those that its leader moved, and its own records (acks, manifests) may lie behind the last cover of
a slot for ever: so partitions are asked for, where covers do not decide. Runs on pool threads. Source:
docs/design/cloud.md, Several nodes.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import groupby
from typing import Final, Protocol

from sprawl._native import last_entries
from sprawl.clock import SECOND_NS
from sprawl.errors import LogDamaged
from sprawl.log.catalogue import Catalogue, ColdRange
from sprawl.log.checkpoint import cut_sequence
from sprawl.log.cloud.indexes import OWN_IDS_MAX
from sprawl.log.retention import ColdSpan, Expiring, indexed_expiry
from sprawl.log.store import LogStore, Pruned
from sprawl.log.windows import Window, Windows, newest_sequences

_PARTITION_ORDER: Final = 1
_SECTION: Final = struct.Struct(">QB")
# Seconds after which a window is looked at once more although nothing was learned of the cloud.
_LOOK_AGAIN_S: Final = 60

Partition = tuple[int, int]
"""Topic id and number."""


class Engine(Expiring, Protocol):
    """What is asked of the engine."""

    def is_needed(self, topic_id: int, partition: int, end: int) -> bool:
        """Whether records that end there can still be read, as far as offsets tell."""

    def kept_until(self, since_ns: int, until_ns: int) -> int:
        """When what was appended at ``since_ns`` and expires at ``until_ns`` may go."""

    def last_expiry(self, data: bytes) -> int | None:
        """When the last record of an envelope is over; None for never. Raises LogDamaged."""


class CoveredWindows:
    """Looks at the oldest windows, and at each again only when something may have changed."""

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        catalogue: Catalogue,
        engine: Engine,
        now_ns: Callable[[], int],
    ) -> None:
        self._store = store
        self._windows = windows
        self._catalogue = catalogue
        self._engine = engine
        self._now_ns = now_ns
        self._refused: Window | None = None
        self._seen = 0
        self._until_ns = 0
        # Those that were found covered, each with the changes of the catalogue by then.
        self._known: dict[Window, int] = {}
        # What of a window is over and was never moved, by where it begins: slot, partition, first offset.
        self._over: dict[int, list[tuple[int, Partition, int]]] = {}

    def end(self, below_lsn: int) -> int:
        """Where the oldest windows end that the cloud has whole, up to a position; 0 when it has none so."""
        end_lsn = 0
        known, self._known = self._known, {}
        for window in self._windows.all:
            changes = self._catalogue.changes
            is_known = known.get(window) == changes or (window in known and self._stays_so(window))
            if window.end_lsn > below_lsn or not (is_known or self._is_covered(window)):
                break
            self._known[window] = changes
            end_lsn = window.end_lsn
        # Windows go by retention, too.
        here = {window.first_lsn for window in self._known}
        self._over = {lsn: over for lsn, over in self._over.items() if lsn in here}
        return end_lsn

    def lost(self, window: Window) -> list[ColdSpan]:
        """What no tier has any more once a window goes that was found covered, and nobody can read.

        It may be all that tells where a partition ends, whatever the cover of its slot says: its leader
        dropped it without a move, or has removed it from the cloud. So it may have done with the first of
        a partition of which the rest is there: readers would take these for damaged.
        """
        spans: list[ColdSpan] = []
        for slot, of_slot in groupby(self._ends(window), lambda found: found[0]):
            ends = {place: end for _, place, end in of_slot}
            moved = self._catalogue.moved(slot, ends, cut_sequence(self._store, slot))
            missing: dict[Partition, int] = {}
            for place, end in ends.items():
                first, last = moved.get(place, (end, -1))
                if last < end - 1:
                    missing[place] = end
                elif self._lacks_first(window, place, first):
                    missing[place] = first
            if missing:
                # What was read before the covers were put may lack pieces that came with them.
                self._catalogue.invalidate_slot(slot)
                spans += self._unread(slot, missing)
        return spans

    def _lacks_first(self, window: Window, place: Partition, moved: int) -> bool:
        """Whether a window has something of a partition below the first offset that was moved of it.

        What is damaged here was not left out on purpose.
        """
        # Most low offsets are above it, or it is the first of all.
        if not moved or not self._engine.is_needed(*place, moved):
            return False
        first = self._windows.first_in(window, *place)
        return first is not None and first < moved and self._is_sound(window, place, moved)

    def _is_sound(self, window: Window, place: Partition, end: int) -> bool:
        """Whether all that a window has of a partition below an offset can be read."""
        for batch in self._windows.batches_in(window, *place, 0):
            if batch.base >= end:
                break
            (data,) = self._store.read_ranges([(batch.lsn, batch.length)])
            if isinstance(data, Pruned):
                continue
            if not isinstance(data, bytes):
                return False
            try:
                self._engine.last_expiry(data)
            except LogDamaged:
                return False
        return True

    def _unread(self, slot: int, ends: Mapping[Partition, int]) -> Iterator[ColdSpan]:
        """What partitions have below some offsets and the cloud has not, where nothing older lives there."""
        now_ns = self._now_ns()
        for place, end in ends.items():
            below = [one for one in self._catalogue.ranges(slot, *place) if one.first < end]
            last = max((one.last for one in below), default=-1)
            # The low offset must not rise over what lives there.
            if last < end - 1 and not self._live(place, below, now_ns):
                yield (*place, slot, last + 1, end - 1, end - 1 - last, 0, 0, 0, 1)

    def _stays_so(self, window: Window) -> bool:
        """Whether a covered window still is: what the cloud has stays there for as long as it is needed.

        What is over and was never moved counts only while nothing of its partition lives there.
        """
        now_ns = self._now_ns()
        return not any(
            self._catalogue.last(slot, *place) >= first or self._lives(slot, place, now_ns)
            for slot, place, first in self._over.get(window.first_lsn, ())
        )

    def _is_covered(self, window: Window) -> bool:
        changes = self._catalogue.changes
        if window is self._refused and changes == self._seen and self._now_ns() < self._until_ns:
            return False
        try:
            if self._has_all(window):
                # What is missing of an index names nothing that is needed.
                self._windows.verify_window_index(window)
                return True
        except LogDamaged:
            # It is built again before anything of it is moved or goes.
            pass
        self._refused, self._seen = window, changes
        # From its end on: a look may take long.
        self._until_ns = self._now_ns() + _LOOK_AGAIN_S * SECOND_NS
        return False

    def _has_all(self, window: Window) -> bool:
        self._over.pop(window.first_lsn, None)
        newest = newest_sequences(self._store, window)
        behind = {slot for slot, at in newest.items() if self._catalogue.cover(slot) < at}
        if not behind:
            return True
        now_ns = self._now_ns()
        over: list[tuple[int, Partition, int]] = []
        for slot, place, end in self._ends(window):
            if slot not in behind:
                continue
            last = self._catalogue.last(slot, *place)
            if last >= end - 1 or not self._engine.is_needed(*place, end):
                continue
            if self._lives(slot, place, now_ns):
                # The low offset must not rise over that. The leader moves what is over, too, while it is there.
                return False
            # The newest of each finds most of what lives; only then all of them are read.
            if not self._is_over(window, place, end - 1, now_ns):
                return False
            over.append((slot, place, last + 1))
        if not all(self._is_over(window, place, first, now_ns) for _, place, first in over):
            return False
        self._over[window.first_lsn] = over
        return True

    def _ends(self, window: Window) -> list[tuple[int, Partition, int]]:
        """Where each partition of a window ends there, slot by slot; without the log's own."""
        section = _SECTION.pack(window.first_lsn, _PARTITION_ORDER)
        # A partition may go on in the next value: the last one counts.
        ends = {
            (slot, (topic_id, partition)): base + records
            for _, value in self._store.index_iter(section)
            for topic_id, partition, slot, base, records, _ in last_entries(value)
            if topic_id > OWN_IDS_MAX
        }
        return [(*where, end) for where, end in sorted(ends.items())]

    def _is_over(self, window: Window, place: Partition, offset: int, now_ns: int) -> bool:
        """Whether all that a window has of a partition from an offset on has lived for its lifetime."""
        for batch in self._windows.batches_in(window, *place, offset):
            (data,) = self._store.read_ranges([(batch.lsn, batch.length)])
            if isinstance(data, Pruned):
                until_ns = indexed_expiry(self._windows, self._engine, place, batch)
            else:
                until_ns = self._engine.last_expiry(data) if isinstance(data, bytes) else None
            if until_ns is None or until_ns >= now_ns:
                return False
        return True

    def _lives(self, slot: int, place: Partition, now_ns: int) -> bool:
        """Whether the cloud has something of a partition that can be read, also while a window here has it, too."""
        return self._live(place, self._catalogue.ranges(slot, *place), now_ns)

    def _live(self, place: Partition, ranges: Iterable[ColdRange], now_ns: int) -> bool:
        return any(
            self._engine.is_needed(*place, found.last + 1)
            and not 0 < self._engine.kept_until(found.oldest_ns, found.expiry_ns) < now_ns
            for found in ranges
        )
