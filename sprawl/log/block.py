"""The block of a window: whether its index values are all there, and how they come out of the log again.

In: index values as they lie in the store, or the log bytes of a window. Out: what does not hold, or
the values that a sealed window has. Invariants: nothing is written here; a window of up to
``WINDOW_BYTES_MAX`` is held at once. Blocks: not for the loop. Source: docs/design/disk.md.
"""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from sprawl._native import build_window, check_index_value, window_header
from sprawl.errors import LogDamaged
from sprawl.limits import WINDOW_BYTES_MAX
from sprawl.log.store import Cleaned, Item, LogStore, Shed, Stretch

if TYPE_CHECKING:
    # A shape that only the stub has.
    from sprawl._native import _WindowHeader

_SECTIONS_COUNT: Final = 8


class Block(Struct, frozen=True):
    """Header and values of a window, in the order of their keys, and how much of it was cleaned."""

    header: "_WindowHeader"
    items: Sequence[Item]
    cleaned_bytes: int


def look_over(values: Iterable[tuple[bytes, bytes]]) -> tuple["_WindowHeader | None", str]:
    """The header among all index values of one window, and what does not hold: empty when all do."""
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
    store: LogStore, first_lsn: int, end_lsn: int, damaged: Iterable[tuple[int, int]]
) -> Block:
    """The block of the log bytes ``[first_lsn, end_lsn)``; ``damaged`` are ranges with no whole batch.

    Raises LogDamaged when they are no window, or some were shed: only the index knew these.
    """
    if end_lsn - first_lsn > WINDOW_BYTES_MAX:
        raise LogDamaged(
            f"the log has no index from {first_lsn} to {end_lsn}, which is more than a window of "
            f"{WINDOW_BYTES_MAX} bytes"
        )
    parts: list[bytes] = []
    cleaned: list[tuple[int, int]] = []
    for part in store.iter_log(first_lsn, end_lsn):
        if isinstance(part, Stretch):
            parts.append(part.data)
            continue
        if isinstance(part, Shed):
            raise LogDamaged(f"the log has no index for what it has shed at {part.lsn}")
        # Something must stand for positions that are not read.
        parts.append(bytes(part.end_lsn - part.lsn))
        if isinstance(part, Cleaned):
            cleaned.append((part.lsn, part.end_lsn))
    header, items = build_window(first_lsn, parts, True, sorted([*damaged, *cleaned]))
    return Block(header, items, sum(end - start for start, end in cleaned))
