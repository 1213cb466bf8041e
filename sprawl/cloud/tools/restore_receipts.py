"""Drop the receipts of HTTP transactions whose messages did not reach the bucket.

Receipts are uploaded when their window is sealed, which can be long before its messages are. A
retry of such a transaction must store it again, instead of getting the receipts of lost messages.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import groupby
from typing import Final

from msgspec import DecodeError, Raw, Struct, msgpack

from sprawl.log.checkpoint.kinds import RECEIPTS_KIND, kind_code
from sprawl.log.checkpoint.transaction_keys import RECEIPTS_HEADER
from sprawl.util.decoding import prepared

# A key has "/", the slot, the kind and an id, and ends with the position of the part.
_KIND_AT: Final = 3
_TRANSACTIONAL_ID_KIND: Final = kind_code("TRANSACTIONAL_ID")
_POSITION_BYTES: Final = {RECEIPTS_KIND: 8, _TRANSACTIONAL_ID_KIND: 1}
# The index of ``receipt`` in a ``TransactionRecord``, whose first field is the transactional id.
_RECEIPT_FIELD: Final = 12
_SHARED_ID_PREFIX: Final = "$http/shared-"

IsUploaded = Callable[[tuple[int, int], int], bool]
"""Tells whether a restore has the message at a (topic id, partition) and an offset."""


class _Batch(Struct, array_like=True):
    """The leading fields of a ``BatchReceipt``."""

    topic_id: int
    partition: int
    base_offset: int


class _SharedReceipts(Struct, array_like=True):
    """The leading field of ``SharedReceipts``."""

    batches: list[_Batch]


class _RequestReceipts(Struct, array_like=True):
    """The leading fields of ``RequestReceipts``."""

    fingerprint: Raw
    batches: list[_Batch]


def without_lost_receipts(
    records: Mapping[bytes, bytes], is_uploaded: IsUploaded
) -> dict[bytes, bytes]:
    """Return the records of ``$sys.subscriptions``, except for receipts of a lost batch."""
    lost = {
        key
        for kind in _POSITION_BYTES
        for keys in _group_parts(records, kind)
        if not _is_restored(kind, b"".join(records[part] for part in keys), is_uploaded)
        for key in keys
    }
    return {key: value for key, value in records.items() if key not in lost}


def merge_receipts(
    objects: Iterable[Mapping[bytes, bytes]], is_uploaded: IsUploaded
) -> Iterator[dict[bytes, bytes]]:
    """Yield the records to write for each receipts object, given in any order."""
    # An index chunk only grows, so its longest version is the newest.
    chunk_sizes: dict[bytes, int] = {}
    for records in objects:
        kept = without_lost_receipts(records, is_uploaded)
        kept = {key: value for key, value in kept.items() if len(value) > chunk_sizes.get(key, 0)}
        chunk_sizes |= {k: len(kept[k]) for k in kept if not k.startswith(RECEIPTS_KIND, _KIND_AT)}
        yield kept


def _group_parts(records: Mapping[bytes, bytes], kind: bytes) -> Iterator[list[bytes]]:
    """Yield the keys of the parts of each value of one kind."""
    keys = sorted(key for key in records if key.startswith(b"/") and key.startswith(kind, _KIND_AT))
    for _, parts in groupby(keys, lambda key: key[: -_POSITION_BYTES[kind]]):
        yield list(parts)


def _is_restored(kind: bytes, stored: bytes, is_uploaded: IsUploaded) -> bool:
    try:
        batches = _decode_batches(kind, stored)
    except DecodeError:
        # Some parts had expired, or were not checkpointed yet.
        return False
    return all(is_uploaded((one.topic_id, one.partition), one.base_offset) for one in batches)


def _decode_batches(kind: bytes, stored: bytes) -> list[_Batch]:
    if kind == RECEIPTS_KIND:
        return msgpack.decode(
            stored[RECEIPTS_HEADER.size :], type=prepared(_SharedReceipts)
        ).batches
    # A transactional id keeps the receipts while markers are written, and afterwards if unshared.
    fields = msgpack.decode(stored)
    if not (receipt := fields[_RECEIPT_FIELD]):
        return []
    if fields[0].startswith(_SHARED_ID_PREFIX):
        return msgpack.decode(receipt, type=prepared(_SharedReceipts)).batches
    return msgpack.decode(receipt, type=prepared(_RequestReceipts)).batches
