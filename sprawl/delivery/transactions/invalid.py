"""The transactional ids whose record cannot be decoded.

Such a record may have decided a commit whose markers are only partly written. Its producer id is
unknown, so no unknown producer of its slot counts as aborted until an admin deletes the record.
"""

import logging
from collections.abc import Collection, Sequence
from itertools import count
from typing import Final, NamedTuple

from sprawl.delivery.state.records import Records
from sprawl.delivery.transactions.records import key_prefix_of, slot_of_transaction
from sprawl.errors import Unavailable

_log: Final = logging.getLogger("sprawl.transactions")


class _InvalidRecord(NamedTuple):
    """``alias`` stands for the unreadable id, and is routed to the same slot."""

    alias: str
    chunk_keys: Sequence[bytes]


class InvalidTransactions:
    """The invalid records in the slots that this node serves."""

    def __init__(self, records: Records) -> None:
        self._records: Final = records
        # By slot, then by key prefix.
        self._by_slot: Final[dict[int, dict[bytes, _InvalidRecord]]] = {}

    def add(self, slot: int, chunk_keys: Sequence[bytes]) -> None:
        """Register the invalid record that has these chunks."""
        prefix = chunk_keys[0][:-1]
        aliases = (f"invalid-{prefix.hex()}-{suffix}" for suffix in count())
        alias = next(one for one in aliases if slot_of_transaction(one) == slot)
        self._by_slot.setdefault(slot, {})[prefix] = _InvalidRecord(alias, chunk_keys)
        _log.error(
            "The outcome of a transaction is unknown, because its record is invalid. It may be "
            "committed in some partitions. To abort it in the others, run "
            "`sprawlctl transaction abort %s`",
            alias,
        )

    def unload(self, slots: Collection[int]) -> None:
        """Unload the records of slots that moved to another node."""
        for slot in [slot for slot in self._by_slot if slot in slots]:
            del self._by_slot[slot]

    def has_slot(self, slot: int) -> bool:
        """Return True if the slot has an invalid record."""
        return slot in self._by_slot

    def require_valid(self, slot: int, name: str | None = None) -> None:
        """Raise Unavailable if the record of id ``name``, or else any in the slot, is invalid."""
        if slot in self._by_slot and (name is None or key_prefix_of(name) in self._by_slot[slot]):
            raise Unavailable(
                f"a transaction record in slot {slot} is invalid, so its outcome is unknown; "
                "an admin must abort it under the id in the coordinator's log",
                retry_after_s=1,
            )

    def find(self, name: str) -> bytes | None:
        """Return the key prefix of the invalid record with this id or alias, or None."""
        of_slot = self._by_slot.get(slot_of_transaction(name), {})
        prefix = next((at for at, one in of_slot.items() if one.alias == name), key_prefix_of(name))
        return prefix if prefix in of_slot else None

    def delete(self, name: str) -> None:
        """Delete the invalid record with this id or alias."""
        slot, prefix = slot_of_transaction(name), self.find(name)
        assert prefix is not None, "the caller has found the record"
        of_slot = self._by_slot[slot]
        self._records.write_all(slot, [(key, None) for key in of_slot[prefix].chunk_keys])
        del of_slot[prefix]
        if not of_slot:
            del self._by_slot[slot]
