"""Schedule compaction passes, and scan partitions for the latest record of each key.

A partition that has as many new records as it had keys gets an ordinary pass, which rewrites only
the windows or segments that are half obsolete. A full pass removes every obsolete record. It runs
at startup, on request, when tombstones are due, and after changes either daily or at the maximum
lag.

A reader can see a value on one replica and continue on another. Before tombstone retention starts,
a replica therefore asks the slot's other replicas and learners for their clean offsets, and uses
the lowest. Tombstones stay while one of those nodes is down.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

from sprawl import background
from sprawl._native import KeyIndex
from sprawl.common.model import Slots
from sprawl.common.native_types import CompactedPartition
from sprawl.errors import Unavailable
from sprawl.limits import COMPACTION_FULL_PASS_S, COMPACTION_INTERVAL_S, COMPACTION_KEYS_MAX
from sprawl.log.compaction.horizons import Horizon, horizon_changes, load_horizons
from sprawl.log.compaction.max_lag import MaxLagEvictor, MaxLagUploader
from sprawl.log.compaction.plan import (
    CleanOffset,
    PartitionId,
    PeerCleanOffsets,
    Plan,
    ReadPage,
    Rewriter,
    require_page,
)
from sprawl.log.open_log import OpenLog
from sprawl.system.clock import SECOND_NS

_FINAL_PASS_STATE: Final = b"compacted"
_NO_OFFSET: Final = (1 << 64) - 1
_END_OF_TIME_NS: Final = (1 << 63) - 1
# Allows for the duration of a pass, and for the difference between the clocks of replicas.
_PIN_MARGIN_NS: Final = 300 * SECOND_NS


@dataclass(slots=True)
class _Scanned:
    """The result of a partition's last pass."""

    full_pass_ns: int
    end: int
    is_full: bool
    pinned_until_ns: int
    """The delayed values of the pinned tombstones are due after this time."""
    is_clean: bool = True
    keys: int = 0
    first_tombstone: int = _NO_OFFSET
    first_shadowing: int = _NO_OFFSET
    first_pinned: int = _NO_OFFSET
    may_progress: bool = False
    """Whether another full pass may find that more deleted values are gone."""

    @property
    def clean_offset(self) -> int:
        """No tombstone below this offset has an older record of its key, unless it is pinned."""
        return min(self.first_shadowing, self.end)

    @property
    def pin_expiry_ns(self) -> int:
        """The time from which a replica may have removed the value of a pinned tombstone."""
        return self.pinned_until_ns - _PIN_MARGIN_NS

    def expire_pins(self, now_ns: int) -> None:
        """Once the pins have expired, treat their tombstones like any with an older record."""
        if self.first_pinned != _NO_OFFSET and now_ns >= self.pin_expiry_ns:
            self.first_shadowing = min(self.first_shadowing, self.first_pinned)
            # No full pass has tried to remove their values yet.
            self.first_pinned, self.may_progress, self.is_full = _NO_OFFSET, True, False


