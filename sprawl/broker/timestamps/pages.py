"""Read, cache and replicate the pages of time indexes."""

from collections import OrderedDict
from collections.abc import Container, Mapping
from contextlib import suppress
from typing import Final

from sprawl._native import Engine
from sprawl.broker.disk_waits import DiskWaits
from sprawl.common.native_types import IndexedPartition
from sprawl.delivery.state.records import Records
from sprawl.errors import Unavailable
from sprawl.log.read.lookups import LogLookups

# A page has at most about 1 KiB.
_CACHED_PAGES_MAX: Final = 16_384


class PageStore:
    """The pages of all partitions. A lost write only makes a later search scan more."""

    def __init__(
        self,
        engine: Engine,
        records: Records,
        served_slots: Container[int],
        disk_waits: DiskWaits,
        lookups: LogLookups | None,
    ) -> None:
        self._engine: Final = engine
        self._records: Final = records
        self._served_slots: Final = served_slots
        self._disk_waits: Final = disk_waits
        self._lookups: Final = lookups
        # By leader epoch and key. Only a leader caches pages, because only it sees them change.
        self._cache: Final[OrderedDict[tuple[int, bytes], bytes]] = OrderedDict()

    async def get(self, partition: IndexedPartition, key: bytes) -> bytes:
        """Return a page, which is empty if it does not exist."""
        value = self._cache.get((partition.epoch, key))
        if value is None:
            stored = await self._lookups.slot_record(partition.slot, key) if self._lookups else None
            value = self._cache.get((partition.epoch, key), stored or b"")
        self.cache(partition, {key: value})
        return value

    def cache(self, partition: IndexedPartition, pages: Mapping[bytes, bytes]) -> None:
        """Keep pages in memory."""
        if partition.is_leader:
            for key, value in pages.items():
                self._cache[partition.epoch, key] = value
                self._cache.move_to_end((partition.epoch, key))
        while len(self._cache) > _CACHED_PAGES_MAX:
            self._cache.popitem(last=False)

    def can_write(self, slot: int) -> bool:
        """Return whether this node leads and serves a slot."""
        return slot in self._served_slots and self._engine.leads_slot(slot)

    def write(self, slot: int, pages: Mapping[bytes, bytes | None]) -> None:
        """Append pages to a slot's log if that is possible. None deletes a page."""
        if pages and self.can_write(slot):
            with suppress(Unavailable):
                self._records.write_all(slot, list(pages.items()))
                self._disk_waits.schedule_tick()
