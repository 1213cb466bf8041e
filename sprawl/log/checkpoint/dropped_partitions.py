"""Remove the partitions of dropped slots from the deduplication checkpoints.

The checkpoints can have gigabytes, so the transaction that commits a drop only lists the partitions.
They are removed in further transactions, which recovery finishes after a crash.

| state | key | value |
|---|---|---|
| ``dropped_partitions`` | | topic id u64 and partition u16 of each, until they are removed |
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from sprawl._native import dedup_without_partitions
from sprawl.limits import DEDUP_VALUES_PUT_MAX
from sprawl.log.checkpoint.records import DEDUP_STATE
from sprawl.log.store.state_store import StateChanges, StateStore

_STATE: Final = b"dropped_partitions"
_PARTITION: Final = struct.Struct(">QH")


def dropped_partitions_state(partitions: Iterable[tuple[int, int]]) -> dict[bytes, bytes]:
    """Encode the (topic id, partition) pairs of a drop as a state record."""
    return {_STATE: b"".join(_PARTITION.pack(*partition) for partition in partitions)}


def removal_transactions(store: StateStore) -> Iterator[StateChanges]:
    """Yield the transactions that remove the listed partitions, and finally the list. Blocks."""
    if (listed := store.get(_STATE)) is None:
        return
    partitions, names = list(_PARTITION.iter_unpack(listed)), store.names(DEDUP_STATE)
    for at in range(0, len(names) if partitions else 0, DEDUP_VALUES_PUT_MAX):
        some = names[at : at + DEDUP_VALUES_PUT_MAX]
        old = {name: value for name in some if (value := store.get(name))}
        new = dict(zip(old, dedup_without_partitions(list(old.values()), partitions), strict=True))
        states = {name: value for name, value in new.items() if value and value != old[name]}
        deletes = [name for name, value in new.items() if value is None]
        if states or deletes:
            yield states, deletes
    yield {}, [_STATE]
