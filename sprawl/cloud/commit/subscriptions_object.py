"""Upload the subscription records that accompany a cluster's builds.

The object has a fixed name, so a late write by a deposed coordinator can leave older progress
there.
"""

import asyncio
import hashlib
from collections.abc import Mapping, Sequence
from typing import Final

from sprawl._native import state_entries, state_pack
from sprawl.cloud.commit.slot_leaders import SlotLeaders
from sprawl.cloud.commit.slot_requests import GetState
from sprawl.cloud.commit.slot_scans import slot_of_subscription_key
from sprawl.cloud.fencing.history import BucketLevel
from sprawl.cloud.store.layout import SUBSCRIPTIONS_KEY, pack_values, unpack_values
from sprawl.cloud.store.prefix import Prefix
from sprawl.errors import LogDamaged, ObjectDamaged
from sprawl.limits import SLOTS_COUNT


class SubscriptionsObject:
    """Writes ``_sprawl/subscriptions``. The caller owns the prefix and serializes uploads."""

    def __init__(self, prefix: Prefix, leaders: SlotLeaders, bucket_level: BucketLevel) -> None:
        self._bucket_level: Final = bucket_level
        self._prefix: Final = prefix
        self._leaders: Final = leaders
        self._uploaded_version: tuple[int | None, str, bytes] | None = None
        self._downloaded_version: tuple[int | None, str, bytes] | None = None

    async def update(self, epoch: int | None) -> None:
        """Upload the leaders' records if they changed. Unavailable slots keep their old ones."""
        report = await self._leaders.collect(GetState(), epoch, waits=False)
        records = report.subscriptions
        if len(current := set(report.slots)) < SLOTS_COUNT:
            previous = await self._prefix.get_or_empty(SUBSCRIPTIONS_KEY) or b""
            records |= await asyncio.to_thread(_records_except, previous, current)
        await self.upload(records, epoch)

    async def upload(self, records: Mapping[bytes, bytes], epoch: int | None) -> None:
        """Upload and verify ``records``, unless this coordinator has already uploaded them."""
        data = await asyncio.to_thread(lambda: pack_states(sorted(records.items())))
        version = epoch, self._prefix.path, hashlib.sha256(data).digest()
        if version == self._uploaded_version:
            return
        self._uploaded_version = self._downloaded_version = None
        # The level may have risen since the caller confirmed ownership.
        await self._bucket_level.record()
        await self._prefix.put(SUBSCRIPTIONS_KEY, data)
        if await self._prefix.get(SUBSCRIPTIONS_KEY) != data:
            raise ObjectDamaged(f"{SUBSCRIPTIONS_KEY} differs from what was uploaded")
        self._uploaded_version = version

    async def sha256(self, epoch: int | None) -> bytes:
        """Return the hash of the object in the bucket, or of an earlier one during an upload."""
        source = epoch, self._prefix.path
        for version in (self._uploaded_version, self._downloaded_version):
            if version is not None and version[:2] == source:
                return version[2]
        digest = hashlib.sha256(await self._prefix.get_or_empty(SUBSCRIPTIONS_KEY) or b"").digest()
        self._downloaded_version = *source, digest
        return digest


def pack_states(states: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encode topic or subscription records as the body of an object."""
    return pack_values(bytes(value) for value in state_pack(states))


def _records_except(data: bytes, slots: set[int]) -> dict[bytes, bytes]:
    try:
        return {
            key: record
            for value in unpack_values(data)
            for key, record in state_entries(value)
            if record is not None and slot_of_subscription_key(key) not in slots
        }
    except LogDamaged, ObjectDamaged:
        # A restore could not use the previous object either.
        return {}
