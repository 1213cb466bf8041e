"""What the indexes of the local windows say of slots, for moves.

In: windows, what the manifests name. Out: topics, slot sequences, log positions. Invariant: nothing changes, but that
a damaged index is built again. Its looks block: ``look`` runs them on a thread. Source: docs/design/cloud.md.
"""

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, ParamSpec, TypeVar

from sprawl._native import last_entries
from sprawl.limits import (
    SLOTS_COUNT,
)
from sprawl.log.catalogue import (
    Catalogue,
    Place,
    window_ends,
)
from sprawl.log.checkpoint import cut_sequence
from sprawl.log.cloud.interfaces import Disk
from sprawl.log.cloud.permits import Epochs, Sequences
from sprawl.log.store import LogStore
from sprawl.log.windows import IndexDamaged, Window, Windows, newest_sequences

ALL_SLOTS: Final[Epochs] = dict.fromkeys(range(SLOTS_COUNT), 0)
"""What a node leads that holds the log without others."""

OWN_IDS_MAX: Final = 3
"""Topic ids up to this one are the log's own."""

_PARTITION_ORDER: Final = b"\x01"

P = ParamSpec("P")
T = TypeVar("T")


class Indexes:
    """Those of one log; each look raises IndexDamaged."""

    def __init__(self, store: LogStore, windows: Windows, catalogue: Catalogue, disk: Disk) -> None:
        self._store: Final = store
        self._windows: Final = windows
        self._catalogue: Final = catalogue
        self._disk: Final = disk

    async def look(self, look: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """What a thread finds in the indexes of windows; one that is damaged is built again."""
        try:
            return await asyncio.to_thread(look, *args, **kwargs)
        except IndexDamaged as error:
            await self._disk.has_whole_index(error.window)
            return await asyncio.to_thread(look, *args, **kwargs)

    def window_ends(self, places: Collection[Place]) -> dict[Place, int]:
        """The end of the window that has each place; 0 where none has."""
        newest = (
            (window.end_lsn, newest_sequences(self._store, window)) for window in self._windows.all
        )
        return window_ends(places, partial(cut_sequence, self._store), newest)

    def sealed_until(self, lasts: Sequences) -> int | None:
        """Where the windows end that have what the cloud lacks of some slots; None while some of it is in no window."""
        places = [
            (slot, last)
            for slot, last in lasts.items()
            if last > max(self._catalogue.cover(slot), cut_sequence(self._store, slot))
        ]
        ends = self.window_ends(places).values()
        return max(ends, default=0) if all(ends) else None

    def first_partly_uploaded(self) -> Window | None:
        """Return the oldest window in which some slots are uploaded and others are not."""
        for window in self._windows.all:
            newest = newest_sequences(self._store, window)
            are_covered = {self._catalogue.cover(slot) >= at for slot, at in newest.items()}
            if len(are_covered) > 1:
                return window
        return None

    def cuts(self, lasts: Sequences) -> dict[int, int]:
        """Up to which sequence slots were cut or cleaned away, of those that were and whose cover is below ``lasts``."""
        behind = (slot for slot, last in lasts.items() if self._catalogue.cover(slot) < last)
        return {slot: cut for slot in behind if (cut := cut_sequence(self._store, slot)) >= 0}

    def gone(self, lasts: Sequences) -> tuple[dict[int, int], int]:
        """The sequences of such slots up to which no message is left to move, and where the windows end that have the next of the others.

        Cleaning leaves messages in a window, and older windows as they are: what it names is not gone for that.
        """
        cuts, end_lsn = self.cuts(lasts), 0
        gone: list[int] = []
        for window in self._windows.all:
            if not cuts:
                break
            # A missing piece of the index would hide messages.
            self._windows.verify_window_index(window)
            newest, unmoved = newest_sequences(self._store, window), self.lasts(window, cuts)
            for slot in cuts.keys() & newest.keys():
                is_beyond = lasts[slot] <= cuts[slot] < newest[slot]
                if slot in unmoved and not is_beyond:
                    end_lsn = window.end_lsn
                    del cuts[slot]
                elif lasts[slot] <= newest[slot]:
                    gone.append(slot)
                    del cuts[slot]
        gone += [slot for slot, cut in cuts.items() if lasts[slot] <= cut]
        return {slot: lasts[slot] for slot in gone}, end_lsn

    def lasts(self, window: Window, slots: Epochs = ALL_SLOTS) -> dict[int, int]:
        """The newest sequence in a window of those slots that have messages there, and no cover over them."""
        newest = newest_sequences(self._store, window)
        return {
            slot: newest[slot]
            for slot in sorted({slot for _, slot in self.topics(window.first_lsn)})
            if slot in slots and self._catalogue.cover(slot) < newest.get(slot, -1)
        }

    def topics(self, first_lsn: int) -> set[tuple[int, int]]:
        """Id and slot of each topic that has messages in a window."""
        found: set[tuple[int, int]] = set()
        for _, value in self._store.index_iter(first_lsn.to_bytes(8, "big") + _PARTITION_ORDER):
            found |= {(one[0], one[2]) for one in last_entries(value) if one[0] > OWN_IDS_MAX}
        return found
