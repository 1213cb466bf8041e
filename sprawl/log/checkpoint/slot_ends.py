"""State records for the positions that a snapshot's entries do not imply.

| state | key | value |
|---|---|---|
| ``base:`` | slot u16 | a ``SlotEnd`` as MessagePack |
| ``base:`` | slot u16, topic id u64, partition u16 | the offset at which the partition resumes |
"""

import struct
from collections.abc import Iterable
from typing import Final

from msgspec import msgpack

from sprawl._native import SlotSnapshots
from sprawl.limits import SLOTS_COUNT
from sprawl.log.checkpoint.lost_batches import load_lost_batches
from sprawl.log.checkpoint.records import sequence_states
from sprawl.log.store.state_store import StateStore, decode_counter, encode_counter
from sprawl.log.wire_types import SlotEnd
from sprawl.util.decoding import prepared

SLOT_END_STATE: Final = b"base:"
_SLOT_KEY_STRUCT: Final = struct.Struct(">5sH")
_PARTITION_KEY_STRUCT: Final = struct.Struct(">5sHQH")


def slot_end_states(ends: Iterable[SlotEnd]) -> dict[bytes, bytes]:
    """Encode where slots continue after their snapshot."""
    return {_SLOT_KEY_STRUCT.pack(SLOT_END_STATE, end[0]): msgpack.encode(end) for end in ends}


def resume_state(slot: int, topic_id: int, partition: int, offset: int) -> dict[bytes, bytes]:
    """Encode that a partition skips to ``offset``, as the snapshot's source did after a crash."""
    return {
        _PARTITION_KEY_STRUCT.pack(SLOT_END_STATE, slot, topic_id, partition): encode_counter(
            offset
        )
    }


def sequence_after_snapshot(store: StateStore, slot: int) -> int:
    """Return the sequence at which a slot continued after its snapshot, or 0 if it had none."""
    value = store.get(_SLOT_KEY_STRUCT.pack(SLOT_END_STATE, slot))
    return 0 if value is None else msgpack.decode(value, type=prepared(SlotEnd))[1]


def snapshot_positions(store: StateStore) -> list[tuple[int, int, int]]:
    """Return (slot, sequence, epoch) of the last entry that each slot's snapshot covered."""
    return [
        (slot, end - 1, max(epochs, default=(0, 0))[0])
        for slot, end, epochs, _ in _slot_ends(store).values()
        if end
    ]


def extended_slot_end_states(
    store: StateStore, entries: Iterable[tuple[int, int, int]]
) -> dict[bytes, bytes]:
    """Encode that slots continue after lost entries, given as (slot, sequence, epoch)."""
    known, changed = _slot_ends(store), dict[int, SlotEnd]()
    for slot, sequence, epoch in entries:
        _, end, epochs, offsets = changed.get(slot) or known.get(slot) or (slot, 0, [], [0, 0, 0])
        changed[slot] = slot, max(end, sequence + 1), [*epochs, (epoch, sequence)], offsets
    return slot_end_states(changed.values())


def _slot_ends(store: StateStore) -> dict[int, SlotEnd]:
    values = (
        value for name, value in store.items(SLOT_END_STATE) if len(name) == _SLOT_KEY_STRUCT.size
    )
    return {
        end[0]: end for end in (msgpack.decode(value, type=prepared(SlotEnd)) for value in values)
    }


def restore_slot_ends(log: SlotSnapshots, store: StateStore) -> None:
    """Load the ends of installed snapshots. Call before the log tail is replayed."""
    for end in _slot_ends(store).values():
        log.install_end(end)


def restore_skipped_offsets(log: SlotSnapshots, store: StateStore) -> None:
    """Load the offsets that snapshots and uploads skipped. Call after the log tail is replayed."""
    # No segment has the end of a partition whose last batch was lost.
    for lost in load_lost_batches(store):
        log.resume_partition(lost.topic_id, lost.partition, lost.end)
    for name, value in store.items(SLOT_END_STATE):
        if len(name) == _PARTITION_KEY_STRUCT.size:
            *_, topic_id, partition = _PARTITION_KEY_STRUCT.unpack(name)
            log.resume_partition(topic_id, partition, decode_counter(name, value))


def reserve_sequences(log: SlotSnapshots, store: StateStore, record_keys: Iterable[bytes]) -> None:
    """Make future replicas fetch a snapshot of the slots that have state but no entries.

    A restore from a bucket and an offset jump after a crash both leave such slots. ``record_keys``
    are the keys of ``$sys.subscriptions``.
    """
    slots = {
        int.from_bytes(key[1:3]) % SLOTS_COUNT if key[:1] == b"/" else 0 for key in record_keys
    }
    if reserved := log.reserve_sequences(sorted(slots)):
        store.put(sequence_states((slot, 0, 0) for slot in reserved))
