"""Schedule compaction passes, and scan partitions for the latest record of each key."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

from sprawl._native import KeyIndex
from sprawl.clock import SECOND_NS
from sprawl.errors import SprawlError
from sprawl.limits import COMPACTION_FULL_PASS_S, COMPACTION_INTERVAL_S, COMPACTION_KEYS_MAX
from sprawl.log.compaction.horizons import Horizon, horizon_changes, load_horizons
from sprawl.log.compaction.plan import (
    Engine,
    Partition,
    PartitionId,
    Plan,
    ReadPage,
    Rewriter,
    require_page,
)
from sprawl.log.pool import Run
from sprawl.log.store import LogStore
from sprawl.model import Slots

_log: Final = logging.getLogger("sprawl.log")
_NO_OFFSET: Final = (1 << 64) - 1


@dataclass(slots=True)
class _Scanned:
    """The result of a partition's last pass."""

    full_pass_ns: int
    end: int
    is_clean: bool = True
    keys: int = 0
    first_tombstone: int = _NO_OFFSET
    first_shadowing: int = _NO_OFFSET
    needs_horizon: bool = False


class Compactor:
    """Compacts a node's last tier: the disk, or the bucket once the node sets ``rewriter``."""

    def __init__(
        self,
        store: LogStore,
        engine: Engine,
        rewriter: Rewriter | None,
        *,
        read: ReadPage,
        run: Run,
        put_states: Callable[[Mapping[bytes, bytes], Sequence[bytes]], Awaitable[None]],
        now_ns: Callable[[], int],
    ) -> None:
        self.rewriter = rewriter
        self._store: Final = store
        self._engine: Final = engine
        self._read: Final = read
        self._run: Final = run
        self._put_states: Final = put_states
        self._now_ns: Final = now_ns
        self._lock: Final = asyncio.Lock()
        self._scanned: dict[PartitionId, _Scanned] = {}

    def partitions(self) -> list[Partition]:
        """List the partitions of all topics that have, or once had, a compacting policy."""
        return list(map(Partition._make, self._engine.compacted_partitions(self._now_ns())))

    @asynccontextmanager
    async def forgetting(self, slots: Slots) -> AsyncIterator[None]:
        """Suspend compaction while ``slots`` are dropped, and discard their scan results."""
        async with self._lock:
            kept = {one.id for one in self.partitions() if not slots >> one.slots[0] & 1}
            self._scanned = {key: last for key, last in self._scanned.items() if key in kept}
            yield

    async def run(self) -> None:
        """Compact periodically until cancelled, using at most half of the time."""
        clock, duration_s, last_error = asyncio.get_running_loop().time, 0.0, ""
        while True:
            await asyncio.sleep(max(COMPACTION_INTERVAL_S, duration_s))
            started_s = clock()
            try:
                await self.compact(is_requested=False)
            except SprawlError as error:
                if error.detail != last_error:
                    _log.warning("key compaction will be retried: %s", error.detail)
                last_error = error.detail
            duration_s = clock() - started_s

    async def compact(self, *, is_requested: bool) -> None:
        """Run one pass over the partitions that are due, or over all if ``is_requested``."""
        async with self._lock:
            partitions = self.partitions()
            if self.rewriter is None or not (partitions or self._scanned):
                return
            known = {partition.id for partition in partitions}
            self._scanned = {key: last for key, last in self._scanned.items() if key in known}
            stored = await self._run(partial(load_horizons, self._store))
            horizons = {key: horizon for key, horizon in stored.items() if key in known}
            full, grown = [], []
            for partition in await self.rewriter.prepare(partitions, is_requested=is_requested):
                if partition.low >= partition.end:
                    continue
                if is_requested or self._needs_full_pass(partition, horizons.get(partition.id)):
                    full.append(partition)
                elif await self._has_doubled(partition):
                    grown.append(partition)
            for due, is_full in ((full, True), (grown, False)):
                if due:
                    await self._run_pass(self.rewriter, due, horizons, is_full=is_full)
            if horizons != stored:
                await self._put_states(*horizon_changes(stored, horizons))

    async def remove_superseded(self, rewriter: Rewriter) -> None:
        """Run a full pass over the tier of ``rewriter`` that keeps each key's last tombstone."""
        async with self._lock:
            partitions = await rewriter.prepare(self.partitions(), is_requested=True)
            due = [one for one in partitions if one.low < one.end]
            await self._run_pass(rewriter, due, {}, is_full=True)
            self._scanned.clear()

    def _needs_full_pass(self, partition: Partition, horizon: Horizon | None) -> bool:
        last = self._scanned.get(partition.id)
        if last is None or last.needs_horizon or _expired_offset(partition, horizon):
            return True
        return self._now_ns() - last.full_pass_ns >= COMPACTION_FULL_PASS_S * SECOND_NS and not (
            last.is_clean and last.end >= partition.end
        )

    async def _has_doubled(self, partition: Partition) -> bool:
        """Return whether the partition has as many new, old enough records as it had keys."""
        last = self._scanned[partition.id]
        offset = max(partition.low, last.end + last.keys - 1, last.end)
        if offset >= partition.end:
            return False
        probe = KeyIndex(1, 0)
        probe.add_partition(partition.id, partition.cutoff_ns, 0)
        return await self._scan(probe, partition.id, offset, offset + 1) > offset

    async def _run_pass(
        self,
        rewriter: Rewriter,
        partitions: Sequence[Partition],
        horizons: dict[PartitionId, Horizon],
        *,
        is_full: bool,
    ) -> None:
        """Scan and rewrite ``partitions``, once per range of key hashes, and update ``horizons``."""
        results = {
            one.id: _Scanned(
                self._now_ns() if is_full else self._scanned[one.id].full_pass_ns, one.end
            )
            for one in partitions
        }
        previous = {one.id: self._scanned.pop(one.id, None) for one in partitions}
        first_hash: int | None = 0
        while first_hash is not None:
            index = KeyIndex(COMPACTION_KEYS_MAX, first_hash)
            for one in partitions:
                index.add_partition(
                    one.id, one.cutoff_ns, _expired_offset(one, horizons.get(one.id))
                )
                results[one.id].end = await self._scan(index, one.id, one.low, results[one.id].end)
            dirty = {}
            for one, summary in zip(partitions, await self._run(index.summaries), strict=True):
                keys, has_obsolete, first_tombstone, first_shadowing = summary
                result = results[one.id]
                result.keys += keys
                result.first_tombstone = min(result.first_tombstone, first_tombstone)
                result.first_shadowing = min(result.first_shadowing, first_shadowing)
                result.is_clean &= not has_obsolete
                # After a crash or an error, a window's index may still list removed records.
                if has_obsolete or previous[one.id] is None:
                    dirty[one.id] = one._replace(end=result.end)
            if dirty:
                await rewriter.rewrite(Plan(index, dirty, is_full, self.partitions, self._read))
            first_hash = index.next_hash
        for one in partitions:
            self._renew_horizon(one, previous[one.id], results[one.id], horizons)
        self._scanned |= results

    async def _scan(self, index: KeyIndex, partition: PartitionId, offset: int, end: int) -> int:
        """Add the offsets ``[offset, end)`` to ``index``. Return where the minimum lag stopped it."""
        while offset < end:
            page = await require_page(self._read, partition, offset, end)
            offset = await self._run(partial(index.scan, page, offset, end))
            if offset < page.end:
                break
        return offset

    def _renew_horizon(
        self,
        partition: Partition,
        last: _Scanned | None,
        result: _Scanned,
        horizons: dict[PartitionId, Horizon],
    ) -> None:
        """Start the retention of the remaining tombstones, unless an earlier one is still running."""
        if _expired_offset(partition, horizons.get(partition.id)):
            del horizons[partition.id]
        if partition.id in horizons or result.first_tombstone == _NO_OFFSET:
            return
        if result.first_tombstone < result.first_shadowing:
            horizons[partition.id] = Horizon(
                min(result.first_shadowing, result.end), self._now_ns()
            )
        else:
            # Check once more, now that older records were removed. Otherwise the daily pass does.
            result.needs_horizon = last is None or last.first_shadowing != result.first_shadowing


def _expired_offset(partition: Partition, horizon: Horizon | None) -> int:
    """Return the offset below which the retention of tombstones has ended."""
    return horizon.offset if horizon and horizon.since_ns <= partition.tombstone_cutoff_ns else 0
