"""The disk tier of a running node: wires its components together and schedules their work.

Appended entries are synced by the ``Committer``, indexed by the ``WindowSealer``, read back by the
``PageReader`` and eventually removed by ``LogMaintenance``. Only the committer writes to the store,
and nothing here blocks the event loop. A disk failure stops the node before it sends another
acknowledgement. See docs/design/storage.md.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

from sprawl._native import CommitSignal
from sprawl.clock import SECOND_NS, Clock
from sprawl.errors import Conflict, SprawlError
from sprawl.limits import (
    START_OFFSETS_TAKEN_MAX,
    TIME_NOTE_S,
    WINDOW_BYTES,
)
from sprawl.log.catalogue.locator import Engine as LocatorEngine
from sprawl.log.catalogue.locator import PartitionLocator
from sprawl.log.catalogue.segments import (
    Catalogue,
)
from sprawl.log.cleanup.maintenance import Engine as MaintenanceEngine
from sprawl.log.cleanup.maintenance import LogMaintenance
from sprawl.log.compaction.compactor import Compactor
from sprawl.log.compaction.disk import WindowRewriter
from sprawl.log.compaction.plan import Engine as CompactionEngine
from sprawl.log.floors.drop import Engine as FloorsEngine
from sprawl.log.floors.drop import SlotFloors
from sprawl.log.floors.reclaim import SpaceReclaimer
from sprawl.log.index.checkpoint import (
    start_offset_states,
)
from sprawl.log.index.corruption import CorruptionRegistry
from sprawl.log.index.node_time import time_state
from sprawl.log.index.windows import Windows
from sprawl.log.pruning import Pruning
from sprawl.log.read.lookups import LogLookups
from sprawl.log.read.oldest_message import Engine as OldestEngine
from sprawl.log.read.oldest_message import OldestTimes
from sprawl.log.read.page_reader import PageCallback, PageReader, ReadCloud
from sprawl.log.read.pages import Want
from sprawl.log.recovery.index_repair import IndexRepair
from sprawl.log.recovery.replica_status import ReplicaStatus
from sprawl.log.recovery.scan import (
    CorruptBytes,
    log_end,
)
from sprawl.log.recovery.scrub import Scrubber
from sprawl.log.repair.batches import BatchRepair
from sprawl.log.seal.manifest_apply import ManifestApplier
from sprawl.log.seal.sealer import Buffers, WindowSealer
from sprawl.log.seal.sealer import Engine as SealerEngine
from sprawl.log.stats import DiskStats
from sprawl.log.store.boot_records import start_state
from sprawl.log.store.committer import Commit, Committer
from sprawl.log.store.journal import Engine as JournalEngine
from sprawl.log.store.log_store import (
    FORMAT_EXTRA_HEADERS,
    FORMAT_IN_SLOTS,
    FORMAT_QUEUES,
    FORMAT_SHARDED,
    LogStore,
)
from sprawl.log.store.read_pool import DiskPool
from sprawl.log.store.sync_progress import SyncProgress
from sprawl.log.store.write_ahead import WriteAhead

_log: Final = logging.getLogger("sprawl.log")
# The memory tier holds at least this many windows, so that it always has something to evict.
_WINDOWS_IN_MEMORY_MIN: Final = 4
# Later than any append time.
_END_OF_TIME_NS: Final = (1 << 63) - 1


class Engine(
    JournalEngine,
    SealerEngine,
    LocatorEngine,
    MaintenanceEngine,
    OldestEngine,
    CompactionEngine,
    FloorsEngine,
    Protocol,
):
    """The operations of the native engine that the disk tier and its components use."""

    def take_commit(self, bytes_max: int) -> tuple[int, Buffers, int, int] | None:
        """Take about ``bytes_max`` of unwritten appends, or return None if there are none.

        Return the first position, the bytes, the end position, and the commit number to pass to
        ``Listener.synced`` once they are durable.
        """

    def end_tick(self, now_ns: int) -> object:
        """Make all appends available to ``take_commit``."""

    def set_disk_full(self, is_full: bool) -> None:
        """Set whether publishes are rejected because the disk is full."""

    def needs_queue_format(self) -> bool:
        """Return True once the log has a delay, purge or redrive."""

    def needs_header_format(self) -> bool:
        """Return True once the log has a dead letter above the header limits."""

    def end_chunk(self) -> None:
        """Close the current memory chunk so that it can be evicted before it is full."""

    def tail_lsn(self) -> int:
        """Return the first log position that is still in memory."""

    def add_downtime(self, start_ns: int, end_ns: int) -> None:
        """Exclude a downtime interval from retention. It must be later than all others."""

    def sweep(self, now_ns: int) -> bool:
        """Expire messages and purge topics past their grace period. Return True if work remains."""


class Listener(Protocol):
    """The client listener, which holds acknowledgements until their data is synced."""

    def synced(self, end_lsn: int, mark: int) -> None:
        """Report that the log is synced up to ``end_lsn``, releasing waiting acknowledgements.

        ``mark`` is the engine's number for the newest synced commit.
        """

    def use_disk(
        self, wake_committer: Callable[[], None], read_disk: Callable[[Want, PageCallback], None]
    ) -> None:
        """Register the functions that trigger a commit and read evicted messages."""


class MakeRoom(Protocol):
    """A callback that asks the cloud tier to free disk space."""

    def __call__(self, *, ahead_bytes: int = 0) -> None:
        """Upload the oldest window early, or as many windows as will free ``ahead_bytes``."""


class Source:
    """Supplies the committer with the engine's unwritten appends. Runs on its thread."""

    def __init__(self, engine: Engine, ahead: WriteAhead) -> None:
        self._engine = engine
        self._ahead = ahead

    def take_commit(self, bytes_max: int) -> Commit | None:
        """Take about ``bytes_max`` of unwritten appends, or return None if there are none."""
        taken = self._engine.take_commit(bytes_max)
        if taken is None:
            return None
        return Commit(*taken)

    def follow(self, signal: CommitSignal, bytes_max: int, timeout_s: float) -> Commit | None:
        """Journal small commits in native code. Return the first one that does not fit.

        Return None after ``timeout_s`` without a commit, or when ``signal.call`` interrupts the
        wait.
        """
        left = self._ahead.follow(self._engine, signal, bytes_max, timeout_s)
        return None if left is None else Commit(*left)


