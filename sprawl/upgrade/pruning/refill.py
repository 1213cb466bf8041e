"""Restore the pruned batches of the slots that this node stores.

A slot is complete again once every live batch that any node has is restored. Windows are rewritten
one at a time in bounded steps, and never during a backup.
"""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from sprawl.common.model import Slots, slots_of
from sprawl.errors import LogDamaged, SprawlError, Unavailable
from sprawl.limits import REFILL_RETRY_S
from sprawl.log.cleanup.reclaim import commit_rewrite, stage_rewrite
from sprawl.log.index.builder import prune_state_key
from sprawl.log.index.slot_entries import batches_of
from sprawl.log.index.windows import Window
from sprawl.log.tier import DiskTier
from sprawl.system.clock import SECOND_NS
from sprawl.upgrade.pruning.remote_fetch import RemoteFetcher
from sprawl.upgrade.pruning.state import (
    PrunedWindows,
    PruneState,
    filter_pruned,
    prune_state_record,
)

_log: Final = logging.getLogger("sprawl.log")


class Refiller:
    """Fetches pruned batches from peers and stores them."""

    def __init__(
        self,
        disk: DiskTier,
        pruned: PrunedWindows,
        fetcher: RemoteFetcher,
        tail_lsn: Callable[[], int],
    ) -> None:
        self._store = disk.store
        self._windows = disk.windows
        self._committer = disk.committer
        self._disk = disk
        self._disk_limit = disk.maintenance.limit
        self._run_with_index_repair = disk.index_repair.run
        self._now_ns = disk.now_ns
        self._pruned = pruned
        self._fetcher = fetcher
        self._tail_lsn = tail_lsn
        # The retry time after a failure, by window start.
        self._retry_at_ns: dict[int, int] = {}
        self._last_cause = ""

    async def round(self, stored_slots: Callable[[], Slots]) -> None:
        """Refill each window once. A later round retries failures."""
        await self._forget_gone()
        for window in self._windows.all if self._pruned.slots & stored_slots() else ():
            if self._disk.pins.is_backup_running() or self._disk_limit.state == "refusing":
                return
            if self._now_ns() < self._retry_at_ns.get(window.first_lsn, 0):
                continue
            try:
                async with self._windows.entries_lock:
                    await self.refill(window, stored_slots())
            except SprawlError as error:
                self._retry_at_ns[window.first_lsn] = self._now_ns() + REFILL_RETRY_S * SECOND_NS
                self._log_failure(window, error)

    async def _forget_gone(self) -> None:
        """Drop the pruning state of deleted windows."""
        windows = self._windows.all
        first_lsn = windows[0].first_lsn if windows else self._tail_lsn()
        # A backup in progress may still include the window.
        if not self._disk.pins.is_backup_running() and (
            names := self._pruned.forget(lambda lsn: lsn < first_lsn)
        ):
            await self._committer.put_states({}, names)

    async def refill(self, window: Window, slots: Slots) -> None:
        """Fetch a log window's pruned batches of ``slots`` from peers and store them again.

        Raise Unavailable if some batches cannot be fetched yet.
        """
        before = self._pruned.of(window)
        if not (wanted := before.slots & slots):
            return
        await self._run_with_index_repair(partial(self._windows.verify_window_index, window))
        batches = await self._run_with_index_repair(
            partial(batches_of, self._store.index, window, wanted)
        )
        await self._save_state(window, before._replace(is_settled=False))
        pending, why = 0, ""
        for step in await self._run_with_index_repair(
            partial(self._store.payloads.split, (window.first_lsn, window.end_lsn))
        ):
            inside = batches[bisect_left(batches, step[:1]) : bisect_left(batches, step[1:])]
            got = await self._fetcher.fetch(
                await self._run_with_index_repair(partial(filter_pruned, self._store, inside))
            )
            if got.found:
                await self._rewrite_range(window, step, sorted(got.found.items()))
            if got.pending:
                pending, why = pending | slots_of(batch.slot for batch in got.pending), got.why
        # Batches below the log start offset were skipped, so that offset must survive a crash.
        await self._disk.checkpointer.save_start_offsets()
        left = before.slots & ~wanted | pending
        is_settled = not left or (before.is_settled and not pending)
        await self._save_state(
            window, PruneState(left, self._pruned.of(window).shed_bytes, is_settled)
        )
        if pending:
            raise Unavailable(f"{pending.bit_count()} slots lack batches: {why}", retry_after_s=1)

    async def _rewrite_range(
        self,
        window: Window,
        step: tuple[int, int],
        fills: Sequence[tuple[int, bytes]],
    ) -> None:
        """Rewrite the log range ``step``, restoring ``fills``.

        ``fills`` are (position, entry bytes) pairs. Unless space is low, this then pauses for as
        long as it took, to leave the disk to publishes.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        async with self._hold_rewrite_lock(window):
            stage = partial(self._store.payloads.stage_refill, step, fills)
            if (rewrite := await stage_rewrite(self._disk, stage)) is None:
                return
            record = self._pruned.of(window)
            record = record._replace(shed_bytes=record.shed_bytes + rewrite.pruned_bytes)
            await commit_rewrite(self._disk, rewrite, prune_state_record(window, record))
            self._pruned.put(window, record)
        if self._disk_limit.state == "ok":
            await asyncio.sleep(loop.time() - began_s)

    async def _save_state(self, window: Window, record: PruneState) -> None:
        """Persist a window's pruning state, then apply it. A complete window has no record."""
        async with self._hold_rewrite_lock(window):
            if record.slots or record.shed_bytes:
                await self._committer.put_states(prune_state_record(window, record))
                self._pruned.put(window, record)
            else:
                await self._committer.put_states({}, [prune_state_key(window.first_lsn)])
                self._pruned.forget(lambda first_lsn: first_lsn == window.first_lsn)

    @asynccontextmanager
    async def _hold_rewrite_lock(self, window: Window) -> AsyncIterator[None]:
        """Hold the rewrite lock. Raise Unavailable if the window is gone or being copied."""
        async with self._windows.rewriting:
            if window not in self._windows.all:
                raise _Transient("it was dropped or cleaned meanwhile", retry_after_s=1)
            if self._disk.pins.is_backup_running():
                raise _Transient("a backup is in progress", retry_after_s=1)
            yield

    def _log_failure(self, window: Window, error: SprawlError) -> None:
        """Log a failure, as a warning only if it may need an operator and its cause is new."""
        is_transient = isinstance(error, _Transient) or window not in self._windows.all
        why = error.detail if isinstance(error, LogDamaged) else error.detail.partition(": ")[2]
        level = logging.DEBUG if is_transient or why == self._last_cause else logging.WARNING
        _log.log(level, "refill of window %d postponed: %s", window.first_lsn, error.detail)
        self._last_cause = self._last_cause if is_transient else why


class _Transient(Unavailable):
    """A temporary obstacle that clears by itself and does not reduce redundancy."""
