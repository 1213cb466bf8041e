"""Remove dead entries from window indexes, so that no index reader has to check floors.

These functions block, so call them on pool threads or during startup.
"""

from collections.abc import Container, Sequence
from typing import NamedTuple

from sprawl._native import index_without_slots
from sprawl.log.index.floors import DROPPING_STATE, dead_bytes_key, dead_slots, load_floors
from sprawl.log.index.verification import verify_index
from sprawl.log.index.windows import IndexCorrupted, Window, window_of
from sprawl.log.store.log_store import Item, LogStore
from sprawl.model import Slots, slot_bits


class FilteredIndex(NamedTuple):
    """A window's new index ``items``, which replace the ``stale`` keys."""

    window: Window
    items: Sequence[Item]
    stale: Sequence[bytes]

    def write(self, store: LogStore) -> None:
        """Replace the index in one transaction, and mark the window's space for reclaiming."""
        marker = {dead_bytes_key(self.window.first_lsn): b"1"}
        store.put_commit((), self.items, deletes=self.stale, state=marker)


def filter_index(store: LogStore, window: Window, slots: Slots) -> FilteredIndex | None:
    """Return a window's index without ``slots``, or None if it has none. Raises IndexCorrupted."""
    index = list(store.index_iter(window.first_lsn.to_bytes(8, "big")))
    if fault := verify_index(index)[1]:
        raise IndexCorrupted(window, fault)
    if (filtered := index_without_slots(index, slot_bits(slots))) is None:
        return None
    header, items = filtered
    return FilteredIndex(window_of(header, window.cleaned_bytes), items, [key for key, _ in index])


def finish_drop(
    store: LogStore, windows: Sequence[Window], rebuilt: Container[int]
) -> tuple[Window, ...]:
    """Complete a drop that a crash interrupted, and return the updated ``windows``.

    ``rebuilt`` has the first positions of the windows whose stored index will be replaced anyway.
    """
    if store.state_get(DROPPING_STATE) is None:
        return tuple(windows)
    floors, updated = load_floors(store), list(windows)
    for at, window in enumerate(windows):
        slots = 0 if window.first_lsn in rebuilt else dead_slots(floors, window.first_lsn)
        if slots and (index := filter_index(store, window, slots)):
            index.write(store)
            updated[at] = index.window
    store.put_commit((), state_deletes=[DROPPING_STATE])
    return tuple(updated)
