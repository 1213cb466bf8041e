"""Apply retention, delete and clean windows, and enforce the disk size limit.

A window is deleted only after its checkpoint is synced. Live messages are dropped for space only if
their topics discard the oldest, and such drops are counted. Nothing here blocks the event loop.
``step`` runs every second and whenever the log reaches ``next_check_lsn``. See docs/design/storage.md.
"""

import asyncio
import contextlib
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, Protocol, TypeVar

from sprawl._native import Lifespans
from sprawl.errors import LogDamaged, Unavailable
from sprawl.limits import (
    CLEAN_VALUES_MAX,
    DISK_AHEAD_PERCENT,
    DISK_CLEAN_PERCENT,
    DISK_DROP_PERCENT,
    DISK_REJECT_PERCENT,
    DISK_WARN_PERCENT,
    MAP_GROW_PERCENT,
    PUBLISHER_IDS_SHARE,
    RETIRE_PARTITIONS_MAX,
    RETIRE_RANGES_MAX,
    START_OFFSET_WRITES_MAX,
    START_OFFSETS_TAKEN_MAX,
)
from sprawl.log.cleanup.cleaning import Engine as CleaningEngine
from sprawl.log.cleanup.cleaning import Sparse, SparseWindows, plan_cleaning
from sprawl.log.index.checkpoint import (
    cleaned_state,
    dedup_states,
    expired_dedup_keys,
    start_offset_states,
    states_of_topic,
    states_of_window,
)
from sprawl.log.index.node_time import Downtime, time_state
from sprawl.log.index.publisher_ids import excess_publisher_id_keys, publisher_id_states
from sprawl.log.index.retention_queries import (
    Cleaner,
    ColdSpan,
    Overdue,
    Stored,
    retention_candidates,
)
from sprawl.log.index.retention_queries import Engine as RetentionEngine
from sprawl.log.index.windows import IndexCorrupted, Window, Windows
from sprawl.log.pruning import Pruning
from sprawl.log.recovery.scan import FLAWED_STATE, log_end
from sprawl.log.store.committer import Committer
from sprawl.log.store.log_store import Cleaning, LogStore
from sprawl.log.store.read_pool import Run
from sprawl.model import ALL_SLOTS

_log: Final = logging.getLogger("sprawl.log")
T = TypeVar("T")
# Polling interval while waiting for a snapshot transfer to finish.
_PINNED_POLL_S: Final = 0.5

Lost = Callable[[Window], Sequence[ColdSpan]]
"""Returns the unreadable spans that no tier will have once an uploaded window is deleted."""

Count = Callable[[bytes, Lifespans, int, int], int | None]
"""Removes one step of an index value's batches from the disk tier's totals.

The arguments are the value, the window's TTLs, the oldest remaining append time and the batch to
start at. Returns the next start, or None when done.
"""


