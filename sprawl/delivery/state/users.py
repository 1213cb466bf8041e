"""The encoded user records: their keys, their hash ranges and the coordinator's table."""

import asyncio
import hashlib
import secrets
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from sprawl.common.model import COORDINATOR_SLOT
from sprawl.delivery.state.records import Records, SlotRecords
from sprawl.log.checkpoint.kinds import kind_code, kind_of

USER_KIND: Final = kind_code("USER")
RANGES_COUNT: Final = 256


def user_key(name: str) -> bytes:
    """Return the key of a user's record, without the slot prefix."""
    return USER_KIND + hashlib.sha256(name.encode()).digest()[:16]


def is_user_key(key: bytes) -> bool:
    """Return True for the key of a user record, without the slot prefix."""
    return key.startswith(USER_KIND) and kind_of(key) is not None


def digest_of(value: bytes | None) -> bytes:
    """Return a short hash of a value, which is empty for a missing one."""
    return hashlib.sha256(value).digest()[:16] if value else b""


class UsersVersion(NamedTuple):
    """The number of writes since the coordinator loaded the table, which chose ``incarnation``."""

    incarnation: int = 0
    writes: int = 0

    def includes(self, other: UsersVersion) -> bool:
        """Return True if this version is known to have all changes of ``other``."""
        return self.incarnation == other.incarnation and self.writes >= other.writes


class HashRanges:
    """Encoded records, divided by key. Two nodes find their differences by comparing digests."""

    def __init__(self) -> None:
        self.ranges: Final[list[SlotRecords]] = [{} for _ in range(RANGES_COUNT)]
        self.size_bytes = 0
        self._digests: Final[dict[int, bytes]] = {}

    def get(self, key: bytes) -> bytes | None:
        """Return a record's value."""
        return self.ranges[key[1]].get(key)

    def put(self, key: bytes, value: bytes | None) -> None:
        """Replace a record, or delete it with None."""
        records = self.ranges[key[1]]
        self._digests.pop(key[1], None)
        self.size_bytes += len(value or b"") - len(records.pop(key, b""))
        if value:
            records[key] = value

    def digest(self, index: int) -> bytes:
        """Return the digest of a range. It is cached until the range changes."""
        if index not in self._digests:
            records = sorted(self.ranges[index].items())
            self._digests[index] = digest_of(b"".join(key + value for key, value in records))
        return self._digests[index]


class UserTable:
    """The committed user records, while this node serves the coordinator's slot.

    ``changed`` is set and replaced whenever ``version`` changes.
    """

    kinds: Final = ("USER",)

    def __init__(self, records: Records) -> None:
        self._records: Final = records
        self.committed = HashRanges()
        self.version = _new_incarnation()
        self.changed = asyncio.Event()

    def load(self, _slot: int, found: Mapping[bytes, bytes]) -> None:
        """Load the user records, which are all in the coordinator's slot."""
        for key, value in found.items():
            self.committed.put(key, value)

    def unload(self, slots: Collection[int]) -> None:
        """Unload the records if the coordinator's slot is among ``slots``."""
        if COORDINATOR_SLOT in slots:
            self.committed = HashRanges()
            self._advance(_new_incarnation())

    def append(self, changes: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Append changes to the log. Call ``apply`` once they are committed."""
        self._records.write_all(COORDINATOR_SLOT, changes)

    def apply(self, changes: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Make committed changes visible."""
        for key, value in changes:
            self.committed.put(key, value)
        self._advance(self.version._replace(writes=self.version.writes + 1))

    def _advance(self, version: UsersVersion) -> None:
        self.version = version
        self.changed.set()
        self.changed = asyncio.Event()


def _new_incarnation() -> UsersVersion:
    return UsersVersion(1 + secrets.randbits(62))
