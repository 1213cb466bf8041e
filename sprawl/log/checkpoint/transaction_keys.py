"""The records that deduplicate HTTP transactions, and the newest of them for the bucket.

``sprawl.delivery.transactions`` writes these records. A node can have gigabytes of them, and the
bucket's metadata is rewritten as a whole, so it gets a bounded selection.
"""

import struct
from collections.abc import Collection, Iterator
from typing import Final

from msgspec import Struct, msgpack

from sprawl.limits import (
    BUCKET_TRANSACTION_RECEIPTS_BYTES_MAX,
    KIB,
    SLOTS_COUNT,
    TOPIC_STATE_BYTES_MAX,
)
from sprawl.log.checkpoint.records import SUBSCRIPTION_STATE
from sprawl.log.store.state_store import StateStore
from sprawl.model import KEY_CLAIMS_KIND, RECEIPT_INDEX_KIND, RECEIPTS_KIND

CHUNK_KEY: Final = struct.Struct(">cq8s")
"""The kind, the creation time in ns, and a hash of the slot, credential and retention."""
RECEIPT_INDEX_ENTRY: Final = struct.Struct("<qQ")
"""A producer id, and the size of its stored receipts."""
RECEIPTS_PART_KEY: Final = struct.Struct(">cqQ")
"""The kind, a producer id, and the position of this part in the stored receipts."""
RECEIPTS_HEADER: Final = struct.Struct("<qI")
"""The completion time in ns, and the retention in seconds."""

_SLOTTED_STATE: Final = SUBSCRIPTION_STATE + b"/"
# Keys and transactions hash evenly to slots, so this covers about 400,000 of each in a cluster.
_INDEX_BYTES_PER_SLOT: Final = 2 * KIB


class IndexChunk(Struct, array_like=True, gc=False):
    """A record with claims or with entries of the receipt index. Field order is a stored format."""

    slot: int
    owner: str
    retention_s: int
    updated_ns: int
    entries: bytes


decode_chunk: Final = msgpack.Decoder(IndexChunk).decode


def receipt_part_keys(entries: bytes) -> list[bytes]:
    """Return the keys, without a slot prefix, of the receipts that index entries refer to."""
    return [
        RECEIPTS_PART_KEY.pack(RECEIPTS_KIND, producer_id, at)
        for producer_id, size in RECEIPT_INDEX_ENTRY.iter_unpack(entries)
        for at in range(0, size, TOPIC_STATE_BYTES_MAX)
    ]


def load_recent_transaction_keys(
    store: StateStore, slots: Collection[int] = range(SLOTS_COUNT)
) -> dict[bytes, bytes]:
    """Return the newest checkpointed claims and receipts of ``slots``, by their key in the log.

    The work does not depend on how many older ones there are.
    """
    states: dict[bytes, bytes] = {}
    entries: list[tuple[int, int, bytes]] = []
    for slot in sorted(set(slots).intersection(_used_slots(store))):
        index = _newest_chunks(store, _slot_prefix(slot) + RECEIPT_INDEX_KIND)
        states |= index | _newest_chunks(store, _slot_prefix(slot) + KEY_CLAIMS_KIND)
        for name, value in index.items():
            entries += _timed_entries(name, value)
    free_bytes = BUCKET_TRANSACTION_RECEIPTS_BYTES_MAX * len(slots) // SLOTS_COUNT
    for _, slot, entry in sorted(entries, reverse=True):
        if free_bytes <= 0:
            break
        for key in receipt_part_keys(entry):
            if (part := store.get(name := _slot_prefix(slot) + key)) is not None:
                states[name] = part
                free_bytes -= len(name) + len(part)
    return {name.removeprefix(SUBSCRIPTION_STATE): value for name, value in states.items()}


def _slot_prefix(slot: int) -> bytes:
    return _SLOTTED_STATE + slot.to_bytes(2)


def _used_slots(store: StateStore) -> list[int]:
    slots, start = [], 0
    with store.view() as states:
        while found := states.seek_ge(_slot_prefix(start), _SLOTTED_STATE):
            slots.append(int.from_bytes(found[0].removeprefix(_SLOTTED_STATE)[:2]))
            start = slots[-1] + 1
    return slots


def _newest_chunks(store: StateStore, prefix: bytes) -> dict[bytes, bytes]:
    """Return the last records with a prefix. Their keys have equal lengths, and sort by time."""
    chunks, size, last = {}, 0, prefix + b"\xff"
    with store.view() as states:
        while size < _INDEX_BYTES_PER_SLOT and (found := states.seek_le(last, prefix)):
            name, value = found
            chunks[name] = bytes(value)
            size += len(name) + len(value)
            last = (int.from_bytes(name) - 1).to_bytes(len(name))
    return chunks


def _timed_entries(name: bytes, value: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the entries of a chunk of the receipt index, each with a time and the slot.

    Only the times of the first and the last entry are stored. The others are interpolated.
    """
    chunk, size = decode_chunk(value), RECEIPT_INDEX_ENTRY.size
    _, created_ns, _ = CHUNK_KEY.unpack(name[-CHUNK_KEY.size :])
    for at in range(0, len(chunk.entries), size):
        elapsed_ns = (chunk.updated_ns - created_ns) * at // max(1, len(chunk.entries) - size)
        yield created_ns + elapsed_ns, chunk.slot, chunk.entries[at : at + size]
