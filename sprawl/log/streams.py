"""Envelopes of a slot in the order of its sequences, for a node that holds the slot, too.

In: a slot and a range of its sequences. Out: the same bytes that were appended. Invariant: nothing is
missing inside of what is given. Runs on pool threads. Source: docs/design/replication.md.
"""

import struct
from typing import Final

from sprawl._native import find_sequences
from sprawl.errors import LogDamaged
from sprawl.limits import REPLICA_PLACES_MAX
from sprawl.log.store import LogStore, Shed
from sprawl.log.windows import IndexDamaged, Window, Windows

_SLOTS: Final = 2
_SECTION: Final = struct.Struct(">QB")
_PLACE: Final = struct.Struct(">QBHQ")
_LENGTH: Final = struct.Struct("<I")


def read_stream(
    store: LogStore, windows: Windows, slot: int, first: int, end: int, bytes_max: int
) -> tuple[bytes, int] | Shed | None:
    """Envelopes of the sequences from ``first`` on, and the sequence behind them, at most ``end``.

    About ``bytes_max`` bytes, one at least; None when the next one is not there any more, its place when it was shed. Raises
    LogDamaged.
    """
    parts: list[bytes] = []
    size, sequence = 0, first
    for window in windows.all:
        while sequence < end and size < bytes_max:
            places = _places(store, window, slot, sequence)
            if not places:
                break
            for found, lsn in places:
                if found != sequence:
                    return (b"".join(parts), sequence) if parts else None
                if sequence >= end or size >= bytes_max:
                    break
                envelope = _envelope(store, lsn)
                if isinstance(envelope, Shed):
                    return (b"".join(parts), sequence) if parts else envelope
                parts.append(envelope)
                size += len(envelope)
                sequence += 1
    return (b"".join(parts), sequence) if parts else None


def _envelope(store: LogStore, lsn: int) -> bytes | Shed:
    """What begins at a position; it may be shed between the two reads. Raises LogDamaged."""
    head = store.read_or_shed(lsn, _LENGTH.size)
    return head if isinstance(head, Shed) else store.read_or_shed(lsn, *_LENGTH.unpack(head))


def _places(store: LogStore, window: Window, slot: int, sequence: int) -> list[tuple[int, int]]:
    """The next sequences of a slot in a window, and where their envelopes begin."""
    section = _SECTION.pack(window.first_lsn, _SLOTS)
    key = _PLACE.pack(window.first_lsn, _SLOTS, slot, sequence)
    with store.index_view() as index:
        try:
            found = index.seek_le(key, section) or index.seek_ge(key, section)
            while found is not None:
                entries, is_more = find_sequences(found[1], slot, sequence, REPLICA_PLACES_MAX)
                if entries or not is_more:
                    return [(number, window.first_lsn + lsn) for number, lsn, _ in entries]
                found = index.seek_ge(found[0] + b"\0", section)
        except LogDamaged as error:
            raise IndexDamaged(window, error.detail) from error
    return []
