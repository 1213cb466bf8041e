"""The stored floors. A slot's floor is a window boundary below which its entries are dead.

| state | key | value |
|---|---|---|
| ``floor:`` | slot u16 | log position |
| ``dropping`` | | present until the dead entries have left every index |
| ``dead:`` | window u64 | present until the window's dead bytes are reclaimed |
| ``reclaimed:`` | window u64 | number of bytes that the window no longer has |
"""

from collections.abc import Iterable, Mapping
from typing import Final

from sprawl.log.store.log_store import LogStore, counter, counter_of
from sprawl.model import Slots, slots_of

DROPPING_STATE: Final = b"dropping"
_FLOOR: Final = b"floor:"
_DEAD: Final = b"dead:"
_RECLAIMED: Final = b"reclaimed:"


def load_floors(store: LogStore) -> dict[int, int]:
    """Return the floor of every slot that was ever dropped. Blocks."""
    return _load_counters(store, _FLOOR)


def load_reclaimed(store: LogStore) -> dict[int, int]:
    """Return the reclaimed bytes of each window, by its first position. Blocks."""
    return _load_counters(store, _RECLAIMED)


def _load_counters(store: LogStore, prefix: bytes) -> dict[int, int]:
    return {
        int.from_bytes(name[len(prefix) :], "big"): counter_of(prefix, value)
        for name, value in store.state_iter(prefix)
    }


def reclaimed_key(first_lsn: int) -> bytes:
    """Return the state key of a window's reclaimed bytes."""
    return _RECLAIMED + first_lsn.to_bytes(8, "big")


def floor_states(slots: Iterable[int], lsn: int) -> dict[bytes, bytes]:
    """Encode the state records that commit a drop of ``slots`` below ``lsn``."""
    floors = {_FLOOR + slot.to_bytes(2, "big"): counter(lsn) for slot in slots}
    return floors | {DROPPING_STATE: b"1"}


def dead_slots(floors: Mapping[int, int], first_lsn: int) -> Slots:
    """Return the slots whose entries are dead in the window that starts at ``first_lsn``."""
    return slots_of(slot for slot, lsn in floors.items() if lsn > first_lsn)


def dead_bytes_key(first_lsn: int) -> bytes:
    """Return the state key which marks that a window has dead bytes."""
    return _DEAD + first_lsn.to_bytes(8, "big")


def windows_with_dead_bytes(store: LogStore) -> list[int]:
    """Return the first positions of the marked windows, which may have been deleted. Blocks."""
    return [int.from_bytes(name[len(_DEAD) :], "big") for name in store.state_names(_DEAD)]
