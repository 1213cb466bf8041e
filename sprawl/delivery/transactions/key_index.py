"""Map the idempotency keys of HTTP transactions to the shared transactions that have reserved them.

A reservation says only that a transaction may commit the key. That transaction's coordinator knows whether
it did. A key is reserved again only after that is ruled out, so its latest reservation is the one that counts.

A restore from the bucket drops the keys whose messages were not uploaded, so that a retry stores
those again.
"""

import struct
from hashlib import blake2b
from typing import Final

from sprawl.delivery.state.records import Records
from sprawl.delivery.transactions.expiring_index import ENTRY_BYTES, ExpiringIndex, Scope
from sprawl.errors import RateLimited
from sprawl.limits import HTTP_TRANSACTION_KEYS_MAX, HTTP_TRANSACTION_TIMEOUT_S
from sprawl.log.checkpoint.kinds import KEY_RESERVATIONS_KIND

_RESERVATION: Final = struct.Struct("<8sq")
# A key's window starts at the commit, which follows the reservation by up to the transaction's timeout.
_RETENTION_MARGIN_S: Final = 2 * HTTP_TRANSACTION_TIMEOUT_S


def hash_key(key_id: str) -> bytes:
    """Return the hash that identifies a key in its slot, and in a shared transaction."""
    return blake2b(key_id.encode(), digest_size=8).digest()


class KeyIndex(ExpiringIndex):
    """The reservations in the slots that this node serves. ``usage`` counts them."""

    def __init__(self, records: Records) -> None:
        super().__init__(
            records, KEY_RESERVATIONS_KIND, lambda entries: len(entries) // ENTRY_BYTES
        )

    def find_reservations(self, slot: int, owner: str, key_hash: bytes) -> list[int]:
        """Return the producer ids of the transactions that may have committed a key."""
        return [_RESERVATION.unpack(entry)[1] for entry in self.find_latest(slot, owner, key_hash)]

    def reserve(
        self, slot: int, owner: str, key_hash: bytes, producer_id: int, window_s: int, now_ns: int
    ) -> None:
        """Append a reservation. Raises if the slot takes no writes."""
        scope = Scope(slot, owner, window_s + _RETENTION_MARGIN_S)
        self.append(scope, _RESERVATION.pack(key_hash, producer_id), now_ns)

    def check_limit(self, owner: str) -> None:
        """Raise RateLimited if a credential may reserve no more keys."""
        if self.usage[owner] >= HTTP_TRANSACTION_KEYS_MAX:
            detail = (
                f"this credential has {self.usage[owner]} idempotency keys of transactions on one "
                f"node, and http_transaction_keys_max is {HTTP_TRANSACTION_KEYS_MAX}; retry when "
                "some have expired, or shorten dedup_window_s"
            )
            raise RateLimited(detail, retry_after_s=1)

    def usage_percent(self) -> int:
        """Return how much of its limit the credential with the most reservations uses."""
        return 100 * max(self.usage.values(), default=0) // HTTP_TRANSACTION_KEYS_MAX
