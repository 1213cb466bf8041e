"""The log's half of the bucket fencing protocol (docs/design/cloud.md, Ownership)."""

from typing import Final

import msgspec

from sprawl.errors import LogDamaged

OWNER_KEY: Final = b"owner"
"""Key of the record in slot 0 of ``$sys.manifest``, and of the state derived from it."""


class OwnerRecord(msgspec.Struct, frozen=True):
    """The bucket generations that this log recognizes as its own. The highest ``serial`` wins."""

    serial: int = 0
    history: str = ""
    accepted: tuple[tuple[int, str], ...] = ()
    """Number and writer of the last known generation, and of every attempt to create the next."""
    fork_id: str = ""
    """Replaces the cluster id in the prefix after ``sprawlctl tier fork``."""
    is_behind: bool = False
    """The bucket had messages past the end of this log. Later appends would hide that."""

    def for_history(self, history: str) -> "OwnerRecord":
        """Return this record if it belongs to the log identified by ``history``.

        Otherwise, as after a restore, return a blank record that keeps only ``serial``.
        """
        return self if self.history == history else OwnerRecord(self.serial, history)


def decode_owner(value: bytes | None) -> OwnerRecord:
    """Decode a stored record. A log without one has a blank record."""
    try:
        return msgspec.json.decode(value or b"{}", type=OwnerRecord)
    except msgspec.MsgspecError as error:
        raise LogDamaged(f"invalid bucket owner record: {error}") from error