class Engine(RetentionEngine, CleaningEngine, Protocol):
    """The engine operations that log maintenance uses."""

    def take_start_offsets(self, count_max: int) -> Sequence[tuple[int, int, int]]:
        """Take the changed log start offsets as (topic id, partition, offset)."""

    def take_forgotten(self) -> Sequence[int]:
        """Take the ids of the topics purged since the last call."""

    def downtime(self) -> Sequence[Downtime]:
        """Return the downtime intervals that retention ignores, oldest first."""

    def remembered_since(self, now_ns: int) -> int:
        """Return the earliest append time that deduplication still covers."""

    def expire(self) -> bool:
        """Subtract a bounded number of expired messages from the message and byte counts.

        Return True if more remain. Retention removes nothing until they are done.
        """

    def overdue(self, count_max: int) -> Sequence[Overdue]:
        """Return the partitions whose oldest disk or cloud data exceeds their retention limits."""

    def retire(
        self, place: tuple[int, int], batches: Sequence[Stored], lifespans: Lifespans
    ) -> int:
        """Apply retention to a bounded number of the first ``batches`` on disk.

        ``place`` is their (topic id, partition), and ``lifespans`` holds their TTLs. Return how
        many were removed if later batches may be due too, and otherwise 0.
        """

    def discard_value(
        self, value: bytes, lifespans: Lifespans, oldest_ns: int, start: int
    ) -> int | None:
        """Advance log start offsets past the batches in ``value``, a part of a window's index.

        ``lifespans`` holds their TTLs, and ``oldest_ns`` is the oldest append time left on disk.
        Runs one step from batch number ``start``. Return the next ``start``, or None when done.
        """

    def cold_value(
        self, value: bytes, lifespans: Lifespans, oldest_ns: int, start: int
    ) -> int | None:
        """Count the batches in ``value``, a part of a window's index, as moved to the cloud.

        ``lifespans`` holds their TTLs, and ``oldest_ns`` is the oldest append time left on disk.
        Runs one step from batch number ``start``. Return the next ``start``, or None when done.
        """

    def retire_cold(self, spans: Sequence[ColdSpan]) -> bool:
        """Apply retention to cloud-only offset ranges. Return True if later ones may be due."""

    def skip_cold_ranges(self, spans: Sequence[ColdSpan]) -> None:
        """Advance log start offsets past offset ranges that exist only in the cloud tier."""

    def is_known(self, topic_id: int) -> bool:
        """Return True if the topic exists, or is deleted but not yet purged."""

    def set_room(self, new_lsn: int, old_lsn: int) -> None:
        """Set the log positions at which publishes are rejected for lack of disk space.

        ``new_lsn`` applies to topics with ``discard=new``, and ``old_lsn`` to all topics.
        """

    def head_lsn(self) -> int:
        """Return the end position of the log."""

    def age_out(self, before_ns: int, end_lsn: int) -> bool:
        """Evict memory chunks written entirely before ``before_ns``. Return True if more remain.

        Pass the log's end at the first call as ``end_lsn`` each time, to exclude newer appends.
        """


