"""The stored floors. A slot's floor is a window boundary below which its entries are dead.

Dead entries are filtered out of the window indexes, so that no index reader has to check floors.
``sprawl.log.slot_drop`` sets floors. These functions block.

| state | key | value |
|---|---|---|
| ``floor:`` | slot u16 | log position |
| ``dropping`` | | present until the dead entries have left every index |
| ``dead:`` | window u64 | present until the window's dead bytes are reclaimed |
| ``reclaimed:`` | window u64 | number of bytes that the window no longer has |
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from sprawl._native import index_without_slots
from sprawl.common.model import Slots, slot_bits, slots_of
from sprawl.log.index.windows import IndexCorrupted, Window, verify_index, window_of
from sprawl.log.store.index_store import IndexStore, Item, window_key
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.state_store import StateStore, decode_counter, encode_counter

DROPPING_STATE: Final = b"dropping"
_FLOOR_STATE: Final = b"floor:"
_DEAD_BYTES_STATE: Final = b"dead:"
_RECLAIMED_BYTES_STATE: Final = b"reclaimed:"


def load_floors(store: StateStore) -> dict[int, int]:
    """Return the floor of every slot that was ever dropped."""
    return _load_counters(store, _FLOOR_STATE)


def load_reclaimed(store: StateStore) -> dict[int, int]:
    """Return the reclaimed bytes of each window, by its first position."""
    return _load_counters(store, _RECLAIMED_BYTES_STATE)


def _load_counters(store: StateStore, prefix: bytes) -> dict[int, int]:
    return {
        int.from_bytes(name[len(prefix) :], "big"): decode_counter(prefix, value)
        for name, value in store.items(prefix)
    }


def reclaimed_key(first_lsn: int) -> bytes:
    """Return the state key of a window's reclaimed bytes."""
    return _RECLAIMED_BYTES_STATE + first_lsn.to_bytes(8, "big")


def floor_states(slots: Iterable[int], lsn: int) -> dict[bytes, bytes]:
    """Encode the state records that commit a drop of ``slots`` below ``lsn``."""
    floors = {_FLOOR_STATE + slot.to_bytes(2, "big"): encode_counter(lsn) for slot in slots}
    return floors | {DROPPING_STATE: b"1"}


def dead_slots(floors: Mapping[int, int], first_lsn: int) -> Slots:
    """Return the slots whose entries are dead in the window that starts at ``first_lsn``."""
    return slots_of(slot for slot, lsn in floors.items() if lsn > first_lsn)


def dead_bytes_key(first_lsn: int) -> bytes:
    """Return the state key which marks that a window has dead bytes."""
    return _DEAD_BYTES_STATE + first_lsn.to_bytes(8, "big")


def windows_with_dead_bytes(store: StateStore) -> list[int]:
    """Return the first positions of the marked windows, which may have been deleted."""
    return [
        int.from_bytes(name[len(_DEAD_BYTES_STATE) :], "big")
        for name in store.names(_DEAD_BYTES_STATE)
    ]


class FilteredIndex(NamedTuple):
    """A window's new index ``items``, which replace the ``stale`` keys."""

    window: Window
    items: Sequence[Item]
    stale: Sequence[bytes]

    def write(self, store: LogStore) -> None:
        """Replace the index in one transaction, and mark the window's space for reclaiming."""
        marker = {dead_bytes_key(self.window.first_lsn): b"1"}
        store.put_index(self.items, deletes=self.stale, state=marker)


def filter_index(store: IndexStore, window: Window, slots: Slots) -> FilteredIndex | None:
    """Return a window's index without ``slots``, or None if it has none. Raises IndexCorrupted."""
    index = list(store.items(window_key(window.first_lsn)))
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
    if store.state.get(DROPPING_STATE) is None:
        return tuple(windows)
    floors, updated = load_floors(store.state), list(windows)
    for at, window in enumerate(windows):
        slots = 0 if window.first_lsn in rebuilt else dead_slots(floors, window.first_lsn)
        if slots and (index := filter_index(store.index, window, slots)):
            index.write(store)
            updated[at] = index.window
    store.state.put({}, [DROPPING_STATE])
    return tuple(updated)
