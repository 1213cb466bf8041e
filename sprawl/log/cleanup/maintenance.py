"""Run retention, window deletion, cleaning and the disk limit in rounds, one at a time.

A round runs every second, and whenever the log grows past a usage threshold. Nothing here blocks
the event loop. See docs/design/storage.md.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Final, Protocol

from sprawl._native import last_entries
from sprawl.common.native_types import PartitionTransaction
from sprawl.limits import CHUNK_BYTES, CLEANED_FULL_SHARE, DISK_CLEAN_PERCENT, DISK_REJECT_PERCENT
from sprawl.log.blocking_transactions import old_transactions
from sprawl.log.cleanup.cleaning import WindowCleaner
from sprawl.log.cleanup.deletion import FindLostSpans, WindowDeleter
from sprawl.log.cleanup.discard import BatchDiscarder
from sprawl.log.cleanup.disk_limit import DiskLimit
from sprawl.log.cleanup.history_share import HistoryShare
from sprawl.log.cleanup.retention import RetentionPass
from sprawl.log.cleanup.settled_uploads import SettledUploads
from sprawl.log.index.windows import Window, reporting_index_corruption
from sprawl.log.open_log import OpenLog, log_task_failure
from sprawl.log.pruning import Pruning
from sprawl.log.seal.sealer import WindowSealer

_log: Final = logging.getLogger("sprawl.log")
# Polling interval while waiting for a snapshot transfer to finish.
_PINNED_POLL_S: Final = 0.5
_WINDOWS_ON_DISK_MIN: Final = 8


class MakeRoom(Protocol):
    """A callback that asks the cloud tier to free disk space."""

    def __call__(self, *, ahead_bytes: int = 0) -> None:
        """Upload the oldest window early, or as many windows as will free ``ahead_bytes``."""


class LogMaintenance:
    """Schedules the cleanup of one log. ``bytes_max`` is its size limit, or 0 for none."""

    def __init__(
        self, log: OpenLog, sealer: WindowSealer, pruning: Pruning, bytes_max: int
    ) -> None:
        self.limit: Final = DiskLimit(log, bytes_max)
        self.retention: Final = RetentionPass(log)
        self.history_share: Final = HistoryShare(log, self.limit)
        self.deleter: Final = WindowDeleter(log, self.limit)
        self.cleaner: Final = WindowCleaner(log, self.limit, sealer, pruning)
        self.make_room: MakeRoom | None = None
        """Called every second near the size limit. The cloud tier sets it."""
        self.forecast_bytes: Callable[[], float] = lambda: 0.0
        """Returns the extra incoming bytes for which the cloud tier frees space early."""
        self._log: Final = log
        self._sealer: Final = sealer
        self._discarder: Final = BatchDiscarder(log, self.limit, self.cleaner)
        self._settled_uploads: Final = SettledUploads(log, sealer.window_bytes)
        self._round_lock: Final = asyncio.Lock()
        self._early_round: asyncio.Task[None] | None = None

    async def maintain(self) -> None:
        """Run a round, then ask the cloud tier for space if that is needed."""
        log = self._log
        await self.step()
        if self.make_room is None or not log.frees_space_by_upload:
            return
        if self.limit.state != "ok":
            # Upload the oldest windows early. Only evicted windows qualify. If one is already
            # waiting, sealing again would only produce many small windows, each a separate upload.
            if not log.windows.all or log.windows.all[0].end_lsn > log.engine.storage.tail_lsn():
                self._sealer.seal_now()
                await self._sealer.evict_sealed()
            self.make_room()
        elif (shortfall := self.limit.shortfall_bytes(self.forecast_bytes())) >= 0:
            self.make_room(ahead_bytes=shortfall + 1)
        elif end_lsn := await self._settled_uploads.end_lsn():
            await self._sealer.evict_sealed(end_lsn=end_lsn + CHUNK_BYTES)
            if log.windows.all and (first_lsn := log.windows.all[0].first_lsn) < end_lsn:
                self.make_room(ahead_bytes=end_lsn - first_lsn)

    async def blocking_transactions(self) -> list[PartitionTransaction]:
        """Return the open transactions that keep the oldest window on a nearly full disk.

        Aborting them lets the window be uploaded or deleted. Other nodes may lead their partitions.
        """
        log = self._log
        if self.limit.state == "ok" or not log.windows.all:
            return []
        if not (old := old_transactions(log.engine, log.now_ns())):
            return []
        ends = await log.index_repair.run(partial(self._end_offsets, log.windows.all[0]))
        return [
            row
            for (topic_id, partition, first_offset), row in old.items()
            if first_offset < ends.get((topic_id, partition), 0)
        ]

    def _end_offsets(self, window: Window) -> dict[tuple[int, int], int]:
        with reporting_index_corruption(window):
            return {
                last.partition_id: last.end
                for value in self._log.windows.partition_values(window)
                for last in last_entries(value)
            }

    def maintain_early(self) -> None:
        """Start ``maintain`` now. Errors are only logged, because the periodic call retries."""
        if self._early_round is None or self._early_round.done():
            self._early_round = asyncio.create_task(self.maintain(), name="log.bound")
            self._early_round.add_done_callback(log_task_failure)

    def cancel(self) -> None:
        """Cancel a round that ``maintain_early`` started."""
        if self._early_round is not None:
            self._early_round.cancel()

    async def step(self, *, full_scan: bool = False) -> int:
        """Run one round and return the number of windows deleted.

        Retention checks all partitions and cleaning all windows if ``full_scan`` is set, and
        otherwise only the next few.
        """
        log = self._log
        async with self._round_lock:
            dropped_before = self.deleter.dropped_windows
            await log.checkpointer.delete_purged_topics()
            await log.checkpointer.expire_dedup_states()
            if not log.pins.is_pinned():
                await log.checkpointer.trim_transactions()
            # A count or size limit must not count records that are gone.
            await self._settled_uploads.recount()
            await self.history_share.apply()
            await self.retention.run_round(is_full=full_scan)
            self._seal_settled_early()
            deleted_bytes = 0
            async with log.index_repair.rebuild_on_corruption():
                deleted_bytes = await self.deleter.delete_obsolete()
            async with log.index_repair.rebuild_on_corruption():
                # At this rate the next round deletes as much again, which is cheaper than cleaning.
                await self.cleaner.clean(full_scan=full_scan, skipped_bytes=deleted_bytes)
            await self._enforce_size_limit()
            return self.deleter.dropped_windows - dropped_before

    def _seal_settled_early(self) -> None:
        """Keep windows small under a small size limit, because only sealed ones are cleaned."""
        engine = self._log.engine
        unsealed_bytes = engine.head_lsn() - self._sealer.sealed_lsn
        if unsealed_bytes * _WINDOWS_ON_DISK_MIN >= self.limit.bytes_max and (
            engine.settled.version() or engine.stats()["counters"]["retired_messages"]
        ):
            self._sealer.seal_now()

    def suspended(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context in which retention pauses and no window is deleted or cleaned."""
        return self._round_lock

    @contextlib.asynccontextmanager
    async def exclusive(self, window: Window) -> AsyncIterator[None]:
        """Suspend maintenance and slot drops, and restore the pruned batches of ``window``."""
        async with self._round_lock, self.cleaner.keeping_live_batches(window):
            yield

    async def release_to_cloud(self, window: Window, lost: FindLostSpans | None = None) -> None:
        """Delete the oldest window after its upload. Do nothing if it is already gone.

        Log start offsets advance past the spans that ``lost`` returns. This waits for snapshot
        transfers unless space is low. Raises IndexCorrupted after rebuilding a corrupt index.
        """
        while self.limit.are_windows_frozen(window.end_lsn):
            _log.debug("window deletion is waiting for a snapshot transfer")
            await asyncio.sleep(_PINNED_POLL_S)
        async with self._round_lock:
            await self.deleter.delete_uploaded(window, lost)
            # Make the space available now, not in the next round.
            self.limit.apply(await self.limit.measure_percent(), can_discard=False)

    async def _enforce_size_limit(self) -> None:
        """At 90% of the size limit, clean. At 95%, drop discardable batches or reject publishes.

        Between rounds, the engine itself rejects publishes that would pass 95%.
        """
        limit = self.limit
        percent = await limit.measure_percent()
        await limit.grow_map_if_needed()
        if percent >= DISK_CLEAN_PERCENT and self.cleaner.is_full_scan_due():
            async with self._log.index_repair.rebuild_on_corruption():
                await self.cleaner.clean(full_scan=True, skips_live_groups=True)
            percent = await limit.measure_percent()
        # Until the oldest window can be tried, `discard=old` topics get backpressure and not 507.
        awaits_seal = not self._log.frees_space_by_upload and self._may_discard_after_seal()
        can_discard = False
        while percent >= DISK_REJECT_PERCENT and await self._discard_oldest():
            can_discard = True
            percent = await limit.measure_percent()
        limit.apply(percent, can_discard=can_discard, awaits_seal=awaits_seal)

    def _may_discard_after_seal(self) -> bool:
        windows, engine = self._log.windows.all, self._log.engine
        unsealed_bytes = engine.head_lsn() - self._sealer.sealed_lsn
        # A window's last memory chunk can be evicted only once the next window is sealed too.
        if not windows or windows[0].end_lsn > engine.storage.tail_lsn():
            return unsealed_bytes > 0
        # The sealed windows may have only other topics.
        return unsealed_bytes >= self.limit.bytes_max // CLEANED_FULL_SHARE

    async def _discard_oldest(self) -> bool:
        """Drop the oldest batches whose topics allow that, unless uploads free the space."""
        if self._log.frees_space_by_upload:
            return False
        # Only evicted windows can be dropped. A window sealed here is seen by the next round.
        self._sealer.seal_now()
        await self._sealer.evict_sealed(self._log.now_ns())
        if await self.deleter.discard_oldest():
            return True
        async with self._log.index_repair.rebuild_on_corruption():
            return await self._discarder.discard_oldest()
        return False
