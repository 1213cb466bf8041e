"""Store the transactional ids of the slots that this node serves.

A record is MessagePack, split over log records that are appended atomically. The table has what was
appended, which may not be durable yet. It drops a slot's records when the node stops leading it.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

from msgspec import msgpack
from msgspec.structs import replace

from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.records import Records
from sprawl.delivery.transactions.invalid import InvalidTransactions
from sprawl.delivery.transactions.key_index import KeyIndex
from sprawl.delivery.transactions.receipt_store import ReceiptStore
from sprawl.delivery.transactions.records import (
    RECORD_KIND,
    TransactionRecord,
    key_prefix_of,
    slot_of_producer,
)
from sprawl.errors import RateLimited
from sprawl.limits import (
    TOPIC_STATE_BYTES_MAX,
    TRANSACTIONAL_IDS_MAX,
    TRANSACTIONAL_IDS_RESERVE,
    TRANSACTIONAL_IDS_RESERVE_SHARE,
    TRANSACTIONS_STATE_BYTES_MAX,
    TRANSACTIONS_STATE_RESERVE_BYTES,
    TRANSACTIONS_STATE_RESERVE_SHARE_BYTES,
)

_decoder: Final = msgpack.Decoder(TransactionRecord)


class TransactionTable:
    """The loaded transactional ids. ``on_change`` gets each id that is added, changed or removed."""

    kinds: Final = (
        "TRANSACTIONAL_ID",
        "KEY_RESERVATIONS",
        "RECEIPT_INDEX",
        "RECEIPTS",
    )

    def __init__(self, records: Records) -> None:
        self._records: Final = records
        self.by_id: Final[dict[str, TransactionRecord]] = {}
        self.open_ids: Final[set[str]] = set()
        self.keys: Final = KeyIndex(records)
        self.receipts: Final = ReceiptStore(records)
        self.invalid: Final = InvalidTransactions(records)
        self.on_change: Callable[[str], None] = lambda _: None
        self._ids_by_producer_id: Final[dict[int, str]] = {}
        self._sizes: Final[dict[str, int]] = {}
        # Kafka's ids and those of one-request transactions have separate limits.
        self._counts: Final = Counter[bool]()
        self._bytes: Final = Counter[bool]()
        self._counts_by_owner: Final = Counter[tuple[bool, str]]()
        self._bytes_by_owner: Final = Counter[tuple[bool, str]]()
        self._unload_counts: Final = Counter[int]()

    def load(self, slot: int, found: Mapping[bytes, bytes]) -> None:
        """Load a slot's transactional ids, idempotency keys and receipts."""
        for keys, data in _join_chunks(found):
            if (record := decode_or_log("transaction", keys[0], data, _decoder.decode)) is None:
                self.invalid.add(slot, keys)
            else:
                self._add(record, len(data))
        self.keys.load(found)
        self.receipts.load(found)

    def unload(self, slots: Collection[int]) -> None:
        """Unload the transactional ids of slots that moved to another node."""
        self._unload_counts.update(slots)
        self.invalid.unload(slots)
        self.keys.unload(slots)
        self.receipts.unload(slots)
        for name in [name for name, one in self.by_id.items() if _slot_of(one) in slots]:
            self._remove(name)
            self.on_change(name)

    def unload_count(self, slot: int) -> int:
        """Return a number that changes whenever this node stops serving the slot."""
        return self._unload_counts[slot]

    def find_producer(self, producer_id: int) -> TransactionRecord | None:
        """Return the record whose producer or pending markers have this producer id."""
        name = self._ids_by_producer_id.get(producer_id)
        return None if name is None else self.by_id[name]

    @property
    def is_nearly_full(self) -> bool:
        """Whether the ids of Kafka producers are close to their count or byte limit."""
        # Each threshold is one reserve below the point where a credential's new ids are rejected.
        count_max = TRANSACTIONAL_IDS_MAX - 2 * TRANSACTIONAL_IDS_RESERVE
        bytes_max = TRANSACTIONS_STATE_BYTES_MAX - 4 * TRANSACTIONS_STATE_RESERVE_BYTES
        return self._counts[False] >= count_max or self._bytes[False] >= bytes_max

    def put(self, record: TransactionRecord) -> None:
        """Append a record. Raises RateLimited, but never for the end of a transaction."""
        if record.is_shared and record.state == "CompleteCommit" and record.receipt:
            # The receipts precede the record in its slot, so no failure loses both copies.
            self.receipts.add(record)
            record = replace(record, receipt=b"")
        name, data = record.transactional_id, msgpack.encode(record)
        if name not in self.by_id or record.state == "Ongoing":
            self._check_limits(record, len(data) - self._sizes.get(name, 0))
        self._write(record, data)
        self._add(record, len(data))

    def delete(self, transactional_id: str) -> None:
        """Delete a loaded transactional id."""
        self._write(self.by_id[transactional_id], b"")
        self._remove(transactional_id)
        self.on_change(transactional_id)

    def _check_limits(self, record: TransactionRecord, added_bytes: int) -> None:
        kind, is_new = record.is_one_request, record.transactional_id not in self.by_id
        count_max, bytes_max = TRANSACTIONAL_IDS_MAX, TRANSACTIONS_STATE_BYTES_MAX
        # A Kafka id grows with each transaction, so new ids must leave space for the existing ones.
        growth_bytes = 0 if kind else TRANSACTIONS_STATE_RESERVE_BYTES
        if is_new:
            bytes_max -= growth_bytes
        if self._has_used_share(kind, record.owner):
            count_max -= TRANSACTIONAL_IDS_RESERVE
            bytes_max -= TRANSACTIONS_STATE_RESERVE_BYTES + growth_bytes
        what = "recent HTTP transactions" if kind else "transactional ids"
        if added_bytes > max(0, bytes_max - self._bytes[kind]):
            detail = f"the {what} of this node would exceed {bytes_max} bytes"
            raise RateLimited(f"{detail}; retry when some have expired", retry_after_s=1)
        if is_new and self._counts[kind] >= count_max:
            detail = f"this node has {self._counts[kind]} {what}; retry when some have expired"
            raise RateLimited(detail, retry_after_s=1)

    def _has_used_share(self, is_one_request: bool, owner: str) -> bool:
        """Return whether a credential has too many ids or bytes to use the reserves."""
        key = is_one_request, owner
        return bool(owner) and (
            self._counts_by_owner[key] >= TRANSACTIONAL_IDS_RESERVE_SHARE
            or self._bytes_by_owner[key] >= TRANSACTIONS_STATE_RESERVE_SHARE_BYTES
        )

    def _write(self, record: TransactionRecord, data: bytes) -> None:
        name = record.transactional_id
        chunks = _split_into_chunks(name, data, self._sizes.get(name, 0))
        self._records.write_all(_slot_of(record), chunks)

    def _add(self, record: TransactionRecord, size_bytes: int) -> None:
        name = record.transactional_id
        old = self.by_id.get(name)
        if old is not None and (old.owner, _producer_ids(old)) == (
            record.owner,
            _producer_ids(record),
        ):
            # Most changes of a record affect neither its counts nor its producer ids.
            self._update_usage(record, 0, size_bytes - self._sizes[name])
        else:
            if old is not None:
                self._remove(name)
            self._ids_by_producer_id.update(dict.fromkeys(_producer_ids(record), name))
            self._update_usage(record, 1, size_bytes)
        self.by_id[name], self._sizes[name] = record, size_bytes
        if record.is_open:
            self.open_ids.add(name)
        else:
            self.open_ids.discard(name)
        self.on_change(name)

    def _remove(self, name: str) -> None:
        record = self.by_id.pop(name)
        self._update_usage(record, -1, -self._sizes.pop(name))
        self.open_ids.discard(name)
        for producer_id in _producer_ids(record):
            self._ids_by_producer_id.pop(producer_id, None)

    def _update_usage(self, record: TransactionRecord, added_count: int, added_bytes: int) -> None:
        kind = record.is_one_request
        key = kind, record.owner
        self._counts[kind] += added_count
        self._bytes[kind] += added_bytes
        self._counts_by_owner[key] += added_count
        self._bytes_by_owner[key] += added_bytes
        if not self._counts_by_owner[key]:
            del self._counts_by_owner[key], self._bytes_by_owner[key]


