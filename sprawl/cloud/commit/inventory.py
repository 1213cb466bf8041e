"""Per-day lists of committed segments, which let ``tier verify`` detect missing data.

A segment is listed after it is committed and unlisted before it is deleted.
"""

import asyncio
from collections.abc import Iterable

import xxhash

from sprawl.cloud.store.layout import INVENTORY_PREFIX, add_checksum, object_day, strip_checksum
from sprawl.cloud.store.prefix import Prefix
from sprawl.errors import ObjectDamaged


class Inventory:
    """Maintains the bucket's per-day lists of committed segments, for ``tier verify``.

    The caller must own the prefix and serialize calls.
    """

    def __init__(self, prefix: Prefix) -> None:
        self._prefix = prefix
        # Digest of each list in the bucket; None if it has to be read again.
        self._uploaded_digests: dict[str, bytes | None] | None = None

    def invalidate(self) -> None:
        """Compare with the bucket at the next update: another coordinator may have written."""
        self._uploaded_digests = None

    async def update(self, segment_keys: Iterable[str]) -> None:
        """Rewrite the bucket's per-day segment lists to contain exactly ``segment_keys``."""
        lists = await asyncio.to_thread(_encode_daily_lists, segment_keys)
        if (digests := self._uploaded_digests) is None:
            listed = await self._prefix.objects(INVENTORY_PREFIX)
            digests = self._uploaded_digests = dict.fromkeys(info.key for info in listed)
        for key in sorted(digests.keys() - lists.keys()):
            digests[key] = None
            await self._prefix.delete(key)
            del digests[key]
        for key, data in lists.items():
            digest = xxhash.xxh3_128_digest(data)
            if digests.get(key) == digest:
                continue
            # A known digest that differs makes it unnecessary to read the stored list first.
            is_outdated = digests.get(key) is not None
            digests[key] = None
            if is_outdated or await self._prefix.get(key) != data:
                await self._prefix.put(key, data)
                if await self._prefix.get(key) != data:
                    raise ObjectDamaged(f"{key} differs from what was uploaded")
            digests[key] = digest


def decode_inventory(data: bytes) -> list[str]:
    """Return the segment keys in one day's inventory object. Raises ObjectDamaged if corrupt."""
    if (body := strip_checksum(data)) is None:
        raise ObjectDamaged("the inventory is corrupt: checksum mismatch")
    return body.decode(errors="replace").split()


def _encode_daily_lists(segment_keys: Iterable[str]) -> dict[str, bytes]:
    days: dict[str, list[str]] = {}
    for key in sorted(segment_keys):
        days.setdefault(f"{INVENTORY_PREFIX}day={object_day(key)}", []).append(f"{key}\n")
    return {key: add_checksum("".join(lines).encode()) for key, lines in days.items()}