class Compactor:
    """Compacts a node's last tier: the disk, or the bucket once the node sets ``rewriter``.

    The node sets ``uploader`` if it has a cloud tier, and ``peer_clean_offsets`` once it is in a cluster.
    """

    def __init__(
        self,
        log: OpenLog,
        rewriter: Rewriter | None,
        read: ReadPage,
        evict_memory: Callable[[], Awaitable[None]],
    ) -> None:
        self.rewriter = rewriter
        self.uploader: MaxLagUploader | None = None
        self.peer_clean_offsets: PeerCleanOffsets | None = None
        self._has_cloud: Final = log.has_cloud
        self._store: Final = log.store
        self._engine: Final = log.engine
        self._read: Final = read
        self._run_in_pool: Final = log.pool.run
        self._put_states: Final = log.committer.put_states
        self._now_ns: Final = log.now_ns
        self._max_lag: Final = MaxLagEvictor(log.engine, log.now_ns, evict_memory)
        self._lock: Final = asyncio.Lock()
        self._last_scan_by_partition: dict[PartitionId, _Scanned] = {}
        # The clean offsets that other replicas are waiting for this one to reach.
        self._awaited_offsets: dict[PartitionId, int] = {}

    def partitions(self) -> list[CompactedPartition]:
        """List the partitions of all topics that have, or once had, a compacting policy."""
        return self._engine.windows.compacted_partitions(self._now_ns())

    def clean_offset(self, partition: CompactedPartition) -> int:
        """Return the offset up to which the last scan found no value of a deleted key."""
        last = self._last_scan_by_partition.get(partition.id)
        return max(partition.start_offset, min(last.clean_offset, last.first_pinned) if last else 0)

    def clean_offsets(self, wanted: Sequence[CleanOffset]) -> list[int]:
        """Return this replica's clean offset for each partition that a peer asks about.

        The next pass tries to reach the wanted offsets.
        """
        partitions = {one.id: one for one in self.partitions()}
        offsets = []
        for topic_id, number, _, offset in wanted:
            if (partition := partitions.get((topic_id, number))) is None:
                offsets.append(0)
            elif self._has_cloud:
                # The leader compacts the bucket, so only local windows can differ.
                offsets.append(max(partition.start_offset, partition.cloud_end))
            else:
                last = self._last_scan(partition.id)
                offsets.append(max(partition.start_offset, last.clean_offset if last else 0))
                self._awaited_offsets[partition.id] = offset
        return offsets

    @asynccontextmanager
    async def suspended_for_slot_drop(self, slots: Slots) -> AsyncIterator[None]:
        """Suspend compaction while ``slots`` are dropped, and discard their scan results."""
        async with self._lock:
            kept = {one.id for one in self.partitions() if not slots >> one.slots[0] & 1}
            self._last_scan_by_partition = {
                key: last for key, last in self._last_scan_by_partition.items() if key in kept
            }
            yield

    async def run(self) -> None:
        """Compact periodically until cancelled, using at most half of the time."""
        compact = partial(self.compact, is_requested=False)
        await background.every("log.compact-keys", COMPACTION_INTERVAL_S, compact, pause_factor=1)

    async def compact(self, *, is_requested: bool) -> None:
        """Run one pass over the partitions that are due, or over all if ``is_requested``."""
        if self.uploader is not None and not is_requested:
            # A later pass finds the records in the bucket.
            await self.uploader.upload_overdue(self.partitions())
        async with self._lock:
            partitions, overdue = self.partitions(), set[PartitionId]()
            # With a cloud tier only the bucket is compacted, so an eviction would gain nothing.
            if not (is_requested or self._has_cloud):
                partitions = self._max_lag.apply_segment_ms(partitions)
                overdue = self._max_lag.find_overdue(partitions)
            if not overdue:
                await self._compact_due(partitions, is_requested=is_requested)
                return
        # An eviction waits for the disk, and must not block the dropping of slots meanwhile.
        await self._max_lag.evict()
        async with self._lock:
            partitions = [
                one._replace(is_overdue=one.id in overdue)
                for one in self._max_lag.apply_segment_ms(self.partitions())
            ]
            await self._compact_due(partitions, is_requested=False)

    async def _compact_due(
        self, partitions: Sequence[CompactedPartition], *, is_requested: bool
    ) -> None:
        """Run the passes that ``partitions`` need. The caller holds the lock."""
        if self.rewriter is None or not (partitions or self._last_scan_by_partition):
            return
        known = {partition.id for partition in partitions}
        self._last_scan_by_partition = {
            key: last for key, last in self._last_scan_by_partition.items() if key in known
        }
        self._awaited_offsets = {
            key: offset for key, offset in self._awaited_offsets.items() if key in known
        }
        stored = await self._run_in_pool(partial(load_horizons, self._store.state))
        horizons = {
            key: horizon
            for key, horizon in stored.items()
            if key in known and (horizon.expiry_ns is None or self._now_ns() < horizon.expiry_ns)
        }
        full, grown = [], []
        for partition in await self.rewriter.prepare(partitions, is_requested=is_requested):
            if partition.start_offset >= partition.end:
                continue
            if (
                is_requested
                or partition.is_overdue
                or self._needs_full_pass(partition, horizons.get(partition.id))
            ):
                full.append(partition)
            elif await self._has_doubled(partition):
                grown.append(partition)
        for due, is_full in ((full, True), (grown, False)):
            if due:
                await self._run_pass(self.rewriter, due, horizons, is_full=is_full)
        await self._start_horizons(partitions, horizons)
        if horizons != stored:
            await self._put_states(*horizon_changes(stored, horizons))

    async def run_final_disk_pass(
        self,
        disk: Rewriter,
        evict_memory: Callable[[], Awaitable[None]],
        is_current: Callable[[], bool],
    ) -> None:
        """Compact a replica's disk once more, keeping tombstones, before its first upload.

        Replicas compact independently. Without this pass, one leader could upload a value whose
        tombstone its successor has already removed, and the key would return. Raises Unavailable
        until the replica ``is_current``.
        """
        if await self._run_in_pool(partial(self._store.state.get, _FINAL_PASS_STATE)):
            return
        if not is_current():
            raise Unavailable("this replica must catch up before its first upload", retry_after_s=1)
        if self.partitions():
            await evict_memory()
            async with self._lock:
                partitions = await disk.prepare(self.partitions(), is_requested=True)
                due = [one for one in partitions if one.start_offset < one.end]
                await self._run_pass(disk, due, {}, is_full=True)
                self._last_scan_by_partition.clear()
        await self._put_states({_FINAL_PASS_STATE: b"1"})

    def _last_scan(self, partition: PartitionId) -> _Scanned | None:
        if (last := self._last_scan_by_partition.get(partition)) is not None:
            last.expire_pins(self._now_ns())
        return last

    def _pinned_until_ns(self, partition: CompactedPartition) -> int:
        """Return a time that leaves room for the current horizon and the next one to end."""
        now_ns = self._now_ns()
        retention_ns = now_ns - partition.tombstone_cutoff_ns
        return min(now_ns + 2 * (retention_ns + _PIN_MARGIN_NS), _END_OF_TIME_NS)

    def _needs_full_pass(self, partition: CompactedPartition, horizon: Horizon | None) -> bool:
        last = self._last_scan(partition.id)
        if last is None or _expired_offset(partition, horizon):
            return True
        awaited = self._awaited_offsets.get(partition.id, 0)
        has_waiting_tombstone = (
            horizon is None and last.clean_offset <= last.first_tombstone < last.end
        )
        if last.may_progress and (has_waiting_tombstone or last.clean_offset < awaited):
            return True
        if last.end < awaited <= partition.end and last.first_shadowing == _NO_OFFSET:
            return True
        interval_s = min(COMPACTION_FULL_PASS_S, partition.max_lag_s or COMPACTION_FULL_PASS_S)
        return self._now_ns() - last.full_pass_ns >= interval_s * SECOND_NS and not (
            last.is_clean and last.end >= partition.end
        )

    async def _has_doubled(self, partition: CompactedPartition) -> bool:
        """Return whether the partition has as many new, old enough records as it had keys."""
        last = self._last_scan_by_partition[partition.id]
        offset = max(partition.start_offset, last.end + last.keys - 1, last.end)
        if offset >= partition.end:
            return False
        probe = KeyIndex(1, 0)
        probe.add_partition(partition.id, partition.cutoff_ns, 0)
        return await self._index_offset_range(probe, partition.id, offset, offset + 1) > offset

    async def _run_pass(
        self,
        rewriter: Rewriter,
        partitions: Sequence[CompactedPartition],
        horizons: dict[PartitionId, Horizon],
        *,
        is_full: bool,
    ) -> None:
        """Scan and rewrite ``partitions``, once per range of key hashes, and update ``horizons``."""
        results = {
            one.id: _Scanned(
                self._now_ns() if is_full else self._last_scan_by_partition[one.id].full_pass_ns,
                one.end,
                is_full,
                self._pinned_until_ns(one),
            )
            for one in partitions
        }
        previous = {one.id: self._last_scan_by_partition.pop(one.id, None) for one in partitions}
        first_hash: int | None = 0
        while first_hash is not None:
            index = KeyIndex(COMPACTION_KEYS_MAX, first_hash)
            for one in partitions:
                aborted = self._engine.transactions.aborted_ranges(*one.id, 0, one.end)
                index.add_partition(
                    one.id,
                    one.cutoff_ns,
                    _expired_offset(one, horizons.get(one.id)),
                    aborted,
                    results[one.id].pinned_until_ns,
                )
                results[one.id].end = await self._index_offset_range(
                    index, one.id, one.start_offset, results[one.id].end
                )
            dirty = {}
            for one, summary in zip(
                partitions, await self._run_in_pool(index.summaries), strict=True
            ):
                keys, has_obsolete, first_tombstone, first_shadowing, first_pinned = summary
                result = results[one.id]
                result.keys += keys
                result.first_tombstone = min(result.first_tombstone, first_tombstone)
                result.first_shadowing = min(result.first_shadowing, first_shadowing)
                result.first_pinned = min(result.first_pinned, first_pinned)
                result.is_clean &= not has_obsolete
                # After a crash or an error, a window's index may still list removed records.
                if has_obsolete or previous[one.id] is None:
                    dirty[one.id] = one._replace(end=result.end)
            if dirty:
                await rewriter.rewrite(Plan(index, dirty, is_full, self.partitions, self._read))
            first_hash = index.next_hash
        for one in partitions:
            last, result = previous[one.id], results[one.id]
            # If a full pass did not remove an older record, only the daily pass tries again.
            result.may_progress = result.first_shadowing != _NO_OFFSET and (
                last is None or not last.is_full or last.first_shadowing != result.first_shadowing
            )
            if _expired_offset(one, horizons.get(one.id)):
                del horizons[one.id]
        self._last_scan_by_partition |= results

    async def _index_offset_range(
        self, index: KeyIndex, partition: PartitionId, offset: int, end: int
    ) -> int:
        """Add the offsets ``[offset, end)`` to ``index``. Return where the minimum lag stopped it."""
        while offset < end:
            page = await require_page(self._read, partition, offset, end)
            offset = await self._run_in_pool(partial(index.scan, page, offset, end))
            if offset < page.end:
                break
        return offset

    async def _start_horizons(
        self, partitions: Sequence[CompactedPartition], horizons: dict[PartitionId, Horizon]
    ) -> None:
        """Start the retention of the tombstones whose older records no replica has any more."""
        ready = [
            (one, last)
            for one in partitions
            if one.id not in horizons
            and (last := self._last_scan(one.id))
            and last.first_tombstone < last.clean_offset
        ]
        offsets: Sequence[int] = [last.clean_offset for _, last in ready]
        if ready and self.peer_clean_offsets is not None:
            # Ask only for the first tombstone. A target that grew with the log would make the
            # replicas trigger each other's full passes for as long as one of them is down.
            offsets = await self.peer_clean_offsets(
                [(*one.id, one.slots[0], last.first_tombstone + 1) for one, last in ready]
            )
        for (one, last), offset in zip(ready, offsets, strict=True):
            if last.first_tombstone < offset:
                end = min(offset, last.clean_offset)
                expiry_ns = last.pin_expiry_ns if last.first_pinned < end else None
                horizons[one.id] = Horizon(end, self._now_ns(), expiry_ns)


def _expired_offset(partition: CompactedPartition, horizon: Horizon | None) -> int:
    """Return the offset below which the retention of tombstones has ended."""
    return horizon.offset if horizon and horizon.since_ns <= partition.tombstone_cutoff_ns else 0
