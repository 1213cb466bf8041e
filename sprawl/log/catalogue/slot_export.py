"""Export and import one slot's part of the cloud catalogue, for slot snapshots.

Uploads that are still on the local disk are omitted: a snapshot carries their batches and manifest
records as entries. These functions block, so call them on pool threads.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.log.catalogue.bucket_identity import decode_owner
from sprawl.log.catalogue.manifest_records import (
    BUILD_KEY,
    MANIFEST_PART_KEY,
    MANIFEST_STATE,
    OWNER_KEY,
    Record,
    slot_records,
    states_of_records,
)
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.records import last_deleted_sequence
from sprawl.log.store.log_store import LogStore
from sprawl.model import COORDINATOR_SLOT

_WINDOW_END_BYTES: Final = 8


def export_cloud_index(store: LogStore, catalogue: Catalogue, slot: int) -> Iterator[Record]:
    """Yield the parts of a slot that recovery counts in the cloud tier, then their watermark."""
    start_lsn, deleted = store.start_lsn(), last_deleted_sequence(store.state, slot)
    watermark, exported = catalogue.watermark(slot), deleted
    for name, value in store.state.items(MANIFEST_STATE + slot.to_bytes(2, "big")):
        part = value[_WINDOW_END_BYTES:]
        ((_, _, first, last),) = SegmentManifest(part).covers
        if first <= deleted or int.from_bytes(value[:_WINDOW_END_BYTES], "little") <= start_lsn:
            exported = max(exported, last)
            yield name.removeprefix(MANIFEST_STATE), part
    watermark = min(watermark, exported)
    if watermark >= 0:
        yield from slot_records([(slot, 0, 0, watermark)], [])[0][1]
    if slot == COORDINATOR_SLOT:
        for key in (BUILD_KEY, OWNER_KEY):
            if (stored := store.state.get(key)) is not None:
                yield key, stored


def cloud_index_states(catalogue: Catalogue, records: Sequence[Record]) -> dict[bytes, bytes]:
    """Return the state records to store for a page of exported records."""
    states = states_of_records(records, 0)
    # Every node also learns the owner record from the coordinator.
    if decode_owner(states.get(OWNER_KEY)).serial <= catalogue.owner_record().serial:
        states.pop(OWNER_KEY, None)
    return states


def load_cloud_index(
    restore_cloud: Callable[[bytes, int], None],
    catalogue: Catalogue,
    slot: int,
    records: Sequence[Record],
) -> None:
    """Add a stored page of exported records to the catalogue and the engine's partitions.

    The engine must know the topics and log start offsets, and have none of the slot's batches yet.
    """
    catalogue.add(slot, records)
    for key, part in records:
        if len(key) == MANIFEST_PART_KEY.size:
            restore_cloud(part, 0)
