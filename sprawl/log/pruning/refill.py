"""Restore the pruned batches of the slots that this node stores.

A slot is complete again once every live batch that any node has is restored. Windows are rewritten
one at a time in bounded steps, and never during a backup.
"""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, Protocol

from sprawl.clock import SECOND_NS
from sprawl.errors import LogDamaged, SprawlError, Unavailable
from sprawl.limits import REFILL_RETRY_S
from sprawl.log.cleanup.sparse import plan_step, steps_of, write_step
from sprawl.log.index.windows import Window, Windows
from sprawl.log.pruning.remote_fetch import RemoteFetcher, RunLookup
from sprawl.log.pruning.state import (
    PrunedWindows,
    PruneState,
    batches_of,
    filter_pruned,
    prune_state_key,
    prune_state_record,
)
from sprawl.log.store.committer import Committer
from sprawl.log.store.log_store import LogStore
from sprawl.model import Slots, slots_of

_log: Final = logging.getLogger("sprawl.log")


class Maintenance(Protocol):
    """The log maintenance operations that a refill uses."""

    @property
    def state(self) -> str:
        """Disk usage relative to the size limit: ``ok``, ``warning`` or ``refusing``."""

    async def put_states(
        self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()
    ) -> None:
        """Write and delete state records, and wait for the sync."""

    async def save_start_offsets(self) -> None:
        """Persist the log start offsets."""


class Refiller:
    """Fetches pruned batches from peers and stores them. The cluster sets ``stored_slots``."""

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        pruned: PrunedWindows,
        committer: Committer,
        fetcher: RemoteFetcher,
        maintenance: Maintenance,
        *,
        lookup: RunLookup,
        tail_lsn: Callable[[], int],
        is_pinned: Callable[[], bool],
        now_ns: Callable[[], int],
    ) -> None:
        self.stored_slots: Callable[[], Slots] = lambda: 0
        self._store = store
        self._windows = windows
        self._pruned = pruned
        self._committer = committer
        self._fetcher = fetcher
        self._maintenance = maintenance
        self._lookup = lookup
        self._tail_lsn = tail_lsn
        self._is_pinned = is_pinned
        self._now_ns = now_ns
        self.lock: Final = asyncio.Lock()
        """Held while it matters which entries a window has. Take it before the rewrite lock."""
        # The retry time after a failure, by window start.
        self._retry_at_ns: dict[int, int] = {}
        self._last_cause = ""

    @property
    def lacking(self) -> Slots:
        """A bitmap of the stored slots that are not fully refilled."""
        return self._pruned.slots & self.stored_slots() if self._pruned else 0

    async def round(self) -> None:
        """Refill each window once. A later round retries failures."""
        await self._forget_gone()
        for window in self._windows.all if self.lacking else ():
            if self._is_pinned() or self._maintenance.state == "refusing":
                return
            if self._now_ns() < self._retry_at_ns.get(window.first_lsn, 0):
                continue
            try:
                async with self.lock:
                    await self._refill(window, self.stored_slots())
            except SprawlError as error:
                self._retry_at_ns[window.first_lsn] = self._now_ns() + REFILL_RETRY_S * SECOND_NS
                self._log_failure(window, error)

    @asynccontextmanager
    async def whole(self, window: Window, slots: Slots) -> AsyncIterator[None]:
        """Restore a log window's pruned batches of ``slots``, and suspend drops until exit.

        Raises Unavailable if peers cannot supply them yet, or LogDamaged if the window is corrupt.
        """
        async with self.lock:
            await self._refill(window, slots)
            yield

    def forget(self, window: Window) -> None:
        """Drop the in-memory pruning state of a window that was refilled and then cleaned."""
        self._pruned.forget(lambda first_lsn: first_lsn == window.first_lsn)

    async def _forget_gone(self) -> None:
        """Drop the pruning state of deleted windows."""
        windows = self._windows.all
        first_lsn = windows[0].first_lsn if windows else self._tail_lsn()
        # A backup in progress may still include the window.
        if not self._is_pinned() and (names := self._pruned.forget(lambda lsn: lsn < first_lsn)):
            await self._maintenance.put_states({}, names)

    async def _refill(self, window: Window, slots: Slots) -> None:
        """Fetch a log window's pruned batches of ``slots`` from peers and store them again.

        Raise Unavailable if some batches cannot be fetched yet.
        """
        before = self._pruned.of(window)
        if not (wanted := before.slots & slots):
            return
        await self._lookup(partial(self._windows.verify_window_index, window))
        batches = await self._lookup(partial(batches_of, self._store, window, wanted))
        await self._save_state(window, before._replace(is_settled=False))
        pending, why = 0, ""
        for step in await self._lookup(partial(steps_of, self._store, window)):
            inside = batches[bisect_left(batches, step[:1]) : bisect_left(batches, step[1:])]
            got = await self._fetcher.fetch(
                await self._lookup(partial(filter_pruned, self._store, inside))
            )
            if got.found:
                await self._rewrite(window, step, sorted(got.found.items()))
            if got.pending:
                pending, why = pending | slots_of(batch.slot for batch in got.pending), got.why
        # Batches below the log start offset were skipped, so that offset must survive a crash.
        await self._maintenance.save_start_offsets()
        left = before.slots & ~wanted | pending
        is_settled = not left or (before.is_settled and not pending)
        await self._save_state(
            window, PruneState(left, self._pruned.of(window).shed_bytes, is_settled)
        )
        if pending:
            raise Unavailable(f"{pending.bit_count()} slots lack batches: {why}", retry_after_s=1)

    async def _rewrite(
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
        async with self._rewriting(window):
            planned = await self._lookup(partial(plan_step, self._store, step, (), fills))
            if planned is None:
                return
            rewrite, more_bytes = planned
            record = self._pruned.of(window)
            record = record._replace(shed_bytes=record.shed_bytes + more_bytes)
            await write_step(
                self._committer, self._windows, rewrite, prune_state_record(window, record)
            )
            self._pruned.put(window, record)
        if self._maintenance.state == "ok":
            await asyncio.sleep(loop.time() - began_s)

    async def _save_state(self, window: Window, record: PruneState) -> None:
        """Persist a window's pruning state, then apply it. A complete window has no record."""
        async with self._rewriting(window):
            if record.slots or record.shed_bytes:
                await self._maintenance.put_states(prune_state_record(window, record))
                self._pruned.put(window, record)
            else:
                await self._maintenance.put_states({}, [prune_state_key(window.first_lsn)])
                self._pruned.forget(lambda first_lsn: first_lsn == window.first_lsn)

    @asynccontextmanager
    async def _rewriting(self, window: Window) -> AsyncIterator[None]:
        """Hold the rewrite lock. Raise Unavailable if the window is gone or being copied."""
        async with self._windows.rewriting:
            if window not in self._windows.all:
                raise _Transient("it was dropped or cleaned meanwhile", retry_after_s=1)
            if self._is_pinned():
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
