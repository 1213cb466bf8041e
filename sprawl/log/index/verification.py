"""Verify a window's index block, or rebuild it from the log bytes.

Nothing here writes to the store. A rebuild holds up to ``WINDOW_BYTES_MAX`` in memory and blocks,
so do not call it on the event loop.
"""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from sprawl._native import build_window, check_index_value, index_without_slots, window_header
from sprawl.errors import LogDamaged
from sprawl.limits import WINDOW_BYTES_MAX
from sprawl.log.index.floors import dead_slots, load_floors
from sprawl.log.store.log_store import Cleaned, Item, LogBytes, LogStore, Pruned
from sprawl.model import slot_bits

if TYPE_CHECKING:
    # This type exists only in the stub file.
    from sprawl._native import _WindowHeader

_SECTIONS_COUNT: Final = 8

PRUNED_STATE: Final = b"shed:"
"""State key prefix of the windows that lack the bytes of batches which their index lists."""


class Block(Struct, frozen=True):
    """The index of a sealed log window: its header and its key-value ``items`` in key order.

    ``cleaned_bytes`` is the size of the obsolete batches that were removed from the window.
    """

    header: "_WindowHeader"
    items: Sequence[Item]
    cleaned_bytes: int


def prune_state_key(first_lsn: int) -> bytes:
    """Return the pruning state key of the window that starts at ``first_lsn``."""
    return PRUNED_STATE + first_lsn.to_bytes(8, "big")


def verify_index(values: Iterable[tuple[bytes, bytes]]) -> tuple["_WindowHeader | None", str]:
    """Check that the key-value pairs of a sealed log window's index are intact and complete.

    Return the decoded header (None if unreadable) and a description of the first fault, or "".
    """
    header, fault = None, ""
    counts = [0] * _SECTIONS_COUNT
    for key, value in values:
        try:
            check_index_value(key, value)
        except LogDamaged as error:
            fault = fault or error.detail
            continue
        section = key[8]
        counts[section] += 1
        if section == 0:
            header = window_header(value)
    if header is None:
        fault = fault or "it has no header"
    elif tuple(counts[1:]) != header["pieces"]:
        fault = fault or f"sections 1 to 7 have {counts[1:]} values of {list(header['pieces'])}"
    return header, fault


def build_block(
    store: LogStore, first_lsn: int, end_lsn: int, corrupt: Iterable[tuple[int, int]]
) -> Block:
    """Build the index of ``[first_lsn, end_lsn)``, skipping the ``damaged`` ranges.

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
    gaps_are_dead = dead_slots(load_floors(store), first_lsn) and not any(
        first_lsn <= int.from_bytes(name[len(PRUNED_STATE) :], "big") < end_lsn
        for name in store.state_names(PRUNED_STATE)
    )
    for part in store.iter_log(first_lsn, end_lsn):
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
        store, first_lsn, parts, sorted([*corrupt, *cleaned, *reclaimed])
    )
    return Block(header, items, sum(end - start for start, end in cleaned))


def build_live_index(
    store: LogStore, first_lsn: int, parts: Sequence[bytes], skip: Sequence[tuple[int, int]]
) -> tuple["_WindowHeader", Sequence[Item]]:
    """Index a window's bytes, except for the ``skip`` ranges and the entries of dropped slots."""
    built = build_window(first_lsn, parts, True, skip)
    if dead := dead_slots(load_floors(store), first_lsn):
        return index_without_slots(built[1], slot_bits(dead)) or built
    return built
