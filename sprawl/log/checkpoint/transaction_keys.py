"""The records that deduplicate HTTP transactions, which ``sprawl.delivery.transactions`` writes."""

import struct
from collections.abc import Collection, Container, Iterable, Iterator
from typing import Final, NamedTuple

from msgspec import DecodeError, Struct, msgpack

from sprawl.limits import (
    TOPIC_STATE_BYTES_MAX,
)
from sprawl.log.checkpoint.kinds import KEY_RESERVATIONS_KIND, RECEIPT_INDEX_KIND, RECEIPTS_KIND
from sprawl.log.checkpoint.records import SUBSCRIPTION_STATE, slot_state_prefix, used_slots
from sprawl.log.store.state_store import StateStore

CHUNK_KEY: Final = struct.Struct(">cq8s")
"""The kind, the creation time in ns, and a hash of the slot, credential and retention."""
RECEIPT_INDEX_ENTRY: Final = struct.Struct("<qQ")
"""A producer id, and the size of its stored receipts."""
RECEIPTS_PART_KEY: Final = struct.Struct(">cqQ")
"""The kind, a producer id, and the position of this part in the stored receipts."""
RECEIPTS_HEADER: Final = struct.Struct("<qI")
"""The completion time in ns, and the retention in seconds."""

_SLOTTED_STATE: Final = SUBSCRIPTION_STATE + b"/"
_KIND_AT: Final = len(slot_state_prefix(0))
_KINDS: Final = (RECEIPT_INDEX_KIND, KEY_RESERVATIONS_KIND, RECEIPTS_KIND)
_POSITION_BYTES: Final = 8


class IndexChunk(Struct, array_like=True, gc=False):
    """A record with reservations or with entries of the receipt index. Field order is a stored format."""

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


class KeyRecords(NamedTuple):
    """An index chunk, or all parts of a transaction's receipts, with their keys in the log."""

    retention_s: int
    records: list[tuple[bytes, bytes]]


def list_key_states(store: StateStore, slots: Collection[int]) -> Iterator[list[bytes]]:
    """Yield the state keys of the checkpointed reservations and receipts of each of ``slots``."""
    for slot in used_slots(store) if slots else ():
        if slot in slots:
            yield [name for kind in _KINDS for name in store.names(slot_state_prefix(slot) + kind)]


def read_key_records(
    store: StateStore, names: Iterable[bytes], slots: Container[int]
) -> Iterator[KeyRecords]:
    """Read the reservations and receipts of ``slots`` among the state keys ``names``, if they still exist."""
    prefixes = {
        name[:-_POSITION_BYTES] if name.startswith(RECEIPTS_KIND, _KIND_AT) else name
        for name in names
        if name.startswith(_KINDS, _KIND_AT)
        and name.startswith(_SLOTTED_STATE)
        and int.from_bytes(name[len(_SLOTTED_STATE) : _KIND_AT]) in slots
    }
    for prefix in sorted(prefixes):
        key = prefix.removeprefix(SUBSCRIPTION_STATE)
        if prefix.startswith(RECEIPTS_KIND, _KIND_AT):
            parts = {name[len(prefix) :]: value for name, value in store.items(prefix)}
            first = parts.get(bytes(_POSITION_BYTES), b"")
            if len(first) >= RECEIPTS_HEADER.size:
                _, retention_s = RECEIPTS_HEADER.unpack_from(first)
                yield KeyRecords(retention_s, [(key + at, part) for at, part in parts.items()])
        elif chunk := store.get(prefix):
            try:
                retention_s = decode_chunk(chunk).retention_s
            except DecodeError, UnicodeDecodeError:
                # The record was logged when the node loaded it.
                continue
            yield KeyRecords(retention_s, [(key, chunk)])
