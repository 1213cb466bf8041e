"""Prune batches that three other nodes retain, and backfill the slots that this node must retain.

A slot is pruned only under the slot table for which three nodes confirmed having it, and is marked
as pruned from that moment. It is complete again once every live batch that any node has is
restored. Windows are rewritten one at a time in bounded steps, and never during a snapshot
transfer.
"""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, Protocol

from sprawl.clock import SECOND_NS
from sprawl.errors import LogDamaged, SprawlError, Unavailable
from sprawl.limits import PRUNE_CHECK_S, PRUNE_RETRY_S
from sprawl.log.committer import Committer
from sprawl.log.pruning.remote_fetch import RemoteFetcher, RunLookup
from sprawl.log.pruning.state import (
    PrunedWindows,
    PruneState,
    batches_of,
    filter_pruned,
    plan_step,
    prune_state_key,
    prune_state_record,
    steps_of,
)
from sprawl.log.store import FORMAT_SHARDED, LogStore
from sprawl.log.windows import Window, Windows, newest_sequences
from sprawl.model import RetainedSlots, Slots, slots_of

_log: Final = logging.getLogger("sprawl.log")


class Placement(Protocol):
    """The placement of old data; see ``sprawl.cluster.history_placement.HistoryPlacement``."""

    @property
    def share(self) -> RetainedSlots | None:
        """The slots that this node retains, or None if unknown or it is not a storage node."""

    async def prunable_sequences(self, share: RetainedSlots) -> Mapping[int, int]:
        """Ask peers how much they store of the slots that this node need not retain.

        ``share`` lists the slots that it must retain. Return, for the others, the sequence below
        which three nodes have every entry.
        """


class Maintenance(Protocol):
    """The log maintenance operations that the pruner uses."""

    @property
    def state(self) -> str:
        """Disk usage relative to the size limit: ``ok``, ``warning`` or ``refusing``."""

    async def put_states(
        self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()
    ) -> None:
        """Write and delete state records, and wait for the sync."""

    async def save_start_offsets(self) -> None:
        """Persist the log start offsets."""


