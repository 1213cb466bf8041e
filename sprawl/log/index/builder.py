"""Build a window's index from its stored bytes.

Nothing here writes to the store. A rebuild holds up to ``WINDOW_BYTES_MAX`` in memory and blocks,
so do not call it on the event loop.
"""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from sprawl._native import build_window, index_without_slots
from sprawl.common.model import slot_bits
from sprawl.errors import LogDamaged
from sprawl.limits import WINDOW_BYTES_MAX
from sprawl.log.index.floors import dead_slots, load_floors
from sprawl.log.store.index_store import IndexStore, Item, window_key
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import Cleaned, LogBytes, Pruned
from sprawl.log.store.state_store import StateStore

if TYPE_CHECKING:
    # This type exists only in the stub file.
    from sprawl._native import _WindowHeader


PRUNED_STATE: Final = b"shed:"
"""State key prefix of the windows that lack the bytes of batches which their index lists."""


class BuiltIndex(Struct, frozen=True):
    """The index of a sealed log window: its header and its key-value ``items`` in key order.

    ``cleaned_bytes`` is the size of the obsolete batches that were removed from the window.
    """

    header: _WindowHeader
    items: Sequence[Item]
    cleaned_bytes: int


def prune_state_key(first_lsn: int) -> bytes:
    """Return the pruning state key of the window that starts at ``first_lsn``."""
    return PRUNED_STATE + first_lsn.to_bytes(8, "big")


def rebuild_index(
    store: LogStore, first_lsn: int, end_lsn: int, corrupt: Iterable[tuple[int, int]]
) -> BuiltIndex:
    """Build the index of ``[first_lsn, end_lsn)``, skipping the ``corrupt`` ranges.

    Raises LogDamaged if the range is not a valid window, or if it has pruned batches, which only
    the old index described.
    """
    if end_lsn - first_lsn > WINDOW_BYTES_MAX:
        raise LogDamaged(
            f"the log has no index from {first_lsn} to {end_lsn}, which is more than a window of "
            f"{WINDOW_BYTES_MAX} bytes"
        )
    parts: list[bytes] = []
    cleaned: list[tuple[int, int]] = []
    reclaimed: list[tuple[int, int]] = []
    gaps_are_dead = dead_slots(load_floors(store.state), first_lsn) and not any(
        first_lsn <= int.from_bytes(name[len(PRUNED_STATE) :], "big") < end_lsn
        for name in store.state.names(PRUNED_STATE)
    )
    for part in store.payloads.iter_range(first_lsn, end_lsn):
        if isinstance(part, LogBytes):
            parts.append(part.data)
            continue
        if isinstance(part, Pruned):
            if not gaps_are_dead:
                raise LogDamaged(f"the log has no index for the pruned batches at {part.lsn}")
            reclaimed.append((part.lsn, part.end_lsn))
        # Pad absent ranges to preserve positions.
        parts.append(bytes(part.end_lsn - part.lsn))
        if isinstance(part, Cleaned):
            cleaned.append((part.lsn, part.end_lsn))
    header, items = build_live_index(
        store.state, first_lsn, parts, sorted([*corrupt, *cleaned, *reclaimed])
    )
    return BuiltIndex(header, items, sum(end - start for start, end in cleaned))


def build_live_index(
    store: StateStore, first_lsn: int, parts: Sequence[bytes], skip: Sequence[tuple[int, int]]
) -> tuple[_WindowHeader, Sequence[Item]]:
    """Index a window's bytes, except for the ``skip`` ranges and the entries of dropped slots."""
    built = build_window(first_lsn, parts, True, skip)
    if dead := dead_slots(load_floors(store), first_lsn):
        return index_without_slots(built[1], slot_bits(dead)) or built
    return built


def stale_index_keys(store: IndexStore, first_lsn: int, items: Iterable[Item]) -> list[bytes]:
    """Return the stored keys of a window's index that its replacement, ``items``, lacks."""
    keys = {bytes(key) for key, _ in items}
    return [key for key, _ in store.items(window_key(first_lsn)) if key not in keys]
