"""Drop the receipts of HTTP transactions whose messages did not reach the bucket.

Receipts are uploaded when their window is sealed, which can be long before its messages are. A
retry of such a transaction must store it again, instead of getting the receipts of lost messages.
"""

from collections.abc import Callable, Mapping
from typing import Final

from msgspec import DecodeError, Struct, msgpack

from sprawl.log.checkpoint.transaction_keys import RECEIPTS_HEADER
from sprawl.model import RECEIPTS_KIND

# A key has "/", the slot, the kind and the producer id, and ends with the position of the part.
_KIND_AT: Final = 3
_POSITION_BYTES: Final = 8

IsUploaded = Callable[[tuple[int, int], int], bool]
"""Tells whether a restore has the message at a (topic id, partition) and an offset."""


class _Batch(Struct, array_like=True):
    """The leading fields of a ``BatchReceipt``."""

    topic_id: int
    partition: int
    base_offset: int


class _Receipts(Struct, array_like=True):
    """The leading field of ``SharedReceipts``."""

    batches: list[_Batch]


def without_lost_receipts(
    records: Mapping[bytes, bytes], is_uploaded: IsUploaded
) -> dict[bytes, bytes]:
    """Return the records of ``$sys.subscriptions``, except for receipts of a lost batch."""
    parts: dict[bytes, list[bytes]] = {}
    for key in sorted(records):
        if key.startswith(b"/") and key.startswith(RECEIPTS_KIND, _KIND_AT):
            parts.setdefault(key[:-_POSITION_BYTES], []).append(records[key])
    lost = {name for name, of in parts.items() if not _is_restored(b"".join(of), is_uploaded)}
    return {key: value for key, value in records.items() if key[:-_POSITION_BYTES] not in lost}


def _is_restored(stored: bytes, is_uploaded: IsUploaded) -> bool:
    try:
        batches = msgpack.decode(stored[RECEIPTS_HEADER.size :], type=_Receipts).batches
    except DecodeError:
        # Some parts had expired, or were not checkpointed yet.
        return False
    return all(is_uploaded((one.topic_id, one.partition), one.base_offset) for one in batches)