class Pruner:
    """Removes (prunes) old batches that peers retain, and backfills those this node must retain.

    A sealed log window is pruned once it is evicted from memory (ends at or below ``tail_lsn()``)
    and either is ``age_s`` old or the disk is low on space. The cluster sets ``placement`` and starts
    ``run``. Every node retains the ``compacted_slots``, because their bytes differ between nodes.
    """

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
        age_s: float,
        compacted_slots: Callable[[], Slots],
    ) -> None:
        self.placement: Placement | None = None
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
        self._age_ns = int(age_s * SECOND_NS)
        self._compacted_slots = compacted_slots
        self._compacted: Slots = 0
        self.lock = asyncio.Lock()
        # By window start: the retained slots that a window is fully pruned to, and the retry time
        # after a failure.
        self._pruned_to: dict[int, Slots] = {}
        self._retry_at_ns: dict[int, int] = {}
        self._last_cause = ""

    @property
    def lacking(self) -> Slots:
        """A bitmap of the slots that this node must retain but has not fully backfilled."""
        share = self.placement.share if self.placement is not None and self._pruned else None
        return 0 if share is None else self._pruned.slots & (share.slots | self._compacted)

    async def run(self) -> None:
        """Prune and backfill periodically until cancelled."""
        while True:
            await asyncio.sleep(PRUNE_CHECK_S)
            await self.round()

    async def round(self) -> None:
        """Prune and backfill each sealed log window once. A later round retries failures."""
        await self._forget_gone()
        placement = self.placement
        share = None if placement is None else placement.share
        if placement is None or share is None or not (share.may_prune or self._pruned):
            return
        self._compacted = self._compacted_slots()
        # One confirmation serves the whole round, because all its windows were sealed earlier.
        confirmations: list[Mapping[int, int]] = []

        async def get_confirmed() -> Mapping[int, int]:
            confirmations[:] = confirmations or [await placement.prunable_sequences(share)]
            return confirmations[0]

        for window in self._windows.all:
            if placement.share is not share:
                return
            if self._now_ns() < self._retry_at_ns.get(window.first_lsn, 0) or self._is_pinned():
                continue
            try:
                await self._prune_and_backfill(window, share, get_confirmed)
            except SprawlError as error:
                self._retry_at_ns[window.first_lsn] = self._now_ns() + PRUNE_RETRY_S * SECOND_NS
                self._log_failure(window, error)

    @asynccontextmanager
    async def whole(self, window: Window, slots: Slots) -> AsyncIterator[None]:
        """Restore a log window's pruned batches of ``slots``, and suspend pruning until exit.

        Raises Unavailable if peers cannot supply them yet, or LogDamaged if the window is corrupt.
        """
        async with self.lock:
            await self._backfill(window, slots)
            yield

    def forget(self, window: Window) -> None:
        """Drop the in-memory pruning state of a window that was backfilled and then cleaned."""
        self._pruned_to.pop(window.first_lsn, None)
        self._pruned.forget(lambda first_lsn: first_lsn == window.first_lsn)

    async def _forget_gone(self) -> None:
        """Drop the pruning state of deleted windows."""
        windows = self._windows.all
        first_lsn = windows[0].first_lsn if windows else self._tail_lsn()
        for known in (self._pruned_to, self._retry_at_ns):
            for gone in [lsn for lsn in known if lsn < first_lsn]:
                del known[gone]
        # A snapshot in progress may still include the window.
        if not self._is_pinned() and (names := self._pruned.forget(lambda lsn: lsn < first_lsn)):
            await self._maintenance.put_states({}, names)

    async def _prune_and_backfill(
        self,
        window: Window,
        share: RetainedSlots,
        get_confirmed: Callable[[], Awaitable[Mapping[int, int]]],
    ) -> None:
        """Make a log window match ``share``, the slots that this node must retain.

        Other slots are pruned first, to free space. ``get_confirmed`` returns, per slot, the
        sequence below which three peers have every entry.
        """
        try:
            if share.may_prune and self._is_due(window, share):
                await self._prune(window, share, get_confirmed)
        except SprawlError:
            await self._backfill_retained(window, share)
            raise
        await self._backfill_retained(window, share)

    async def _backfill_retained(self, window: Window, share: RetainedSlots) -> None:
        retained = share.slots | self._compacted
        if self._pruned.of(window).slots & retained and self._maintenance.state != "refusing":
            async with self.lock:
                await self._backfill(window, retained)

    def _is_due(self, window: Window, share: RetainedSlots) -> bool:
        if (
            self._pruned_to.get(window.first_lsn) == share.slots
            or window.end_lsn > self._tail_lsn()
        ):
            return False
        return self._maintenance.state != "ok" or self._now_ns() - window.newest_ns >= self._age_ns

    async def _prune(
        self,
        window: Window,
        share: RetainedSlots,
        get_confirmed: Callable[[], Awaitable[Mapping[int, int]]],
    ) -> None:
        """Remove a log window's batches outside ``share``, the slots this node must retain.

        ``get_confirmed`` returns, per slot, the sequence below which three peers have every entry.
        Slots without that confirmation are kept, and Unavailable is raised after pruning the rest.
        """
        newest = await self._lookup(partial(newest_sequences, self._store, window))
        record = self._pruned.of(window)
        surplus = slots_of(newest) & ~share.slots & ~(record.slots if record.is_settled else 0)
        surplus &= ~self._compacted
        ends = await get_confirmed() if surplus else {}
        prunable = surplus & slots_of(slot for slot, at in newest.items() if at < ends.get(slot, 0))
        async with self.lock:
            if prunable:
                await self._drop(window, share, prunable)
            if prunable != surplus:
                count = (surplus & ~prunable).bit_count()
                raise _Transient(
                    f"{count} slots are not yet confirmed by three other nodes", retry_after_s=1
                )
            # An upload may have backfilled slots while the peers were being queried.
            if not record.slots & ~self._pruned.of(window).slots:
                self._pruned_to[window.first_lsn] = share.slots

    async def _drop(self, window: Window, share: RetainedSlots, prunable: Slots) -> None:
        """Rewrite a window without the batches of the slots in ``prunable``.

        Raises Unavailable if ``share`` is no longer this node's assignment of slots to retain.
        """
        # Pruned batches can be restored only through an intact index.
        await self._lookup(partial(self._windows.verify_window_index, window))
        steps = await self._lookup(partial(steps_of, self._store, window))
        async with self._rewriting(window):
            assert self.placement is not None, "placement must be set before pruning"
            if self.placement.share is not share:
                raise _Transient("the slot table has changed", retry_after_s=1)
            if prunable & self._compacted_slots():
                raise _Transient("a topic has enabled compaction", retry_after_s=1)
            before = self._pruned.of(window)
            # Mark before awaiting, so that this node never confirms these slots under a newer
            # table.
            self._pruned.put(
                window, PruneState(before.slots | prunable, before.shed_bytes, is_settled=False)
            )
            raised = await self._lookup(partial(self._store.raised_format, FORMAT_SHARDED))
            await self._maintenance.put_states(
                prune_state_record(window, self._pruned.of(window)) | raised
            )
        for step in steps:
            await self._rewrite(window, step, prunable, ())
        is_settled = before.is_settled or not before.slots & ~prunable
        await self._save_state(window, self._pruned.of(window)._replace(is_settled=is_settled))

    async def _backfill(self, window: Window, slots: Slots) -> None:
        """Fetch a log window's pruned batches of ``slots`` from peers and store them again.

        Raise Unavailable if some batches cannot be fetched yet.
        """
        before = self._pruned.of(window)
        if not (wanted := before.slots & slots):
            return
        await self._lookup(partial(self._windows.verify_window_index, window))
        batches = await self._lookup(partial(batches_of, self._store, window, wanted))
        self._pruned_to.pop(window.first_lsn, None)
        await self._save_state(window, before._replace(is_settled=False))
        pending, why = 0, ""
        for step in await self._lookup(partial(steps_of, self._store, window)):
            inside = batches[bisect_left(batches, step[:1]) : bisect_left(batches, step[1:])]
            got = await self._fetcher.fetch(
                await self._lookup(partial(filter_pruned, self._store, inside))
            )
            if got.found:
                await self._rewrite(window, step, 0, sorted(got.found.items()))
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
        to_prune: Slots,
        fills: Sequence[tuple[int, bytes]],
    ) -> None:
        """Rewrite the log range ``step``, removing the slots ``to_prune`` and restoring ``fills``.

        ``fills`` are (position, entry bytes) pairs. Unless space is low, this then pauses for as
        long as it took, to leave the disk to publishes.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        async with self._rewriting(window):
            planned = await self._lookup(partial(plan_step, self._store, step, to_prune, fills))
            if planned is None:
                return
            rewrite, more_bytes = planned
            record = self._pruned.of(window)
            record = record._replace(shed_bytes=record.shed_bytes + more_bytes)
            self._windows.has_pruning_run = True
            done: asyncio.Future[bool] = loop.create_future()
            self._committer.rewrite(rewrite, prune_state_record(window, record), done.set_result)
            if not await asyncio.shield(done):
                raise Unavailable("not enough disk space to rewrite the window", retry_after_s=1)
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
                raise _Transient("a snapshot transfer is in progress", retry_after_s=1)
            yield

    def _log_failure(self, window: Window, error: SprawlError) -> None:
        """Log a failure, as a warning only if it may need an operator and its cause is new."""
        is_transient = isinstance(error, _Transient) or window not in self._windows.all
        why = error.detail if isinstance(error, LogDamaged) else error.detail.partition(": ")[2]
        level = logging.DEBUG if is_transient or why == self._last_cause else logging.WARNING
        _log.log(
            level, "pruning or backfill of window %d postponed: %s", window.first_lsn, error.detail
        )
        self._last_cause = self._last_cause if is_transient else why


class _Transient(Unavailable):
    """A temporary obstacle that clears by itself and does not reduce redundancy."""