class DiskTier:
    """Owns the components of the disk tier, which callers use through its public attributes.

    Create it on the event loop after recovery (see ``open_tier``), then call ``start``.
    """

    def __init__(
        self,
        store: LogStore,
        ahead: WriteAhead,
        windows: Windows,
        engine: Engine,
        *,
        start: int,
        clock: Clock,
        now_ns: Callable[[], int],
        disk_bytes_max: int,
        memory_bytes_max: int,
        memory_age_s: float,
        seal_age_s: float,
        failed: Callable[[SprawlError], None],
        new_pruning: Callable[["DiskTier"], Pruning],
        subscriptions: Mapping[bytes, bytes],
        lost: Sequence[CorruptBytes] = (),
        catalogue: Catalogue | None = None,
    ) -> None:
        self.store: Final = store
        self.windows: Final = windows
        self.catalogue: Final = catalogue
        # The records of $sys.subscriptions at startup, by key.
        self.subscriptions: Final = subscriptions
        self.is_full = False
        self.settle_journal: Final = ahead.settle
        """Moves the journal's commits to the store. Call it on the committer thread."""
        self._start = start
        self._engine = engine
        self.clock = clock
        self.now_ns = now_ns
        self._loop = asyncio.get_running_loop()
        self._memory_age_s = memory_age_s
        self._seal_age_s = seal_age_s
        self._time_saved_at_ns = clock.monotonic_ns()
        self._is_saving_time = False
        # The end of each snapshot receiver's hold on the windows.
        self._pins_ns: dict[str, int] = {}
        self.is_backup_running: Callable[[], bool] = lambda: False
        """Set by the backup server. Windows must not change while it returns True."""
        self.copied_downtime_end_ns = 0
        """The end of the latest downtime interval that came with a snapshot."""
        self._listener: Listener | None = None
        self._on_progress: Callable[[], None] | None = None
        self._make_room: MakeRoom | None = None
        self._forecast_bytes: Callable[[], float] = lambda: 0.0
        self._compaction: asyncio.Task[int] | None = None
        self._early_maintenance: asyncio.Task[None] | None = None

        self.pool: Final = DiskPool()
        run = self.pool.run
        locator = PartitionLocator(engine, catalogue)
        find_cold = None if catalogue is None else locator.find_cloud_range
        self.committer: Final = Committer(
            store,
            ahead,
            Source(engine, ahead),
            clock=clock,
            on_durable=self._on_durable,
            on_full=self._on_full,
            on_failed=failed,
        )
        # Everything that the engine holds after recovery came from disk.
        self.synced: Final = SyncProgress(engine.head_lsn())

        self.corruption: Final = CorruptionRegistry(windows, engine.is_known)
        for found in lost:
            self.corruption.record_unindexed(found.lsn, found.claim, found.why)
        self.pruning: Final[Pruning] = new_pruning(self)
        self.scrubber: Final = Scrubber(
            store,
            windows,
            self.committer,
            run=run,
            corruption=self.corruption,
            is_pruned=self.pruning.is_pruned,
        )
        self.index_repair: Final = IndexRepair(self.scrubber, run)

        self.maintenance: Final[LogMaintenance] = LogMaintenance(
            store,
            windows,
            engine,
            self.committer,
            run=run,
            seal=lambda: self.sealer.seal_now(),  # noqa: PLW0108 - created below
            repair_index=self.index_repair.rebuild,
            now_ns=now_ns,
            is_pinned=self._is_being_copied,
            keeps_corrupt=lambda: self.replica.is_replica,
            pruning=self.pruning,
            bytes_max=disk_bytes_max,
            cold_ranges=None if catalogue is None else locator.cloud_spans,
        )
        self.replica: Final[ReplicaStatus] = ReplicaStatus(
            store, self.maintenance.put_states, has_cloud=catalogue is not None
        )
        self.sealer: Final[WindowSealer] = WindowSealer(
            windows,
            engine,
            self.committer,
            self.pool,
            sealed_lsn=windows.all[-1].end_lsn if windows.all else store.cut_lsn(),
            window_bytes=min(WINDOW_BYTES, memory_bytes_max // _WINDOWS_IN_MEMORY_MIN),
            clock=clock,
            manifests=self._new_manifest_applier(),
            wait_synced=self.synced.wait,
            rebuild_index=self.index_repair.rebuild,
            time_state=self._time_state,
            on_sealed=self._on_sealed,
            on_failed=failed,
        )

        self.floors: Final = SlotFloors(self, engine, failed)
        self.reclaimer: Final = SpaceReclaimer(self)

        self.batch_repair: Final[BatchRepair] = BatchRepair(
            self, engine, locator.slot, locator.is_uploaded
        )
        self.scrubber.repair_unindexed = self.batch_repair.repair_unindexed
        self.reader: Final = PageReader(
            store,
            windows,
            self.pool,
            find_cold=find_cold,
            fetch_pruned=self.pruning.fetch_parts,
            report_corruption=self.corruption.note,
            rebuild_index=self.index_repair.rebuild,
            is_unrepairable=self.scrubber.is_unrepairable,
            batch_repair=self.batch_repair,
        )
        self.lookups: Final = LogLookups(
            store,
            windows,
            self.index_repair,
            run=run,
            fetch_pruned=self.pruning.fetch_entries,
            repair_entry=self.batch_repair.repair_entry,
        )
        self.oldest_times: Final = OldestTimes(
            windows,
            engine,
            clock=clock,
            run=run,
            repair_index=self.index_repair.rebuild,
            read=self.reader.page,
        )
        self.window_rewriter: Final = WindowRewriter(
            store, windows, engine, self.maintenance, self.replica, run=run, now_ns=now_ns
        )
        self.compactor: Final[Compactor] = Compactor(
            store,
            engine,
            self.window_rewriter if catalogue is None else None,
            read=self.reader.page,
            run=run,
            put_states=self.maintenance.put_states,
            now_ns=now_ns,
        )

    def _new_manifest_applier(self) -> ManifestApplier | None:
        if self.catalogue is None:
            return None
        return ManifestApplier(
            self.store,
            self.windows,
            self.catalogue,
            self.maintenance,
            self.replica,
            run=self.pool.run,
            skip_spans=self._engine.skip_cold_ranges,
            is_sparse=self._engine.is_sparse,
        )

    # --- Lifecycle ---

    def start(self, listener: Listener) -> None:
        """Connect the client listener and start the committer."""
        self._listener = listener
        listener.use_disk(self.committer.wake, self.reader.read)
        self.committer.start()

    def watch_progress(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` after every append and after every sync."""
        assert self._listener is not None, "the disk tier has not been started"

        def wake() -> None:
            self.committer.wake()
            callback()

        self._listener.use_disk(wake, self.reader.read)
        self._on_progress = callback

    def use_cloud(self, read_cloud: ReadCloud, make_room: MakeRoom) -> None:
        """Connect the cloud tier. ``make_room`` is called every second near the size limit."""
        self.reader.use_cloud(read_cloud)
        self._make_room = make_room

    def use_forecast(self, forecast_bytes: Callable[[], float]) -> None:
        """Set the forecast of extra incoming bytes, for which the cloud tier frees space early."""
        self._forecast_bytes = forecast_bytes

    async def stop(self) -> bool:
        """Commit pending data and close the store. Return False if the shutdown was not clean.

        The caller must have stopped appending.
        """
        for task in (self._compaction, self._early_maintenance):
            if task is not None:
                task.cancel()
        self.floors.cancel()
        self.sealer.cancel()
        self.reader.cancel()
        # The listener may have deferred the commit of its last appends.
        self._engine.end_tick(self.now_ns())
        while lows := self._engine.take_start_offsets(START_OFFSETS_TAKEN_MAX):
            self.committer.submit((), lambda: None, state=start_offset_states(lows))
        is_drained = await self.committer.stop()
        if is_drained:
            is_drained = await self.pool.run(self._mark_clean_shutdown)
        self.pool.shutdown(wait=True, cancel_futures=True)
        self.store.close()
        return is_drained

    def _mark_clean_shutdown(self) -> bool:
        """Write the clean-shutdown marker. Return False if the write fails."""
        try:
            end_lsn = log_end(self.store, self.windows.all)
            states = start_state(self._start, end_lsn) | self._time_state()
            if needed := self._needed_format():
                states |= self.store.raised_format(needed)
            self.store.state_put(states)
        except SprawlError as error:
            _log.warning("failed to record the clean shutdown: %s", error)
            return False
        return True

    def _needed_format(self) -> int:
        """Return the lowest log format that describes the stored messages, or 0 for any."""
        if self._engine.needs_header_format():
            return FORMAT_EXTRA_HEADERS
        return FORMAT_QUEUES if self._engine.needs_queue_format() else 0

    # --- Periodic and requested work ---

    async def tick(self) -> None:
        """Persist node time, seal by age and evict old data from memory. Call every second."""
        if self._listener is None:
            return
        is_due = self.clock.monotonic_ns() - self._time_saved_at_ns >= TIME_NOTE_S * SECOND_NS
        # Queue at most one write, because the disk may stay full for days.
        if is_due and not self._is_saving_time:
            self._time_saved_at_ns, self._is_saving_time = self.clock.monotonic_ns(), True
            self.committer.submit((), self._on_time_saved, state=self._time_state())
        if self.sealer.seal_if_older(self._seal_age_s):
            # Chunks are evicted whole. Under light traffic an open chunk would pin old messages.
            self._engine.end_chunk()
        await self.maintenance.age_out(self.now_ns() - int(self._memory_age_s * SECOND_NS))

    async def maintain(self) -> None:
        """Apply retention, reclaim obsolete space and enforce the size limit. Call every second."""
        if self._listener is None:
            return
        await self.maintenance.step()
        if needed := self._needed_format():
            await self._raise_format(needed)
        if self._make_room is None:
            return
        if self.maintenance.state != "ok":
            # Upload the oldest windows early. Only evicted windows qualify. If one is already
            # waiting, sealing again would only produce many small windows, each a separate upload.
            if not self.windows.all or self.windows.all[0].end_lsn > self._engine.tail_lsn():
                self.sealer.seal_now()
                await self.maintenance.age_out(_END_OF_TIME_NS)
            self._make_room()
        elif (short_bytes := self.maintenance.short_bytes(self._forecast_bytes())) >= 0:
            self._make_room(ahead_bytes=short_bytes + 1)

    def _maintain_early(self) -> None:
        """Start a maintenance round now. Errors are only logged: the periodic round retries."""
        if self._early_maintenance is None or self._early_maintenance.done():
            self._early_maintenance = self._loop.create_task(self.maintain(), name="log.bound")
            self._early_maintenance.add_done_callback(_log_failure)

    async def save_start_offsets(self) -> None:
        """Persist the log start offsets that retention has raised, and wait for the sync."""
        await self.maintenance.save_start_offsets()

    async def evict_memory(self) -> None:
        """Seal all current messages into indexed log windows and evict them from memory.

        With concurrent publishes, the last window ends inside the next memory chunk. A second pass
        closes that chunk too and waits for the window that holds the rest of it.
        """
        await self.maintenance.age_out(_END_OF_TIME_NS)
        for _ in range(2):
            # The chunk that was open ends below the current head.
            await self.synced.wait(self._engine.head_lsn())
            await self.sealer.seal_synced()
            await self.maintenance.age_out(_END_OF_TIME_NS)

    async def compact(self, timeout_s: float) -> bool:
        """Compact keys, apply retention and clean windows. Return False if still running after ``timeout_s``.

        Raise Conflict if a compaction is already in progress.
        """
        if self._compaction is not None and not self._compaction.done():
            raise Conflict("compaction already in progress", code="operation_in_progress")
        task = self._compaction = self._loop.create_task(self._compact(), name="log.compact")
        await asyncio.wait({task}, timeout=timeout_s)
        if not task.done():
            task.add_done_callback(_log_failure)
            return False
        task.result()
        return True

    async def _compact(self) -> int:
        await self.sealer.seal_synced()
        dropped = await self.maintenance.step(full_scan=True)
        if self.catalogue is None and self.compactor.partitions():
            await self.evict_memory()
        await self.compactor.compact(is_requested=True)
        return dropped

    async def add_downtime(self, start_ns: int, end_ns: int) -> None:
        """Persist a downtime interval that must not count towards message retention.

        Call this before the node's clock jumps from ``start_ns`` to ``end_ns``.
        """
        self._engine.add_downtime(start_ns, end_ns)
        await self.maintenance.put_states(time_state(end_ns, self._engine.downtime()))

    async def note_slots(self, is_sharded: bool = False) -> None:
        """Raise the stored format version before writing per-slot subscription records.

        ``is_sharded`` selects the newer format, for subscriptions whose progress is split across
        their partitions' slots. Older versions would silently ignore those records.
        """
        await self._raise_format(FORMAT_SHARDED if is_sharded else FORMAT_IN_SLOTS)

    async def _raise_format(self, number: int) -> None:
        if raised := await self.pool.run(partial(self.store.raised_format, number)):
            await self.maintenance.put_states(raised)

    def pin(self, receiver: str, seconds: int) -> None:
        """Suspend the deletion and cleaning of windows for a snapshot, unless space runs low."""
        self._pins_ns[receiver] = self.clock.monotonic_ns() + seconds * SECOND_NS

    # --- Status ---

    @property
    def is_stuck(self) -> bool:
        """Whether the disk is full, nearly full or has stopped syncing. Poll this every second."""
        is_stalled = self.synced.check_stalled(self._engine.head_lsn())
        return self.is_full or self.maintenance.is_out_of_space or is_stalled

    def stats(self) -> DiskStats:
        """Return the current statistics of the disk tier."""
        stats, windows, pruning = self.committer.stats, self.windows.all, self.pruning.stats()
        tail_lsn = self._engine.tail_lsn()
        evicted = [w for w in windows if w.first_lsn < tail_lsn and w.batches]
        return DiskStats(
            path=str(self.store.path),
            state=self.state,
            used_bytes=self.maintenance.used_bytes,
            bytes_max=self.maintenance.bytes_max,
            cleaned_bytes=sum(
                self.reclaimer.freed_bytes(w) for w in windows if w.end_lsn <= tail_lsn
            ),
            windows_count=len(windows),
            # Without windows, the log starts at the first position in memory.
            first_lsn=windows[0].first_lsn if windows else tail_lsn,
            oldest_ns=min((w.oldest_ns for w in evicted), default=0),
            newest_ns=max((w.newest_ns for w in evicted), default=0),
            oldest_reader_age_ns=self.store.oldest_reader_age_ns(),
            commits=stats.commits,
            commit_bytes=stats.log_bytes,
            commit_full=stats.full,
            commit_counts=tuple(stats.seconds_log2),
            commit_sum_ns=stats.sum_ns,
            scrubbed_bytes=self.scrubber.bytes,
            corrupt=self.corruption.listed,
            corrupt_count=self.corruption.count,
            rebuilt_count=self.scrubber.rebuilt_count,
            dropped_windows=self.maintenance.dropped_windows,
            cleaned_windows=self.maintenance.cleaned_windows,
            shed_bytes=pruning.shed_bytes,
            lacking_slots=pruning.lacking_slots,
            borrowed_bytes=pruning.borrowed_bytes,
        )

    @property
    def state(self) -> str:
        """The ``state`` of ``stats``, without its scan of all windows."""
        if self.is_full:
            return "full"
        state = self.maintenance.state
        return "damaged" if state == "ok" and self.corruption.count else state

    # --- Callbacks of the components ---

    def _on_durable(self, end_lsn: int, mark: int) -> None:
        assert self._listener is not None
        self._listener.synced(end_lsn, mark)
        self.synced.advance(end_lsn)
        if self._on_progress is not None:
            self._on_progress()
        self.synced.wake_waiters()
        self.sealer.seal_if_full()
        if end_lsn >= self.maintenance.next_check_lsn:
            self._maintain_early()

    def _on_sealed(self) -> None:
        if self.maintenance.state == "refusing":
            # Dropping or uploading the new window may free space.
            self._maintain_early()

    def _on_full(self, is_full: bool) -> None:
        self.is_full = is_full
        self._engine.set_disk_full(is_full)
        if is_full:
            _log.error("the disk is full: publishes are rejected with 507, reads continue")
        else:
            _log.warning("the disk has space again: accepting publishes")

    def _on_time_saved(self) -> None:
        self._is_saving_time = False

    def _is_being_copied(self) -> bool:
        is_pinned = self.clock.monotonic_ns() < max(self._pins_ns.values(), default=0)
        return is_pinned or self.is_backup_running()

    def _time_state(self) -> dict[bytes, bytes]:
        return time_state(self.now_ns(), self._engine.downtime())


def _log_failure(task: "asyncio.Task[int] | asyncio.Task[None]") -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("%s failed: %s", task.get_name(), error, exc_info=error)
