"""List the checkpointed state of a set of slots in pages. Runs on pool threads."""

import struct
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.limits import SNAPSHOT_PAGE_BYTES, SNAPSHOT_PAGE_ENTRIES_MAX
from sprawl.log.catalogue.manifest_records import MANIFEST_PART_KEY, Record
from sprawl.log.checkpoint.records import dedup_state_names, load_subscriptions
from sprawl.log.checkpoint.transactions import records_of_slots
from sprawl.log.index.windows import Window
from sprawl.log.store.log_store import LogStore

_SECTION_KEY_STRUCT: Final = struct.Struct(">QB")
_DEDUP_SECTIONS: Final = (6, 7)

Position = tuple[int, bytes]
"""The place of an item in a listing: a slot or an LSN, and a key."""

START: Final[Position] = (0, b"")


def take_page[T](
    items: Iterable[tuple[Position, int, T]], first: Position
) -> tuple[list[T], Position | None]:
    """Take a page of ascending (position, size, item), and return the next position, if any."""
    page: list[T] = []
    total = 0
    for position, size, item in items:
        if position < first:
            continue
        if total >= SNAPSHOT_PAGE_BYTES or len(page) == SNAPSHOT_PAGE_ENTRIES_MAX:
            return page, position
        page.append(item)
        total += size
    return page, None


def subscription_items(
    store: LogStore, slots: Iterable[int]
) -> Iterator[tuple[Position, int, tuple[int, Record]]]:
    """List the slots' subscription and group records."""
    for slot in slots:
        for key, value in sorted(
            load_subscriptions(store.state, [b"/" + slot.to_bytes(2)], skipped_kinds=()).items()
        ):
            yield (slot, key), len(key) + len(value), (slot, (key, value))


def transaction_items(
    store: LogStore, slots: Iterable[int]
) -> Iterator[tuple[Position, int, Record]]:
    """List the transaction checkpoints of the slots' partitions."""
    for slot, (key, value) in records_of_slots(store.state, slots):
        yield (slot, key), len(key) + len(value), (key, value)


def cloud_partitions(records: Iterable[tuple[int, Record]]) -> set[tuple[int, int]]:
    """Return the (topic id, partition) pairs that manifest records mention."""
    parts = (part for _, (key, part) in records if len(key) == MANIFEST_PART_KEY.size)
    return {found.partition_id for part in parts for found in SegmentManifest(part).partitions}


def dedup_items(
    store: LogStore, windows: Sequence[Window], lsns: range, since_ns: int
) -> Iterator[tuple[Position, int, bytes]]:
    """List the recent deduplication values of all slots, for the windows that start in ``lsns``."""
    # Checkpoints sort after index values, which become checkpoints when their window is deleted.
    saved = (
        ((lsn, name), len(value), value)
        for lsn, name in dedup_state_names(store.state, since_ns)
        if lsn in lsns and (value := store.state.get(name))
    )
    indexed = (
        ((window.first_lsn, key), len(value), value)
        for window in windows
        if window.first_lsn in lsns and window.newest_ns >= since_ns
        for section in _DEDUP_SECTIONS
        for key, value in store.index.items(_SECTION_KEY_STRUCT.pack(window.first_lsn, section))
    )
    return iter(merge(saved, indexed))
