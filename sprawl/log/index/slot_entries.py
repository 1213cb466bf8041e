"""Read a slot's entries from disk in sequence order, and list the batches of slots.

A replica that is catching up gets the original bytes and no sequence gaps. Runs on pool threads.
"""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from sprawl._native import entries_of_slots, find_sequences
from sprawl.common.model import Slots, slot_bits
from sprawl.errors import LogDamaged
from sprawl.limits import LOG_READ_BYTES_MAX, REPLICA_READ_ENTRIES_MAX
from sprawl.log.index.window_list import WindowList, slot_key
from sprawl.log.index.windows import INTERNAL_ID_MAX, IndexCorrupted, Window, Windows
from sprawl.log.store.index_store import IndexStore, Section, section_key
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import PayloadStore, Pruned, is_corrupt

_SLOT_KEY: Final = struct.Struct(">QBHQ")
_ENTRY_LENGTH_STRUCT: Final = struct.Struct("<I")
# The record counts in an entry: as appended (little-endian), and as stored (big-endian).
_ENVELOPE_RECORD_COUNT: Final = slice(56, 60)
_BATCH_RECORD_COUNT: Final = slice(121, 125)

Envelopes = tuple[bytes, int]
"""Consecutive encoded entries of a slot, and the next sequence."""


class Batch(NamedTuple):
    """An indexed batch: its position in this log and its cluster-wide identity."""

    lsn: int
    length: int
    slot: int
    topic_id: int
    partition: int
    base: int
    records: int


class EntryCorrupted(LogDamaged):
    """The indexed entry at ``lsn`` in ``window`` is corrupt."""

    def __init__(self, window: Window, lsn: int) -> None:
        super().__init__(f"the log entry at position {lsn} is corrupt", members={"lsn": lsn})
        self.window: Final = window
        self.lsn: Final = lsn


def batches_of(store: IndexStore, window: Window, slots: Slots) -> list[Batch]:
    """Return a window's client batches in ``slots``, sorted by position. Raises LogDamaged."""
    bits = slot_bits(slots)
    return sorted(
        Batch(window.first_lsn + lsn, length, slot, topic_id, *rest)
        for value in store.values(window.first_lsn, Section.PARTITIONS)
        for lsn, length, slot, topic_id, *rest in entries_of_slots(value, bits)
        if topic_id > INTERNAL_ID_MAX
    )


def read_stream(
    store: LogStore,
    windows: Windows,
    slot: int,
    first: int,
    end: int,
    bytes_max: int,
    *,
    min_lsn: int = 0,
) -> Envelopes | Pruned | None:
    """Return about ``bytes_max`` of a slot's entries in ``[first, end)``, and the next sequence.

    At least one entry is returned. If entry ``first`` is pruned, return its range instead, and if
    it was deleted, compacted or stored below ``min_lsn``, None. Raises EntryCorrupted and
    IndexCorrupted.
    """
    parts: list[bytes] = []
    size, sequence = 0, first
    for window in windows_from_sequence(store.index, windows, slot, first):
        if sequence >= end or size >= bytes_max:
            break
        while sequence < end and size < bytes_max:
            listed = find_slot_entries(store.index, window, slot, sequence)
            if not listed:
                break
            for found, lsn, _ in listed:
                if found != sequence or lsn < min_lsn:
                    return (b"".join(parts), sequence) if parts else None
                if sequence >= end or size >= bytes_max:
                    break
                entry = _read_entry(store.payloads, window, lsn)
                if not isinstance(entry, bytes):
                    return (b"".join(parts), sequence) if parts else entry
                parts.append(entry)
                size += len(entry)
                sequence += 1
    return (b"".join(parts), sequence) if parts else None


def windows_from_sequence(
    store: IndexStore, windows: WindowList, slot: int, sequence: int
) -> Iterator[Window]:
    """Yield the windows that may have a slot's entries from ``sequence``. Raises IndexCorrupted."""

    def first_sequence(window: Window) -> int | None:
        listed = find_slot_entries(store, window, slot, 0, count_max=1)
        return listed[0][0] if listed else None

    key = slot_key(slot)
    return windows.candidates([key], windows.seek(key, sequence, first_sequence))


def _read_entry(store: PayloadStore, window: Window, lsn: int) -> bytes | Pruned | None:
    """Read the entry at ``lsn``, or return None if records were removed from it."""
    (entry,) = store.read_ranges([(lsn, _ENTRY_LENGTH_STRUCT.size)])
    if isinstance(entry, bytes):
        (length,) = _ENTRY_LENGTH_STRUCT.unpack(entry)
        if not 0 < length <= min(window.end_lsn - lsn, LOG_READ_BYTES_MAX):
            raise EntryCorrupted(window, lsn)
        # The entry may be pruned or compacted between the two reads.
        (entry,) = store.read_ranges([(lsn, length)])
    if is_corrupt(entry):
        raise EntryCorrupted(window, lsn)
    if isinstance(entry, bytes):
        return entry if entry[_ENVELOPE_RECORD_COUNT] == entry[_BATCH_RECORD_COUNT][::-1] else None
    return entry if isinstance(entry, Pruned) else None


def find_slot_entries(
    store: IndexStore,
    window: Window,
    slot: int,
    sequence: int,
    count_max: int = REPLICA_READ_ENTRIES_MAX,
) -> list[tuple[int, int, int]]:
    """Return (sequence, position, epoch) of a slot's next entries in a window."""
    section = section_key(window.first_lsn, Section.SLOTS)
    key = _SLOT_KEY.pack(window.first_lsn, Section.SLOTS, slot, sequence)
    with store.view() as index:
        try:
            found = index.seek_le(key, section) or index.seek_ge(key, section)
            while found is not None:
                entries, is_more = find_sequences(found[1], slot, sequence, count_max)
                if entries or not is_more:
                    return [
                        (number, window.first_lsn + lsn, epoch) for number, lsn, epoch in entries
                    ]
                found = index.seek_ge(found[0] + b"\0", section)
        except LogDamaged as error:
            raise IndexCorrupted(window, error.detail) from error
    return []
