"""The ack signing keys that this node currently uses."""

from collections.abc import Callable, Collection
from typing import Final

from sprawl._native import AckSeal
from sprawl.common.model import COORDINATOR_SLOT
from sprawl.delivery.state.ack_keys import AckKeys
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.records import (
    ACK_KEYS_KEY,
    Records,
)


def read_ack_keys(value: bytes | None) -> AckKeys | None:
    """Decode the key record. Return None if it is absent or invalid, so that new keys are written."""
    return None if value is None else decode_or_log("ack key", ACK_KEYS_KEY, value, AckKeys.decode)


class Keyring:
    """Keeps the keys that sign ack ids in step with the log.

    ``slots`` is the live set of served slots.
    """

    def __init__(self, records: Records, slots: Collection[int], now_ns: Callable[[], int]) -> None:
        self._records: Final = records
        self._served_slots: Final = slots
        self._now_ns: Final = now_ns
        self._keys = AckKeys.first()
        self.seal: Final = AckSeal(self._keys.with_signing_key_last())

    def use_keys(self, keys: AckKeys | None) -> None:
        """Switch to the committed keys, or keep the current signing key if there are none."""
        self._activate_keys(keys or self._keys.signing_key_only())

    def renew_keys(self) -> None:
        """On the coordinator, rotate and persist the ack signing keys if rotation is due."""
        if COORDINATOR_SLOT in self._served_slots:
            self.write_keys_if_due()

    def write_keys_if_due(self) -> None:
        """Like ``renew_keys``, for a coordinator that does not serve its slot yet."""
        now_ns = self._now_ns()
        if self._keys.is_due(now_ns):
            keys = self._keys.rotated(now_ns)
            self._records.write_keys(keys)
            self._activate_keys(keys)

    def _activate_keys(self, keys: AckKeys) -> None:
        self._keys = keys
        self.seal.use(keys.with_signing_key_last())