class LogMaintenance:
    """Runs retention, cleaning and size enforcement for one log."""

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        engine: Engine,
        committer: Committer,
        *,
        run: Run,
        seal: Callable[[], None],
        repair_index: Callable[[Window], Awaitable[None]],
        now_ns: Callable[[], int],
        is_pinned: Callable[[], bool],
        keeps_corrupt: Callable[[], bool],
        pruning: Pruning,
        bytes_max: int,
        cold_ranges: Callable[[int, int, int], Sequence[ColdSpan]] | None,
    ) -> None:
        self.dropped_windows = 0
        self.cleaned_windows = 0
        self.is_out_of_space = False
        """Whether all publishes are rejected because the file system is nearly full.

        Reaching a configured limit does not count, since other nodes have the same limit.
        """
        self._store = store
        # The tier name shown in log messages.
        self._tier_name = "memory" if store.is_volatile else "disk"
        self._windows = windows
        self._engine = engine
        self._committer = committer
        self._run = run
        self._seal = seal
        self._repair_index = repair_index
        self._now_ns = now_ns
        # Returns True during a snapshot transfer or backup, when windows should not change.
        self._is_pinned = is_pinned
        self._pruning = pruning
        self._bytes_max = bytes_max
        self._cold_ranges = cold_ranges
        self._cleaner = Cleaner(store, windows, engine, now_ns, keeps_corrupt)
        self._sparse = SparseWindows(store, windows, engine)
        self._round_lock = asyncio.Lock()
        self._forgotten: list[int] = []
        # The end of the sealed log at the last full cleaning scan.
        self._scanned_lsn: int | None = None
        # The last usage state that was logged.
        self._logged_state = "ok"
        # The file system capacity available to the log at the last measurement.
        self._room_bytes = 1
        # The used bytes and the end of the stored log at the last measurement.
        self.used_bytes, self._stored_lsn = self._measure()
        self._set_growth_limits(*self._growth_limits())

    @property
    def bytes_max(self) -> int:
        """The configured size limit or, without one, the available file system capacity."""
        return self._bytes_max or self._room_bytes

    async def step(self, *, full_scan: bool = False) -> int:
        """Apply retention and the size limit once. Return the number of log windows deleted.

        The round also rewrites mostly obsolete windows. It checks all windows for that if
        ``full_scan`` is set, and otherwise only the next few.
        """
        async with self._round_lock:
            dropped = self.dropped_windows
            await self.delete_purged_topics()
            await self._expire_dedup_states()
            await self._apply_retention()
            async with self._repairing_index():
                await self._drop_obsolete_windows()
            async with self._repairing_index():
                await self._clean(full_scan=full_scan)
            await self._enforce_size_limit()
            return self.dropped_windows - dropped

    def suspended(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context in which retention pauses and no window is deleted or cleaned."""
        return self._round_lock

    def _is_frozen(self) -> bool:
        """Return True if windows must not change: they are being copied and space is sufficient."""
        return self._is_pinned() and self.state == "ok"

    @contextlib.asynccontextmanager
    async def _repairing_index(self) -> AsyncIterator[None]:
        """Catch IndexCorrupted and rebuild the index. The next round retries the aborted work."""
        try:
            yield
        except IndexCorrupted as error:
            await self._repair_index(error.window)

    async def _drop_obsolete_windows(self) -> None:
        """Delete leading windows without live batches. Newly sealed ones wait for the next round."""
        for _ in self._windows.all:
            if self._is_frozen() or (window := await self._obsolete_window()) is None:
                return
            if self._cleaner.has_passed_corruption:
                await self.put_states({FLAWED_STATE: b"1"})
            await self._drop(window, self._engine.discard_value)

    async def _obsolete_window(self) -> Window | None:
        """Return the oldest sealed log window if it has no live batches, else None."""
        async with self._windows.rewriting:
            return await self._run(self._cleaner.can_drop)

    async def release_to_cloud(self, window: Window, lost: Lost | None = None) -> None:
        """Delete the oldest log window after its upload. Do nothing if it is already gone.

        ``lost`` returns the unreadable offset ranges that no tier will have afterwards; log start
        offsets advance past them. This waits for snapshot transfers unless space is low. If the
        index is corrupt, it is rebuilt, the window is kept and IndexCorrupted is raised.
        """
        while self._is_frozen():
            _log.debug("window deletion is waiting for a snapshot transfer")
            await asyncio.sleep(_PINNED_POLL_S)
        async with self._round_lock:
            # Compare by position, because an index rebuild replaces the Window object.
            for oldest in self._windows.all[:1]:
                if oldest.first_lsn == window.first_lsn:
                    try:
                        await self._run(partial(self._windows.verify_window_index, oldest))
                    except IndexCorrupted:
                        await self._repair_index(oldest)
                        raise
                    await self._save_publisher_ids(oldest)
                    await self._drop(oldest, self._engine.cold_value, lost)

    async def put_states(
        self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()
    ) -> None:
        """Write and delete state records, and wait for the sync."""
        await self._submit_states(states, deletes)

    def _submit_states(
        self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()
    ) -> "asyncio.Future[None]":
        done = asyncio.get_running_loop().create_future()
        self._committer.submit(
            (), lambda: _resolve(done, None), state=states, state_deletes=deletes
        )
        return done

    async def save_start_offsets(self) -> None:
        """Persist the log start offsets and, if topics were purged, the node time.

        The time makes recovery purge those topics again. Otherwise a topic could be undeleted after
        its data was removed.
        """
        if forgotten := self._engine.take_forgotten():
            self._forgotten += forgotten
            await self.put_states(time_state(self._now_ns(), self._engine.downtime()))
        # Under load, offsets change during every write. Stop at the first partial batch, and leave
        # later changes to the next call.
        writes: list[asyncio.Future[None]] = []
        has_more = True
        while has_more:
            lows = self._engine.take_start_offsets(START_OFFSETS_TAKEN_MAX)
            has_more = len(lows) == START_OFFSETS_TAKEN_MAX
            if states := start_offset_states(lows):
                writes.append(self._submit_states(states))
            if len(writes) == START_OFFSET_WRITES_MAX:
                await writes.pop(0)
            elif has_more:
                await asyncio.sleep(0)
        if writes:
            # Jobs complete in order.
            await writes[-1]

    async def delete_purged_topics(self) -> None:
        """Persist the log start offsets, then delete the checkpoints of purged topics."""
        await self.save_start_offsets()
        forgotten, self._forgotten = self._forgotten, []
        for topic_id in forgotten:
            names = await self._run(lambda: states_of_topic(self._store, topic_id))  # noqa: B023
            await self.put_states({}, names)

    async def _expire_dedup_states(self) -> None:
        """Delete expired deduplication checkpoints."""
        names = await self._run(partial(expired_dedup_keys, self._store, self._remembered_since()))
        if names:
            await self.put_states({}, names)

    async def _dedup_checkpoint(self, window: Window) -> Sequence[Mapping[bytes, bytes]]:
        """Return a log window's idempotency keys and producer sequences as state records.

        The result is empty if the window is older than the deduplication period.
        """
        if window.newest_ns < self._remembered_since():
            return ()
        return await self._run(lambda: list(dedup_states(self._store, window)))

    async def _save_publisher_ids(self, window: Window) -> None:
        """Save a log window's idempotency key index, so that lookups work after its deletion.

        The oldest saved records are deleted if they exceed their fraction of the size limit.
        """
        for states in await self._run(lambda: list(publisher_id_states(self._store, window))):
            await self.put_states(states)
        # These records need their own budget, because uploading never frees them.
        bytes_max = self.bytes_max // PUBLISHER_IDS_SHARE
        if names := await self._run(lambda: excess_publisher_id_keys(self._store, bytes_max)):
            await self.put_states({}, names)

    def _remembered_since(self) -> int:
        return self._engine.remembered_since(self._now_ns())

    async def _apply_retention(self) -> None:
        # Finish expiry first. With many TTLs ending each second, some are usually still counted.
        has_more = True
        while has_more:
            has_more = self._engine.expire()
            await asyncio.sleep(0)
        for due in self._engine.overdue(RETIRE_PARTITIONS_MAX):
            if due[-1] and self._cold_ranges is not None:
                await self._retire_cold(self._cold_ranges, due)
            else:
                async with self._repairing_index():
                    await self._retire_stored(due)
        await self.save_start_offsets()

    async def _retire_cold(
        self, find: Callable[[int, int, int], Sequence[ColdSpan]], due: Overdue
    ) -> None:
        low = due[1]
        while spans := await self._run(partial(find, *due[0], low)):
            if not self._engine.retire_cold(spans):
                return
            _, _, _, _, last, *_ = spans[-1]
            low = last + 1
        if low < due[-1]:
            # The leader deleted the rest from the cloud while it was still in a local window, so no
            # tier has it now.
            self._engine.skip_cold_ranges([(*due[0], 0, low, due[-1] - 1, 0, 0, 0, 0, 0)])

    async def _retire_stored(self, due: Overdue) -> None:
        low = due[1]
        while found := await self._run(partial(retention_candidates, self._windows, due, low)):
            batches, lifespans = found
            low = batches[-1][0] + batches[-1][1]
            while batches:
                if not (removed := self._engine.retire(due[0], batches, lifespans)):
                    return
                del batches[:removed]
                # Let publishes run between steps.
                await asyncio.sleep(0)

    async def _drop(self, window: Window, count: Count, lost: Lost | None = None) -> None:
        """Delete the oldest log window under the rewrite lock; see ``_checkpoint_and_delete``."""
        async with self._windows.rewriting:
            oldest = self._windows.all[0]
            assert oldest.first_lsn == window.first_lsn, f"{window} is not the oldest"
            await self._checkpoint_and_delete(oldest, count, lost)

    async def _checkpoint_and_delete(self, window: Window, count: Count, lost: Lost | None) -> None:
        """Save the state that must outlive the oldest log window, then delete the window.

        ``count`` removes its batches from the disk tier's message and byte counts. ``lost`` returns
        unreadable offset ranges to advance the log start offsets past. The caller must have
        verified the window's index.
        """
        later = self._windows.all[1:]
        # A window may be empty, or hold old entries from a snapshot.
        oldest_ns = min((w.oldest_ns for w in later if w.batches), default=window.newest_ns)
        lifespans = await self._run(lambda: self._windows.lifespans(window))
        for value in await self._run(lambda: self._cleaner.values(window)):
            start: int | None = 0
            while start is not None:
                start = count(value, lifespans, oldest_ns, start)
                # Let publishes run between steps.
                await asyncio.sleep(0)
        if lost is not None:
            # Do this before deleting: the log start offset may be the only record of a partition's
            # end.
            spans = await self._run(partial(lost, window))
            for at in range(0, len(spans), RETIRE_RANGES_MAX):
                self._engine.skip_cold_ranges(spans[at : at + RETIRE_RANGES_MAX])
                await asyncio.sleep(0)
        await self.save_start_offsets()
        parts = await self._run(
            lambda: list(states_of_window(self._store, window, self._engine.is_known))
        )
        for states in (*await self._dedup_checkpoint(window), *parts):
            await self.put_states(states)
        if window.cleaned_bytes:
            await self.put_states({}, list(cleaned_state(window.first_lsn, 0)))
        self._windows.drop_oldest()
        done = asyncio.get_running_loop().create_future()
        self._committer.drop_window(window.first_lsn, window.end_lsn, lambda: _resolve(done, None))
        await done
        self.dropped_windows += 1
        _log.debug("window dropped", extra={"lsn": window.first_lsn, "end_lsn": window.end_lsn})

    async def _clean(self, *, full_scan: bool) -> None:
        """Rewrite mostly obsolete log windows to reclaim their space.

        Checks all windows if ``full_scan`` is set, and otherwise only the next few. Skipped with a
        cloud tier, which will upload them soon.
        """
        if self._cold_ranges is not None:
            return
        self._sparse.is_urgent = 100 * self.used_bytes >= DISK_CLEAN_PERCENT * self.bytes_max
        if full_scan:
            self._sparse.begin()
            self._scanned_lsn = self._end_lsn()
        find = partial(self._sparse.find, sys.maxsize if full_scan else CLEAN_VALUES_MAX)
        end_lsn = self._end_lsn()
        while (sparse := await self._run(find)) is not None:
            if sparse.window.first_lsn >= end_lsn:
                # Following new windows could keep this round from ever finishing.
                self._sparse.begin()
                return
            try:
                async with self._windows.entries_lock:
                    # Refill first, because the new index is built from the kept batches.
                    await self._pruning.refill(sparse.window, ALL_SLOTS)
                    # Batches that have since fallen below the log start offset were not refilled.
                    sparse = await self._run(partial(self._sparse.refresh, sparse))
                    # Those offsets must survive a crash.
                    await self.save_start_offsets()
                    if not await self._clean_unless_changed(sparse):
                        return
            except IndexCorrupted:
                raise
            except (Unavailable, LogDamaged) as error:
                _log.debug(
                    "cleaning of window %d postponed: %s", sparse.window.first_lsn, error.detail
                )

    @contextlib.asynccontextmanager
    async def exclusive(self, window: Window) -> AsyncIterator[None]:
        """Suspend maintenance and drops, and restore the pruned batches of ``window``."""
        async with self._round_lock, self._windows.entries_lock:
            await self._pruning.refill(window, ALL_SLOTS)
            yield

    async def rewrite(self, sparse: Sparse) -> bool:
        """Clean a window inside ``exclusive``. Return False to retry later; raises LogDamaged."""
        await self.save_start_offsets()
        async with self._windows.rewriting:
            if self._is_frozen() or sparse.window not in self._windows.all:
                return False
            planned = await self._run(partial(plan_cleaning, self._store, sparse))
            return await self._apply_cleaning(sparse.window, *planned)

    async def _clean_unless_changed(self, sparse: Sparse) -> bool:
        """Remove a log window's obsolete batches, unless it has changed since it was scanned.

        Return False if a snapshot transfer, a backup or a full disk prevents cleaning for now.
        """
        async with self._windows.rewriting:
            if self._is_frozen():
                return False
            return sparse.window not in self._windows.all or await self._clean_window(sparse)

    async def _clean_window(self, sparse: Sparse) -> bool:
        """Remove a log window's obsolete batches. Return False if the disk is too full for that."""
        window = sparse.window
        try:
            cleaning, cleaned = await self._run(partial(plan_cleaning, self._store, sparse))
        except LogDamaged as error:
            # Leave a corrupt window alone: parts may be readable, and reads report the rest.
            _log.warning("cannot clean window %d: %s", window.first_lsn, error.detail)
            self._sparse.exclude(window)
            return True
        return await self._apply_cleaning(window, cleaning, cleaned)

    async def _apply_cleaning(self, window: Window, cleaning: Cleaning, cleaned: Window) -> bool:
        cleaning = replace(cleaning, known=await self._dedup_checkpoint(window))
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._committer.clean_window(cleaning, partial(_resolve, done))
        if not await done:
            # If the disk stays full, the next commit reports it.
            _log.debug("window not cleaned: no space", extra={"lsn": window.first_lsn})
            # Some fragments may have changed, so invalidate scans in progress.
            self._windows.replace(window, replace(window))
            return False
        self._windows.replace(window, cleaned)
        self._pruning.forget_window(cleaned)
        self.cleaned_windows += 1
        _log.debug("window cleaned", extra={"lsn": window.first_lsn, "end_lsn": window.end_lsn})
        return True

    @property
    def state(self) -> str:
        """Disk usage relative to the size limit: ``ok``, ``warning`` or ``refusing``."""
        head_lsn = self._engine.head_lsn()
        if head_lsn >= self._refuse_lsn:
            return "refusing"
        return "warning" if head_lsn >= self._lsn_at(DISK_WARN_PERCENT) else "ok"

    def short_bytes(self, ahead_bytes: float) -> int:
        """Return by how much ``ahead_bytes`` more data would exceed the warning threshold.

        The result is negative if it fits. ``ahead_bytes`` is capped at a fraction of the size
        limit.
        """
        ahead = min(int(ahead_bytes), self._bytes_max * DISK_AHEAD_PERCENT // 100)
        return self._engine.head_lsn() + ahead - self._lsn_at(DISK_WARN_PERCENT)

    async def _enforce_size_limit(self) -> None:
        """Warn at 80% of the size limit. At 95%, drop discardable windows or reject publishes.

        Between checks, the engine itself rejects publishes that would pass 95%.
        """
        percent = await self._measure_percent()
        if 100 * self.used_bytes >= MAP_GROW_PERCENT * self._store.map_bytes:
            done = asyncio.get_running_loop().create_future()
            self._committer.do(self._store.grow_map, lambda: _resolve(done, None))
            await done
        if percent >= DISK_CLEAN_PERCENT and self._has_grown():
            # Try cleaning before dropping or rejecting messages.
            async with self._repairing_index():
                await self._clean(full_scan=True)
            percent = await self._measure_percent()
        can_discard = False
        while percent >= DISK_REJECT_PERCENT and await self._discard():
            can_discard = True
            percent = await self._measure_percent()
        refuse_lsn, drop_lsn = self._growth_limits()
        is_refusing = percent >= DISK_REJECT_PERCENT
        self.is_out_of_space = is_refusing and not can_discard and not self._bytes_max
        if is_refusing:
            self._set_growth_limits(0, drop_lsn if can_discard else 0)
            self._log_usage("refusing", percent)
            return
        self._set_growth_limits(refuse_lsn, drop_lsn)
        self._log_usage("warning" if percent >= DISK_WARN_PERCENT else "ok", percent)

    def _set_growth_limits(self, refuse_lsn: int, drop_lsn: int) -> None:
        """Set the log positions at which publishes are rejected and usage is next checked.

        ``refuse_lsn`` applies to topics with ``discard=new``, and ``drop_lsn`` to all topics.
        """
        self._refuse_lsn = refuse_lsn
        self._engine.set_room(refuse_lsn, drop_lsn)
        head_lsn = self._engine.head_lsn()
        marks = (*map(self._lsn_at, (DISK_WARN_PERCENT, DISK_CLEAN_PERCENT)), refuse_lsn)
        self.next_check_lsn = min((lsn for lsn in marks if lsn > head_lsn), default=sys.maxsize)

    def _growth_limits(self) -> tuple[int, int]:
        """Return the positions at which discard-new and discard-old topics reject publishes."""
        refuse_lsn = self._lsn_at(DISK_REJECT_PERCENT)
        # With a cloud tier, data is never dropped to free space.
        is_dropped = self._cold_ranges is None
        return refuse_lsn, self._lsn_at(DISK_DROP_PERCENT) if is_dropped else refuse_lsn

    def _lsn_at(self, percent: int) -> int:
        """Return the log position at which usage reaches ``percent`` of the size limit."""
        return max(0, self._stored_lsn + self.bytes_max * percent // 100 - self.used_bytes)

    def _measure(self) -> tuple[int, int]:
        # Read the end first, so that a concurrent write is counted twice rather than missed.
        end_lsn = log_end(self._store, self._windows.all)
        self._room_bytes = max(1, self._store.room_bytes())
        return self._store.used_bytes(), end_lsn

    def _end_lsn(self) -> int:
        return self._windows.all[-1].end_lsn if self._windows.all else 0

    def _has_grown(self) -> bool:
        """Return True if the log has grown enough to justify another full cleaning scan."""
        room = self.bytes_max * (100 - DISK_REJECT_PERCENT) // 100
        return self._scanned_lsn is None or self._end_lsn() - self._scanned_lsn >= room

    async def age_out(self, before_ns: int) -> None:
        """Evict the memory chunks that were written entirely before ``before_ns``."""
        end_lsn = self._engine.head_lsn()
        has_more = True
        while has_more:
            has_more = self._engine.age_out(before_ns, end_lsn)
            # Let publishes run between steps.
            await asyncio.sleep(0)

    async def _discard(self) -> bool:
        """Drop the oldest window if its topics allow that and there is no cloud tier.

        Return True if it was dropped.
        """
        if self._cold_ranges is not None:
            return False
        # Only evicted windows can be dropped. A window sealed here is seen by the next round.
        self._seal()
        await self.age_out(self._now_ns())
        if not self._windows.all:
            return False
        window = self._windows.all[0]
        async with self._repairing_index():
            if not await self._run(lambda: self._cleaner.may_discard(window)):
                return False
            # Being full is normal for a memory-only log.
            _log.log(
                logging.DEBUG if self._store.is_volatile else logging.WARNING,
                "the %s tier is full: the oldest %d messages are dropped",
                self._tier_name,
                window.records,
                extra={"lsn": window.first_lsn, "bytes": window.end_lsn - window.first_lsn},
            )
            await self._drop(window, self._engine.discard_value)
            return True
        return False

    async def _measure_percent(self) -> float:
        """Measure usage as a percentage of the size limit, including data not yet written."""
        self.used_bytes, self._stored_lsn = await self._run(self._measure)
        coming_bytes = max(0, self._engine.head_lsn() - self._stored_lsn)
        return 100 * (self.used_bytes + coming_bytes) / self.bytes_max

    def _log_usage(self, state: str, percent: float) -> None:
        if state == self._logged_state:
            return
        was, self._logged_state = self._logged_state, state
        if state == "refusing":
            _log.error(
                "the %s tier is at %.0f %% of %d bytes: publishes are rejected with 507, "
                "reads continue",
                self._tier_name,
                percent,
                self.bytes_max,
            )
        elif was == "refusing":
            _log.warning("the %s tier has space again: accepting publishes", self._tier_name)
        elif state == "warning" and not self._store.is_volatile:
            _log.warning("the disk tier is at %.0f %% of %d bytes", percent, self.bytes_max)


def _resolve(done: "asyncio.Future[T]", result: T) -> None:
    if not done.done():
        done.set_result(result)
