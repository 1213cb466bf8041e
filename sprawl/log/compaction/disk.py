"""Remove obsolete records from sealed windows, as a variant of cleaning.

A compacted entry keeps its position and is followed by a cleaned range. Each replica does this by
itself, so a compacted entry is never replicated, pruned or fetched from a peer.

A follower that needs a compacted entry gets a snapshot, which replaces the whole slot. It therefore
cannot keep a value and miss its tombstone.
"""

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Final

from sprawl._native import all_entries
from sprawl.common.model import ALL_SLOTS, Slots
from sprawl.common.native_types import CompactedPartition, ResizedBatch
from sprawl.errors import LogDamaged
from sprawl.limits import COMPACTION_REPLICA_AGE_S, DISK_PAGE_BYTES
from sprawl.log.cleanup.cleaning import Reclaimable, merge_adjacent
from sprawl.log.cleanup.maintenance import LogMaintenance
from sprawl.log.compaction.plan import Plan
from sprawl.log.index.windows import PartitionBatch, Window
from sprawl.log.open_log import OpenLog
from sprawl.log.store.payloads import Cleaned
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.log")


class WindowRewriter:
    """Compacts the disk tier. The node sets ``unpruned_slots`` once it is in a cluster."""

    def __init__(self, log: OpenLog, maintenance: LogMaintenance) -> None:
        self.unpruned_slots: Callable[[], Awaitable[Slots]] | None = None
        self.forced_lsn = 0
        """A requested pass compacts the windows below this position even if a follower lacks them."""
        self._store: Final = log.store
        self._windows: Final = log.windows
        self._engine: Final = log.engine
        self._maintenance: Final = maintenance
        self._replica: Final = log.replica
        self._run_in_pool: Final = log.pool.run
        self._now_ns: Final = log.now_ns
        self._end_lsn = 0

    async def prepare(
        self, partitions: Sequence[CompactedPartition], *, is_requested: bool
    ) -> list[CompactedPartition]:
        """Limit ``partitions`` to evicted windows that no peer is likely to ask for."""
        self._end_lsn, slots = self._engine.storage.tail_lsn(), ALL_SLOTS
        end_lsn = urgent_end_lsn = self._end_lsn
        if self._replica.is_replica:
            slots = 0 if self.unpruned_slots is None else await self.unpruned_slots()
            # A follower that misses a compacted entry needs a snapshot, so give it time to return.
            since_ns = self._now_ns() - COMPACTION_REPLICA_AGE_S * SECOND_NS
            old_lsn = next(
                (w.first_lsn for w in self._windows.all if w.newest_ns > since_ns), end_lsn
            )
            if self._maintenance.limit.state == "ok":
                end_lsn = urgent_end_lsn = min(end_lsn, old_lsn)
                if is_requested or any(map(_is_urgent, partitions)):
                    allowed_lsn = max(old_lsn, self._engine.storage.shared_lsn(), self.forced_lsn)
                    urgent_end_lsn = min(self._end_lsn, allowed_lsn)
        self._end_lsn = urgent_end_lsn
        allowed = [
            (one, urgent_end_lsn if is_requested or _is_urgent(one) else end_lsn)
            for one in partitions
            if one.start_offset < one.end and slots >> one.slots[0] & 1
        ]
        return await self._run_in_pool(lambda: [self._clamp_partition_end(*one) for one in allowed])

    def _clamp_partition_end(
        self, partition: CompactedPartition, end_lsn: int
    ) -> CompactedPartition:
        for window in self._windows.candidates([partition.id], end_lsn):
            if (first := self._windows.first_offset_in(window, *partition.id)) is not None:
                return partition._replace(end=min(partition.end, first))
        return partition

    async def rewrite(self, plan: Plan) -> None:
        """Rewrite the windows with obsolete records, oldest first. Corrupt ones are left alone."""
        candidates = self._windows.candidates(list(plan.partitions))
        for window in await self._run_in_pool(lambda: list(candidates)):
            if window.end_lsn > self._end_lsn:
                return
            try:
                await self._rewrite_window(window, plan)
            except LogDamaged as error:
                _log.warning("cannot compact window %d: %s", window.first_lsn, error.detail)

    async def _rewrite_window(self, window: Window, plan: Plan) -> None:
        replaced, resized = await self._run_in_pool(partial(self._compact_entries, window, plan))
        if not replaced:
            return
        async with self._maintenance.exclusive(window):
            layout = await self._run_in_pool(
                partial(self._merge_with_live_batches, window, replaced, resized)
            )
            plan.require_current()
            await self._maintenance.cleaner.rewrite(layout)

    def _compact_entries(
        self, window: Window, plan: Plan
    ) -> tuple[dict[int, bytes], list[ResizedBatch]]:
        """Return the new bytes of a window's changed entries by position, and their sizes.

        This includes the entries that an interrupted rewrite changed without updating the index.
        """
        replaced: dict[int, bytes] = {}
        resized: list[ResizedBatch] = []
        if all(
            self._windows.first_offset_in(window, *partition) is None
            for partition in plan.partitions
        ):
            return replaced, resized
        total = saved = 0
        for entries in self._compacted_topic_entries(window):
            stored = self._read_entries(entries)
            compacted = iter(plan.index.compact([data for data in stored if data]))
            for (topic_id, partition, base, records, lsn, length), old in zip(
                entries, stored, strict=True
            ):
                new = next(compacted) if old else None
                data = old if new is None else new
                total += length if (topic_id, partition) in plan.partitions else 0
                if len(data) < length:
                    saved += length - len(data)
                    replaced[lsn] = data
                    resized.append(
                        ResizedBatch(topic_id, partition, base, records, length, len(data))
                    )
        return (replaced, resized) if plan.is_worthwhile(saved, total) else ({}, [])

    def _compacted_topic_entries(self, window: Window) -> Iterator[list[PartitionBatch]]:
        """Yield the live entries of all compacted topics in a window, about a page at a time."""
        entries: list[PartitionBatch] = []
        size = 0
        for value in self._windows.partition_values(window):
            listed, live = all_entries(value), dict(self._engine.windows.kept_ranges(value)[0])
            topics = set(
                filter(self._engine.topics.may_have_compacted, {entry[0] for entry in listed})
            )
            for topic_id, partition, base, records, lsn, length in listed:
                if topic_id in topics and lsn in live:
                    entries.append(
                        (topic_id, partition, base, records, window.first_lsn + lsn, length)
                    )
                    size += length
                if size >= DISK_PAGE_BYTES:
                    yield entries
                    entries, size = [], 0
        yield entries

    def _read_entries(self, entries: Sequence[PartitionBatch]) -> list[bytes]:
        """Read entries, with empty bytes for those already removed. Raises LogDamaged."""
        stored = []
        for data in self._store.payloads.read_entries([entry[4:] for entry in entries]):
            if not isinstance(data, bytes | Cleaned):
                raise LogDamaged(f"log positions {data.lsn} to {data.end_lsn} cannot be read")
            stored.append(data if isinstance(data, bytes) else b"")
        return stored

    def _merge_with_live_batches(
        self, window: Window, replaced: dict[int, bytes], resized: list[ResizedBatch]
    ) -> Reclaimable:
        """Combine the ``replaced`` entries with the window's other live batches."""
        kept = merge_adjacent(
            (window.first_lsn + lsn, window.first_lsn + lsn + length)
            for value in self._windows.partition_values(window)
            for lsn, length in self._engine.windows.kept_ranges(value)[0]
            if window.first_lsn + lsn not in replaced
        )
        # Batches that are missing from a corrupt index would look obsolete.
        self._windows.verify_window_index(window)
        return Reclaimable(window, kept, replaced, resized)


def _is_urgent(partition: CompactedPartition) -> bool:
    """Return whether the maximum lag leaves no time to wait until windows are old."""
    lag_s = partition.max_lag_s
    return partition.is_overdue or (lag_s is not None and lag_s <= COMPACTION_REPLICA_AGE_S)
