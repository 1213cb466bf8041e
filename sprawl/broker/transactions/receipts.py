"""The receipts of an HTTP transaction, and the forms in which its coordinator stores them.

Field order is a stored and wire format.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct, msgpack
from msgspec.structs import replace

from sprawl.broker.operations.requests.transactions import BatchReceipt
from sprawl.util.decoding import prepared


class MessageReceipt(NamedTuple):
    """The position of one message, and the receipt of the batch that contains it."""

    topic: str
    offset: int
    batch: BatchReceipt


class TransactionResult(NamedTuple):
    """The receipts in message order. ``is_duplicate`` means that an earlier request committed."""

    receipts: list[MessageReceipt]
    is_duplicate: bool


class RequestReceipts(Struct, array_like=True):
    """The receipts of one request. ``batch_numbers`` has an entry per message.

    Each base offset is that of the request's first message in the batch.
    """

    fingerprint: bytes
    batches: list[BatchReceipt]
    batch_numbers: list[int]


class KeyedRequest(Struct, array_like=True, gc=False):
    """One request of a shared transaction. ``batch_numbers`` has an entry per message."""

    key_hash: bytes
    fingerprint: bytes
    batch_numbers: list[int]


class SharedReceipts(Struct, array_like=True):
    """The receipts of a shared transaction, whose batches have the requests' messages in order."""

    batches: list[BatchReceipt]
    requests: list[KeyedRequest]


def select_receipts(shared: bytes, key_hash: bytes) -> bytes | None:
    """Return one key's encoded ``RequestReceipts`` from encoded ``SharedReceipts``, if it has any."""
    stored = msgpack.decode(shared, type=prepared(SharedReceipts))
    offsets = base_offsets(stored.batches)
    for request in stored.requests:
        if request.key_hash == key_hash:
            batches = [
                replace(batch, base_offset=offset)
                for batch, offset in zip(stored.batches, offsets, strict=True)
            ]
            return msgpack.encode(
                RequestReceipts(request.fingerprint, batches, request.batch_numbers)
            )
        for number in request.batch_numbers:
            offsets[number] += 1
    return None


def commit_timestamp(encoded: bytes) -> str:
    """Return the newest timestamp in encoded ``RequestReceipts``. These sort in time order."""
    stored = msgpack.decode(encoded, type=prepared(RequestReceipts))
    return max(batch.timestamp for batch in stored.batches)


def base_offsets(batches: Sequence[BatchReceipt]) -> list[int]:
    """Return the offset of each batch's first message."""
    return [batch.base_offset for batch in batches]
