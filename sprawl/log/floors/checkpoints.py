"""Find the state records that a drop deletes. Topics and broadcast metadata are not among them."""

from collections.abc import Collection, Iterator
from typing import Final

from sprawl._native import dedup_without_partitions
from sprawl.log.catalogue.segments import COLD_STATE, COVER_STATE
from sprawl.log.compaction.horizons import horizon_changes, load_horizons
from sprawl.log.index.checkpoint import (
    DEDUP_STATE,
    INTERNAL_ID_MAX,
    Changes,
    sequence_states,
    start_offset_states,
    subscription_states,
)
from sprawl.log.index.snapshot_base import BASE_STATE
from sprawl.log.store.log_store import LogStore

# The types of subscription records that only a slot's replicas have: progress, leases, group
# members, committed offsets and log start offsets.
_UNSHARED_TYPES: Final = b"pqlcoidet"


def checkpoint_changes(
    store: LogStore, slots: Collection[int], partitions: Collection[tuple[int, int]]
) -> Changes:
    """Return the writes and deletes that remove ``slots`` and their ``partitions``. Blocks."""
    internal = [(topic_id, slot) for topic_id in range(1, INTERNAL_ID_MAX + 1) for slot in slots]
    horizons = {key: value for key, value in load_horizons(store).items() if key in partitions}
    deletes = [
        *start_offset_states((*partition, 0) for partition in (*internal, *partitions)),
        *sequence_states((slot, 0, 0) for slot in slots),
        *horizon_changes(horizons, {})[1],
        *(name for slot in slots for name in _keys_of_slot(store, slot)),
    ]
    dedup, states = dict(store.state_iter(DEDUP_STATE)), {}
    filtered = dedup_without_partitions(list(dedup.values()), list(partitions))
    for (name, old), new in zip(dedup.items(), filtered, strict=True):
        if new is None:
            deletes.append(name)
        elif new != old:
            states[name] = new
    return states, deletes


def _keys_of_slot(store: LogStore, slot: int) -> Iterator[bytes]:
    number = slot.to_bytes(2, "big")
    yield COVER_STATE + number
    yield from store.state_names(COLD_STATE + number)
    yield from store.state_names(BASE_STATE + number)
    (prefix,) = subscription_states({b"/" + number: b""})
    yield from (name for name in store.state_names(prefix) if name[len(prefix)] in _UNSHARED_TYPES)
