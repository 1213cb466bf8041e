"""Store the receipts of completed shared transactions on disk, in their coordinators' slots.

Receipts stay in memory only until their log window is sealed. After that, memory has one index
entry per transaction, which says what to delete when it expires.
"""

from collections.abc import Collection, Mapping
from itertools import islice
from typing import Final, NamedTuple

from sprawl.delivery.state.reader import ReadSealed
from sprawl.delivery.state.records import Records, key_in_slot
from sprawl.delivery.transactions.expiring_index import ExpiringIndex, IsExpired, Scope
from sprawl.delivery.transactions.records import TransactionRecord, slot_of_producer
from sprawl.errors import RateLimited
from sprawl.limits import (
    HTTP_TRANSACTION_RECEIPTS_BYTES_MAX,
    HTTP_TRANSACTION_RECEIPTS_MEMORY_BYTES_MAX,
    TOPIC_STATE_BYTES_MAX,
)
from sprawl.log.checkpoint.kinds import RECEIPT_INDEX_KIND, RECEIPTS_KIND
from sprawl.log.checkpoint.transaction_keys import (
    RECEIPT_INDEX_ENTRY,
    RECEIPTS_HEADER,
    RECEIPTS_PART_KEY,
    receipt_part_keys,
)

_EVICTIONS_PER_READ: Final = 256


class StoredReceipts(NamedTuple):
    """The receipts of one shared transaction, which may have expired."""

    completed_ns: int
    retention_s: int
    data: bytes


class ReceiptStore:
    """The receipts in the slots that this node serves. ``index.usage`` counts their bytes."""

    def __init__(self, records: Records) -> None:
        self.index: Final = ExpiringIndex(records, RECEIPT_INDEX_KIND, _total_size)
        self._records: Final = records
        self.read_sealed: ReadSealed | None = None
        """Reads records from disk. Without it, all receipts stay in memory."""
        # The records that may not be sealed yet, oldest first.
        self._unsealed: Final[dict[bytes, bytes]] = {}

    @property
    def unsealed_count(self) -> int:
        """The number of records that are in memory."""
        return len(self._unsealed)

    def load(self, found: Mapping[bytes, bytes]) -> None:
        """Load the records of newly acquired slots, which need not include the sealed receipts."""
        self.index.load(found)
        self._unsealed.update((key, found[key]) for key in found if key[:1] == RECEIPTS_KIND)

    def unload(self, slots: Collection[int]) -> None:
        """Unload the receipts of slots that moved to another node."""
        self.index.unload(slots)
        for key in [key for key in self._unsealed if _slot_of(key) in slots]:
            del self._unsealed[key]

    def add(self, record: TransactionRecord) -> None:
        """Append the receipts of a committed record. Raises if its slot takes no writes."""
        producer_id, retention_s = record.producer.producer_id, record.retention_ms // 1000
        data = RECEIPTS_HEADER.pack(record.updated_ns, retention_s) + record.receipt
        parts = [
            (
                RECEIPTS_PART_KEY.pack(RECEIPTS_KIND, producer_id, at),
                data[at : at + TOPIC_STATE_BYTES_MAX],
            )
            for at in range(0, len(data), TOPIC_STATE_BYTES_MAX)
        ]
        scope = Scope(slot_of_producer(producer_id), record.owner, retention_s)
        self.index.append(
            scope, RECEIPT_INDEX_ENTRY.pack(producer_id, len(data)), record.updated_ns, parts
        )
        self._unsealed.update(parts)

    async def read(self, slot: int, owner: str, producer_id: int) -> StoredReceipts | None:
        """Return the receipts of a credential's transaction, or None if there are none."""
        entries = self.index.find_latest(slot, owner, producer_id.to_bytes(8, "little"))
        if not entries:
            return None
        keys = receipt_part_keys(entries[0])
        parts = {key: self._unsealed[key] for key in keys if key in self._unsealed}
        parts |= await self._read_from_disk([key for key in keys if key not in parts])
        if len(parts) < len(keys):
            # They expired during the read.
            return None
        data = b"".join(parts[key] for key in keys)
        completed_ns, retention_s = RECEIPTS_HEADER.unpack_from(data)
        return StoredReceipts(completed_ns, retention_s, data[RECEIPTS_HEADER.size :])

    def write_absence(self, producer_id: int) -> None:
        """Append a tombstone for a transaction that has no receipts."""
        key = RECEIPTS_PART_KEY.pack(RECEIPTS_KIND, producer_id, 0)
        self._records.write(slot_of_producer(producer_id), key, None)

    async def evict_sealed(self) -> None:
        """Drop from memory the receipts that can be read from disk."""
        while keys := list(islice(self._unsealed, _EVICTIONS_PER_READ)):
            sealed = await self._read_from_disk(keys)
            for key, value in sealed.items():
                if self._unsealed.get(key) == value:
                    del self._unsealed[key]
            if keys[0] in self._unsealed:
                return

    def delete_expired(self, scope: Scope, is_expired: IsExpired) -> None:
        """Delete the expired receipts of one scope of ``index``."""
        for key in self.index.delete_expired(scope, is_expired, receipt_part_keys):
            self._unsealed.pop(key, None)

    def check_limit(self, owner: str) -> None:
        """Raise RateLimited if a credential may store no more receipts."""
        if (used_bytes := self.index.usage[owner]) >= self._bytes_max:
            detail = (
                f"this credential has {used_bytes} bytes of transaction receipts on one node, and "
                f"the limit is {self._bytes_max}; retry when some have expired, or shorten "
                "dedup_window_s"
            )
            raise RateLimited(detail, retry_after_s=1)

    def usage_percent(self) -> int:
        """Return how much of its limit the credential with the most receipts uses."""
        return 100 * max(self.index.usage.values(), default=0) // self._bytes_max

    @property
    def _bytes_max(self) -> int:
        if self.read_sealed is None:
            return HTTP_TRANSACTION_RECEIPTS_MEMORY_BYTES_MAX
        return HTTP_TRANSACTION_RECEIPTS_BYTES_MAX

    async def _read_from_disk(self, keys: Collection[bytes]) -> dict[bytes, bytes]:
        if self.read_sealed is None or not keys:
            return {}
        by_log_key = {key_in_slot(_slot_of(key)) + key: key for key in keys}
        found = await self.read_sealed(list(by_log_key))
        return {by_log_key[log_key]: value for log_key, value in found.items()}


def _total_size(entries: bytes) -> int:
    return sum(size for _, size in RECEIPT_INDEX_ENTRY.iter_unpack(entries))


def _slot_of(key: bytes) -> int:
    return slot_of_producer(RECEIPTS_PART_KEY.unpack(key)[1])
