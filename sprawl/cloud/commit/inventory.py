"""Per-day lists of committed segments, which let ``tier verify`` detect missing data.

A segment is listed after it is committed and unlisted before it is deleted. All work is by day, so
its cost does not depend on the length of the history.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from sprawl.cloud.commit.slot_leaders import SlotLeaders
from sprawl.cloud.commit.slot_requests import ListSegments
from sprawl.cloud.store.layout import (
    DATA_PREFIX,
    INVENTORY_PREFIX,
    add_checksum,
    object_day,
    strip_checksum,
)
from sprawl.cloud.store.prefix import Days, Prefix
from sprawl.errors import ObjectDamaged
from sprawl.log.catalogue.manifest_records import original_key

_CACHED_DAYS_MAX: Final = 4


class Inventory:
    """Lists the cluster's segments, on the coordinator of one epoch, and stores the lists.

    Except for ``referenced`` and ``stored_days``, callers hold the recorder's ``commit_lock``.
    """

    def __init__(self, prefix: Prefix, leaders: SlotLeaders) -> None:
        self._prefix: Final = prefix
        self._leaders: Final = leaders
        # The results of ``newest``, least recently used first.
        self._cached_days: Final[dict[str, dict[str, str]]] = {}
        # The checksum of each list that this node has stored or read.
        self._checksums: Final[dict[str, bytes]] = {}
        self.stale_days: Final[set[str]] = set()
        """The days whose stored list may be outdated."""

    async def referenced(self, days: Days, epoch: int | None) -> list[str]:
        """Ask all leaders for the keys of their segments in ``days``. Raises SlotsUnavailable."""
        keys: list[str] = []
        for prefix in [""] if days is None else [f"{DATA_PREFIX}day={day}" for day in sorted(days)]:
            report = await self._leaders.require(ListSegments(prefix), epoch)
            keys += sorted(report.segments)
        return keys

    async def newest(self, day: str, epoch: int | None) -> Mapping[str, str]:
        """Map the original key of each segment of a day to the key of its newest revision."""
        if (keys := self._cached_days.pop(day, None)) is None:
            keys = {original_key(key): key for key in await self.referenced([day], epoch)}
        self._cached_days[day] = keys
        if len(self._cached_days) > _CACHED_DAYS_MAX:
            del self._cached_days[next(iter(self._cached_days))]
        return keys

    def is_cached(self, days: Iterable[str]) -> bool:
        """Return whether ``newest`` needs no leader for these days."""
        return all(day in self._cached_days for day in days)

    def add(self, keys: Iterable[str]) -> None:
        """Record newly committed segments."""
        for key in keys:
            self.stale_days.add(day := object_day(key))
            if (newest := self._cached_days.get(day)) is not None:
                # The retry of a commit can follow a revision of its segments.
                original = original_key(key)
                newest[original] = max(key, newest.get(original, key))

    def invalidate(self, days: Collection[str]) -> None:
        """Make the leaders list the segments of ``days`` again."""
        self.stale_days.update(days)
        for day in days:
            self._cached_days.pop(day, None)

    async def stored_days(self) -> dict[str, str]:
        """Return the days that have a list in the bucket, each with a version of that list."""
        prefix = f"{INVENTORY_PREFIX}day="
        return {
            info.key.removeprefix(prefix): f"{info.size_bytes}-{info.modified_ns}-{info.etag}"
            for info in await self._prefix.objects(prefix)
        }

    async def store(self, day: str, keys: Collection[str]) -> None:
        """Make the bucket's list of a day contain exactly ``keys``. The caller owns the prefix."""
        key, data = f"{INVENTORY_PREFIX}day={day}", await asyncio.to_thread(_encode_list, keys)
        known, checksum = self._checksums.pop(day, None), data.partition(b"\n")[0]
        # A known checksum that differs makes it unnecessary to read the stored list first.
        if known != checksum and (
            known or await self._prefix.get_or_empty(key) != (data if keys else None)
        ):
            await (self._prefix.put_verified(key, data) if keys else self._prefix.delete(key))
        self._checksums[day] = checksum
        self.stale_days.discard(day)


def decode_inventory(data: bytes) -> list[str]:
    """Return the segment keys in one day's inventory object. Raises ObjectDamaged if corrupt."""
    if (body := strip_checksum(data)) is None:
        raise ObjectDamaged("the inventory is corrupt: checksum mismatch")
    return body.decode(errors="replace").split()


def _encode_list(keys: Iterable[str]) -> bytes:
    return add_checksum("".join(f"{key}\n" for key in sorted(keys)).encode())
