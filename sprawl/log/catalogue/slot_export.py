"""Export one slot's part of the cloud catalogue, for slot snapshots.

Uploads that are still on the local disk are omitted: a snapshot carries their batches and manifest
records as entries. This blocks, so call it on a pool thread.
"""

from collections.abc import Iterator
from itertools import islice

from sprawl.limits import SNAPSHOT_PAGE_BYTES, SNAPSHOT_PAGE_ENTRIES_MAX
from sprawl.log.catalogue.manifest_records import (
    BUILD_KEY,
    OWNER_KEY,
    SLOT_KEY,
    Record,
    slot_records,
)
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.records import last_deleted_sequence
from sprawl.log.store.log_store import LogStore
from sprawl.model import COORDINATOR_SLOT


def export_cloud_index(
    store: LogStore, catalogue: Catalogue, slot: int, first_key: bytes = b""
) -> Iterator[Record]:
    """Yield a slot's parts that have left the disk, from ``first_key`` on, then their watermark.

    It stops early once it has yielded more than a snapshot page holds.
    """
    start_lsn, deleted = store.start_lsn(), last_deleted_sequence(store.state, slot)
    parts: list[Record] = []
    size_bytes, is_complete = 0, True
    with catalogue.reading() as reader:
        gone = (r for r in reader.newest_parts(slot) if reader.has_left_disk(r, start_lsn, deleted))
        exported = max([deleted, *(row.sequence for row in islice(gone, 1))])
        watermark = min(reader.watermark(slot), exported)
        for row in reader.parts_from(first_key or SLOT_KEY.pack(slot)):
            if row.sequence > exported:
                break
            parts.append((row.key, reader.encoded(row)))
            if size_bytes >= SNAPSHOT_PAGE_BYTES or len(parts) > SNAPSHOT_PAGE_ENTRIES_MAX:
                is_complete = False
                break
            size_bytes += len(parts[-1][1])
    yield from parts
    assert is_complete, "the caller read past the end of a page"
    if watermark >= 0:
        yield from slot_records([(slot, 0, 0, watermark)], [])[0][1]
    if slot == COORDINATOR_SLOT:
        for key in (BUILD_KEY, OWNER_KEY):
            if (stored := store.state.get(key)) is not None:
                yield key, stored