def decode_records(found: Mapping[bytes, bytes]) -> Iterator[tuple[TransactionRecord, int]]:
    """Yield the valid transactional ids among a slot's log records, each with its size in bytes."""
    for keys, data in _join_chunks(found):
        if (record := decode_or_log("transaction", keys[0], data, _decoder.decode)) is not None:
            yield record, len(data)


def encode_record(record: TransactionRecord, old_bytes: int) -> list[tuple[bytes, bytes | None]]:
    """Return the log records that replace a stored record of size ``old_bytes``."""
    return _split_into_chunks(record.transactional_id, msgpack.encode(record), old_bytes)


def _join_chunks(found: Mapping[bytes, bytes]) -> Iterator[tuple[list[bytes], bytes]]:
    """Yield the chunk keys and the whole value of each record."""
    chunk_keys: dict[bytes, list[bytes]] = {}
    for key in sorted(key for key in found if key[:1] == RECORD_KIND):
        chunk_keys.setdefault(key[:-1], []).append(key)
    for keys in chunk_keys.values():
        yield keys, b"".join(found[key] for key in keys)


def _split_into_chunks(name: str, data: bytes, old_bytes: int) -> list[tuple[bytes, bytes | None]]:
    prefix = key_prefix_of(name)
    starts = range(0, max(len(data), old_bytes), TOPIC_STATE_BYTES_MAX)
    return [
        (prefix + bytes([number]), data[start : start + TOPIC_STATE_BYTES_MAX] or None)
        for number, start in enumerate(starts)
    ]


def _slot_of(record: TransactionRecord) -> int:
    return slot_of_producer(record.producer.producer_id)


def _producer_ids(record: TransactionRecord) -> set[int]:
    return {record.producer.producer_id, (record.ending_producer or record.producer).producer_id}
