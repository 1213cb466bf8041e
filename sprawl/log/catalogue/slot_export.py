"""Export the cloud catalogue of a set of slots in pages, for slot snapshots.

Uploads that are still on the local disk are omitted: a snapshot carries their batches and manifest
records as entries. This blocks, so call it on a pool thread.

The outputs of a merge sort after its inputs, so a receiver can have both until it replays the
replacement.
"""

from collections.abc import Iterator, Mapping
from functools import cached_property
from heapq import merge
from itertools import islice
from typing import Final

from sprawl.common.model import COORDINATOR_SLOT
from sprawl.limits import SNAPSHOT_PAGE_BYTES, SNAPSHOT_PAGE_ENTRIES_MAX
from sprawl.log.catalogue.manifest_records import BUILD_KEY, OWNER_KEY, SLOT_KEY, Record
from sprawl.log.catalogue.reader import CatalogueReader
from sprawl.log.catalogue.schema import SLOT_BYTES, PartRow
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.records import last_deleted_sequence
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.state_store import encode_counter


def export_cloud_page(
    store: LogStore, catalogue: Catalogue, positions: Mapping[int, bytes]
) -> tuple[list[tuple[int, Record]], dict[int, bytes]]:
    """Return the next records by slot, and the new positions of the unfinished slots.

    A position is the key of the last part sent, without the slot, or b"" at first. The slots advance
    together in time, so that a segment's parts share a page and both nodes look it up once.
    """
    start_lsn, remaining = store.start_lsn(), dict(positions)
    deleted = {slot: last_deleted_sequence(store.state, slot) for slot in positions}
    records: dict[int, list[Record]] = {slot: [] for slot in sorted(positions)}
    size_bytes = 0
    with catalogue.reading() as reader:
        scans = {slot: _SlotScan(reader, slot, start_lsn, deleted[slot]) for slot in positions}
        items = merge(*(scans[slot].parts_after(key) for slot, key in positions.items()))
        for _, slot, row in islice(items, SNAPSHOT_PAGE_ENTRIES_MAX):
            if row is None:
                # A watermark implies all parts below it, and a merge can add some between two
                # pages. It is therefore read in the transaction that finds no further part.
                records[slot] += scans[slot].final_records()
                del remaining[slot]
                continue
            records[slot].append((row.key, part := reader.encoded(row)))
            remaining[slot] = row.key[SLOT_BYTES:]
            if (size_bytes := size_bytes + len(part)) >= SNAPSHOT_PAGE_BYTES:
                break
    return [(slot, one) for slot, of_slot in records.items() for one in of_slot], remaining


class _SlotScan:
    """One slot's uploads that have left the disk, in one read transaction."""

    def __init__(self, reader: CatalogueReader, slot: int, start_lsn: int, deleted: int) -> None:
        self._reader: Final = reader
        self._slot: Final = slot
        self._start_lsn: Final = start_lsn
        self._last_deleted: Final = deleted

    def parts_after(self, position: bytes) -> Iterator[tuple[int, int, PartRow | None]]:
        """Yield the segment's oldest time, the slot and each part. The last item has no part."""
        reader, sent = self._reader, SLOT_KEY.pack(self._slot) + position
        for row in reader.parts_from(sent):
            if row.sequence > self._last_deleted and row.sequence > self._last_exported:
                break
            if row.key != sent:
                yield reader.segment(row.segment_id).manifest.oldest_ns, self._slot, row
        yield 0, self._slot, None

    def final_records(self) -> Iterator[Record]:
        """Yield the watermark, and the coordinator's records."""
        if (watermark := self._reader.watermark(self._slot)) >= 0 and self._last_exported >= 0:
            yield SLOT_KEY.pack(self._slot), encode_counter(min(watermark, self._last_exported))
        for key in (BUILD_KEY, OWNER_KEY) if self._slot == COORDINATOR_SLOT else ():
            if (stored := self._reader.state(key)) is not None:
                yield key, stored

    @cached_property
    def _last_exported(self) -> int:
        for row in self._reader.newest_parts(self._slot):
            if self._reader.has_left_disk(row, self._start_lsn, self._last_deleted):
                return max(row.sequence, self._last_deleted)
        return self._last_deleted
