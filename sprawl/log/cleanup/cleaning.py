"""Free space by rewriting reclaimable windows, which are mostly obsolete.

A batch is shortened if some of its records are settled, and is otherwise kept or removed whole. Kept
batches retain their positions, and are verified before anything is removed. Removed ranges get
explicit markers, so an unmarked hole still means corruption.

Without cleaning, one live message would keep all later windows on disk. Appending the live batches
again would break the rule that offsets ascend with log positions, and a separate list of holes
could disagree with the log after a crash.
"""

import asyncio
import contextlib
import logging
import sys
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from msgspec import Struct

from sprawl._native import Engine, TtlIndex, retained_run_bytes
from sprawl.common.model import ALL_SLOTS, merge_ranges
from sprawl.common.native_types import ResizedBatch
from sprawl.errors import DiskFull, LogDamaged, Unavailable
from sprawl.limits import (
    CHUNK_BYTES,
    CLEAN_PAUSE_BYTES,
    CLEAN_PAUSE_ROUNDS_MAX,
    CLEAN_RECENT_WINDOWS,
    CLEAN_VALUES_MAX,
    CLEANED_BYTES_MIN,
    CLEANED_FULL_SHARE,
    CLEANED_RUN_BYTES,
    CLEANED_SETTLED_SHARE,
    CLEANED_SHARE,
    CLEANED_URGENT_PERCENT,
    DISK_CLEAN_PERCENT,
    DISK_REJECT_PERCENT,
    LOG_READ_BYTES_MAX,
    LOG_SCAN_BYTES,
    RETIRE_BATCHES_MAX,
)
from sprawl.log.checkpoint.records import cleaned_state, internal_offset_states, slot_states
from sprawl.log.cleanup.disk_limit import DiskLimit
from sprawl.log.cleanup.settled import (
    WindowUsage,
    find_settled_batches,
    measure_usage,
    shorten_batches,
)
from sprawl.log.cleanup.settled_samples import SettledSamples
from sprawl.log.index.builder import build_live_index, prune_state_key, stale_index_keys
from sprawl.log.index.summaries import load_summary
from sprawl.log.index.window_list import WindowGroup
from sprawl.log.index.windows import (
    IndexCorrupted,
    Window,
    Windows,
    reporting_index_corruption,
    window_of,
)
from sprawl.log.open_log import OpenLog
from sprawl.log.pruning import Pruning
from sprawl.log.seal.sealer import WindowSealer
from sprawl.log.store.index_store import Section
from sprawl.log.store.log_store import CleaningWrites, LogStore
from sprawl.log.store.payloads import LogBytes, PayloadStore, Range
from sprawl.log.store.summary_store import summary_prefix

_log: Final = logging.getLogger("sprawl.log")
# A full scan for the disk limit leaves groups with fewer obsolete bytes to the periodic scan.
_SKIPPED_OBSOLETE_PERCENT: Final = 2
_SYNC_TIMEOUT_S: Final = 2.0


class Reclaimable(Struct, frozen=True):
    """A window that is worth cleaning, and the ranges of whole batches to keep in it."""

    window: Window
    kept: Sequence[Range]
    replaced: Mapping[int, bytes] = {}
    """Entries outside ``kept`` that are shortened or emptied, by position."""
    resized: Sequence[ResizedBatch] = ()
    """The old and new sizes of the ``replaced`` entries, for their partitions' totals."""


class WindowCleaner:
    """Cleans the windows of one log. ``LogMaintenance`` serializes the calls."""

    def __init__(
        self, log: OpenLog, limit: DiskLimit, sealer: WindowSealer, pruning: Pruning
    ) -> None:
        self.cleaned_windows = 0
        self.rewritten_bytes = 0
        """The size of the entries that cleaning and compaction have copied."""
        self._log: Final = log
        self._windows: Final = log.windows
        self._disk_limit: Final = limit
        self._sealer: Final = sealer
        self._pruning: Final = pruning
        self._planner: Final = _CleaningPlanner(log.store, log.windows, log.engine)
        self._scan: Final = _ReclaimableScan(log.store, log.windows, log.engine, self._planner)
        # Jobs are usually settled in the newest windows, which a long pass reaches too late.
        self._recent_scan: Final = _ReclaimableScan(
            log.store, log.windows, log.engine, self._planner
        )
        # The version of the settled ranges and the end of the sealed log, when that scan last began.
        self._recent_scan_state = 0, 0
        # The end of the sealed log at the last full scan.
        self._last_full_scan_lsn: int | None = None

    def is_full_scan_due(self) -> bool:
        """Return True if the log has grown enough to justify another scan of all windows."""
        reserve = self._disk_limit.bytes_max * (100 - DISK_REJECT_PERCENT) // 100
        return (
            self._last_full_scan_lsn is None
            or self._sealed_lsn() - self._last_full_scan_lsn >= reserve
        )

    async def clean(
        self, *, full_scan: bool, skipped_bytes: int = 0, skips_live_groups: bool = False
    ) -> None:
        """Clean the reclaimable windows among all windows, or among the next few.

        Unless this is a full scan or space is low, it skips the windows that start in the first
        ``skipped_bytes`` of the log. Nothing is cleaned with a cloud tier, which will upload the
        windows soon. Raises IndexCorrupted.
        """
        log, limit = self._log, self._disk_limit
        if log.has_cloud or not self._windows.all:
            return
        if full_scan:
            # The log may have filled since the last round, and the next full scan is far off.
            self._planner.is_urgent = await limit.measure_percent() >= DISK_CLEAN_PERCENT
        else:
            self._planner.is_urgent = 100 * limit.used_bytes >= DISK_CLEAN_PERCENT * limit.bytes_max
        is_full = 100 * limit.used_bytes >= DISK_REJECT_PERCENT * limit.bytes_max
        self._planner.sufficient_bytes = (
            limit.bytes_max // CLEANED_FULL_SHARE if is_full else sys.maxsize
        )
        if full_scan:
            self._scan.restart()
            self._last_full_scan_lsn = self._sealed_lsn()
        else:
            await self._clean_recent_windows()
            if not self._planner.is_urgent:
                if self._scan.pause_rounds:
                    self._scan.pause_rounds -= 1
                    return
                self._scan.skip_to(self._windows.all[0].first_lsn + skipped_bytes)
        values_max = sys.maxsize if full_scan else CLEAN_VALUES_MAX
        await self._run_scan(self._scan, values_max, skips_live_groups=skips_live_groups)

    async def _clean_recent_windows(self) -> None:
        state = self._log.engine.settled.version(), self._sealed_lsn()
        if self._recent_scan.is_at_start:
            if not state[0] or state == self._recent_scan_state:
                return
            self._recent_scan_state = state
        self._recent_scan.skip_to(self._windows.all[-CLEAN_RECENT_WINDOWS:][0].first_lsn)
        await self._run_scan(self._recent_scan, CLEAN_VALUES_MAX)

    async def _run_scan(
        self, scan: _ReclaimableScan, values_max: int, *, skips_live_groups: bool = False
    ) -> None:
        end_lsn = self._sealed_lsn()
        scan.begin_round()
        find = partial(scan.find, values_max, skips_live_groups=skips_live_groups)
        while (window := await self._log.pool.run(find)) is not None:
            if window.first_lsn >= end_lsn:
                # Following new windows could keep this round from ever finishing.
                scan.restart()
                return
            cleaned_count = self.cleaned_windows
            if not await self.clean_window(window):
                return
            if self.cleaned_windows > cleaned_count:
                scan.note_cleaned()

    async def clean_window(self, window: Window, *, is_forced: bool = False) -> bool:
        """Clean a window if that frees enough space, or in any case if ``is_forced``.

        Return False if a snapshot transfer, a backup or a full disk prevents cleaning for now.
        Raises IndexCorrupted.
        """
        log = self._log
        if self._disk_limit.are_windows_frozen():
            return False
        try:
            async with self.keeping_live_batches(window):
                if await log.pool.run(partial(self._planner.has_settled_in_memory, window)):
                    # The window's last chunk may reach into the next one.
                    await self._sealer.evict_sealed(end_lsn=window.end_lsn + CHUNK_BYTES)
                # Batches that have since fallen below the log start offset were not refilled.
                found = await log.pool.run(partial(self._planner.plan, window, is_forced=is_forced))
                return found is None or await self._clean_unless_changed(found)
        except IndexCorrupted:
            raise
        except (Unavailable, LogDamaged) as error:
            _log.debug("cleaning of window %d postponed: %s", window.first_lsn, error.detail)
        return not is_forced

    def is_excluded(self, window: Window) -> bool:
        """Return whether a window is never cleaned, because it is corrupt."""
        return window.first_lsn in self._planner.excluded_lsns

    @contextlib.asynccontextmanager
    async def keeping_live_batches(self, window: Window) -> AsyncIterator[None]:
        """Keep all live batches in ``window``, because its new index is built from its bytes."""
        async with self._windows.entries_lock:
            await self._pruning.refill(window, ALL_SLOTS)
            yield

    async def rewrite(self, reclaimable: Reclaimable) -> None:
        """Clean an evicted window inside ``LogMaintenance.exclusive``, and update the totals.

        Raises LogDamaged, or Unavailable to retry later.
        """
        await self._save_removals(reclaimable)
        async with self._windows.rewriting:
            if (
                self._disk_limit.are_windows_frozen()
                or reclaimable.window not in self._windows
                or not await self._write_cleaned_window(reclaimable)
            ):
                raise Unavailable(
                    "a window is being copied or changed, or the disk is full", retry_after_s=1
                )

    async def _save_removals(self, reclaimable: Reclaimable) -> None:
        """Make the start offsets and the settled ranges that justify a rewrite survive a crash."""
        log = self._log
        await log.checkpointer.save_start_offsets()
        if reclaimable.resized and log.engine.settled.version():
            try:
                # On a full disk, the commit waits for the space that this round has yet to free.
                async with asyncio.timeout(_SYNC_TIMEOUT_S):
                    await log.synced.wait(log.engine.head_lsn())
            except TimeoutError as error:
                raise Unavailable("the log is not synced yet", retry_after_s=1) from error

    async def _clean_unless_changed(self, reclaimable: Reclaimable) -> bool:
        """Remove a window's obsolete batches, unless it has changed since it was scanned.

        Return False if a snapshot transfer, a backup or a full disk prevents cleaning for now.
        """
        window = reclaimable.window
        await self._save_removals(reclaimable)
        async with self._windows.rewriting:
            if self._disk_limit.are_windows_frozen():
                return False
            if window not in self._windows:
                return True
            try:
                return await self._write_cleaned_window(reclaimable)
            except IndexCorrupted:
                raise
            except LogDamaged as error:
                self._planner.exclude(window, error)
                return True

    async def _write_cleaned_window(self, reclaimable: Reclaimable) -> bool:
        """Rewrite a window. Return False if the disk is too full for that. Raises LogDamaged."""
        log, window = self._log, reclaimable.window
        dedup = await log.checkpointer.dedup_checkpoint(window)
        read_ttls = partial(self._windows.ttls, window)
        before = await log.pool.run(read_ttls) if reclaimable.resized else None
        try:
            cleaning, cleaned = await log.pool.run(partial(stage_cleaning, log.store, reclaimable))
            is_written = await log.committer.clean_window(replace(cleaning, dedup_checkpoint=dedup))
        except DiskFull:
            is_written = False
        if not is_written:
            # If the disk stays full, the next commit reports it.
            _log.debug("window not cleaned: no space", extra={"lsn": window.first_lsn})
            return False
        self._windows.replace(window, cleaned)
        self._pruning.forget_window(cleaned)
        self.cleaned_windows += 1
        self.rewritten_bytes += cleaned.end_lsn - cleaned.first_lsn - cleaned.cleaned_bytes
        if before is not None:
            after, resized = await log.pool.run(read_ttls), reclaimable.resized
            for at in range(0, len(resized), RETIRE_BATCHES_MAX):
                log.engine.windows.recount_stored(
                    resized[at : at + RETIRE_BATCHES_MAX], before, after
                )
                await asyncio.sleep(0)
        _log.debug("window cleaned", extra={"lsn": window.first_lsn, "end_lsn": window.end_lsn})
        return True

    def _sealed_lsn(self) -> int:
        return self._windows.all[-1].end_lsn if self._windows.all else 0


class _CleaningPlanner:
    """Decides whether a window is worth cleaning, and what stays in it. Runs on pool threads."""

    def __init__(self, store: LogStore, windows: Windows, engine: Engine) -> None:
        self.is_urgent = False
        """Whether space is so low that a window is worth rewriting although most of it is live."""
        self.sufficient_bytes = sys.maxsize
        """The gain for which a window is rewritten however much of it is live."""
        self.excluded_lsns: Final[set[int]] = set()
        self._payloads: Final = store.payloads
        self._windows: Final = windows
        self._engine: Final = engine
        self.samples: Final = SettledSamples(store.payloads, windows, engine)
        # The windows whose batches shrank less than estimated: that estimate, and the real size.
        self._real_sizes: Final[dict[int, tuple[int, int]]] = {}

    def exclude(self, window: Window, error: LogDamaged) -> None:
        """Leave a corrupt window alone until the node restarts. Parts of it may be readable."""
        _log.warning("cannot clean window %d: %s", window.first_lsn, error.detail)
        self.excluded_lsns.add(window.first_lsn)

    def live_bytes_max(self, stored_bytes: int, *, has_settled: bool) -> float:
        """Return how much of a window may stay for a rewrite to be worthwhile."""
        share = CLEANED_SETTLED_SHARE if has_settled else CLEANED_SHARE
        live_max = CLEANED_URGENT_PERCENT / 100 if self.is_urgent else 1 / share
        return max(live_max * stored_bytes, stored_bytes - self.sufficient_bytes)

    def is_worthwhile(
        self, live_bytes: int, runs_count: int, stored_bytes: int, *, has_settled: bool
    ) -> bool:
        """Return whether to rewrite a window whose live batches form ``runs_count`` ranges."""
        bytes_max = self.live_bytes_max(stored_bytes, has_settled=has_settled)
        return (
            live_bytes + CLEANED_RUN_BYTES * runs_count <= bytes_max
            and stored_bytes - live_bytes >= CLEANED_BYTES_MIN
        )

    def seems_worthwhile(self, window: Window, usage: WindowUsage) -> bool:
        """Estimate whether to rewrite a window. It is sampled if the sizes of its records decide."""

        def is_worthwhile(excess_bytes: int) -> bool:
            has_settled = usage.settled_bytes + usage.estimated_bytes > 0
            live_bytes = usage.live_bytes - excess_bytes
            return self.is_worthwhile(live_bytes, 0, usage.stored_bytes, has_settled=has_settled)

        if is_worthwhile(0):
            return True
        if not is_worthwhile(usage.estimated_bytes):
            return False
        self.samples.update(window, usage)
        return is_worthwhile(self.samples.excess_bytes(window))

    def has_settled_in_memory(self, window: Window) -> bool:
        """Return whether cleaning a window may depend on evicting it. Raises IndexCorrupted."""
        engine, windows = self._engine, self._windows
        if window.end_lsn <= engine.storage.tail_lsn() or not engine.settled.version():
            return False
        with reporting_index_corruption(window):
            usage = measure_usage(engine, windows.partition_values(window), windows.ttls(window))
        return usage.settled_bytes > 0

    def plan(self, window: Window, *, is_forced: bool) -> Reclaimable | None:
        """Return the rewrite of a window, unless it would free too little. Raises IndexCorrupted."""
        lengths: dict[int, int] = {}
        stored_bytes = 0
        with reporting_index_corruption(window):
            for value in self._windows.partition_values(window):
                ranges, size = self._engine.windows.kept_ranges(value)
                lengths.update((window.first_lsn + lsn, length) for lsn, length in ranges)
                stored_bytes += size
            settled = find_settled_batches(self._windows, self._engine, window)
            # Batches that are missing from a corrupt index would look obsolete.
            self._windows.verify_window_index(window)
        remaining = lengths | {one.lsn: one.size.new_length for one in settled}
        runs_count = len(merge_adjacent((at, at + size) for at, size in remaining.items() if size))

        def is_worthwhile(live_bytes: int) -> bool:
            return is_forced or self.is_worthwhile(
                live_bytes, runs_count, stored_bytes, has_settled=bool(settled)
            )

        estimate = sum(remaining.values())
        known = self._real_sizes.get(window.first_lsn)
        sampled = estimate - self.samples.excess_bytes(window)
        if not is_worthwhile(known[1] if known and known[0] == estimate else sampled):
            return None
        replaced, resized = {}, []
        try:
            for lsn, data, sizes in shorten_batches(self._payloads, settled):
                lengths.pop(lsn, None)
                replaced[lsn] = data
                resized.append(sizes)
        except LogDamaged as error:
            self.exclude(window, error)
            return None
        live_bytes = sum(lengths.values()) + sum(map(len, replaced.values()))
        if not is_worthwhile(live_bytes):
            self._real_sizes[window.first_lsn] = estimate, live_bytes
            return None
        self._real_sizes.pop(window.first_lsn, None)
        self.samples.forget(window)
        kept = merge_adjacent((lsn, lsn + length) for lsn, length in lengths.items())
        return Reclaimable(window, kept, replaced, resized)


class _ReclaimableScan:
    """Incrementally finds the windows that are worth cleaning. Runs on pool threads."""

    def __init__(
        self, store: LogStore, windows: Windows, engine: Engine, planner: _CleaningPlanner
    ) -> None:
        self.pause_rounds = 0
        """The rounds to skip before the next pass, unless space is low."""
        # The index and sample bytes read since the start of the pass or its last cleaned window.
        self._bytes_read = 0
        self._index: Final = store.index
        self._state: Final = store.state
        self._windows: Final = windows
        self._engine: Final = engine
        self._next_lsn = 0
        self._values_read = 0
        self._planner: Final = planner

    @property
    def is_at_start(self) -> bool:
        """Whether no pass is in progress."""
        return self._next_lsn == 0

    def restart(self) -> None:
        """Restart the scan at the oldest window."""
        self._next_lsn = 0

    def begin_round(self) -> None:
        """Renew the budget of index values."""
        self._values_read = 0

    def note_cleaned(self) -> None:
        """Renew the budget, and shorten the next pause, because the pass is finding work."""
        self._values_read = self._bytes_read = 0

    def skip_to(self, lsn: int) -> None:
        """Leave the windows that start below ``lsn`` to the next pass."""
        self._next_lsn = max(self._next_lsn, lsn)

    def find(self, values_max: int, *, skips_live_groups: bool = False) -> Window | None:
        """Return the next reclaimable window.

        Return None at the end of a pass, or once the round has read ``values_max`` index values.
        After IndexCorrupted, the corrupt window is skipped for the rest of the pass.
        """
        for window in self._remaining_windows(skips_live_groups=skips_live_groups):
            if window.first_lsn < self._next_lsn or window.first_lsn in self._planner.excluded_lsns:
                continue
            if self._values_read >= values_max:
                return None
            self._next_lsn = window.end_lsn
            with reporting_index_corruption(window):
                if self._is_reclaimable(window) or (
                    self._skip_expired(window) and self._is_reclaimable(window)
                ):
                    return window
        self.pause_rounds = min(self._bytes_read // CLEAN_PAUSE_BYTES, CLEAN_PAUSE_ROUNDS_MAX)
        self._next_lsn = self._bytes_read = 0
        return None

    def _remaining_windows(self, *, skips_live_groups: bool) -> Iterator[Window]:
        for part in self._windows.parts(self._next_lsn):
            if isinstance(part, Window):
                yield part
            elif not (skips_live_groups and self._is_live(part)):
                yield from part.windows

    def _is_live(self, group: WindowGroup) -> bool:
        """Return whether a group's summary shows that cleaning would free almost nothing."""
        try:
            keys = self._state.names(summary_prefix(group.first_lsn, group.end_lsn))
            totals = load_summary(self._state, keys).totals
        except LogDamaged:
            return False
        if totals is None or totals.ttls:
            return False
        stored_bytes = group.end_lsn - group.first_lsn - group.cleaned_bytes
        sufficient_bytes = self._planner.sufficient_bytes
        bytes_max = min(stored_bytes * _SKIPPED_OBSOLETE_PERCENT // 100, sufficient_bytes)
        return stored_bytes - retained_run_bytes(self._engine, totals.runs) < bytes_max

    def _skip_expired(self, window: Window) -> bool:
        """If most of a window has expired, advance log start offsets and return True.

        This is deferred until it frees space, because readers see skipped offsets as a gap.
        """
        if not (expiries := list(self._read_section(window, Section.EXPIRIES))):
            return False
        ttls, live_bytes = TtlIndex(expiries), 0
        for value in self._read_section(window, Section.PARTITIONS):
            start: int | None = 0
            while start is not None:
                size, start = self._engine.windows.live_bytes(value, ttls, start)
                live_bytes += size
                if live_bytes * CLEANED_SHARE > window.end_lsn - window.first_lsn:
                    return False
        skip_expired_batches(self._windows, self._engine, window)
        return True

    def _read_section(self, window: Window, section: Section) -> Iterator[bytes]:
        """Yield the values of an index section, and count them towards the limit of ``find``."""
        for value in self._index.values(window.first_lsn, section):
            self._values_read += 1
            self._bytes_read += len(value)
            yield value

    def _is_reclaimable(self, window: Window) -> bool:
        """Estimate from its index whether a window is worth cleaning."""
        has_ranges = bool(self._engine.settled.version())
        ttls = self._windows.ttls(window) if has_ranges else TtlIndex([])
        span = window.end_lsn - window.first_lsn
        bytes_max = self._planner.live_bytes_max(span, has_settled=has_ranges)
        usage = WindowUsage()
        for value in self._read_section(window, Section.PARTITIONS):
            usage = usage.plus(measure_usage(self._engine, [value], ttls))
            if usage.live_bytes - usage.estimated_bytes > bytes_max:
                return False
        samples = self._planner.samples
        batches_before, bytes_before = samples.batches_read, samples.bytes_read
        is_worthwhile = self._planner.seems_worthwhile(window, usage)
        self._values_read += samples.batches_read - batches_before
        self._bytes_read += samples.bytes_read - bytes_before
        return is_worthwhile


def skip_expired_batches(windows: Windows, engine: Engine, window: Window) -> None:
    """Advance log start offsets past a window's leading expired batches. Raises IndexCorrupted."""
    windows.verify_window_index(window)
    ttls = windows.ttls(window)
    for value in windows.partition_values(window):
        start: int | None = 0
        while start is not None:
            start = engine.windows.skip_expired_batches(value, ttls, start)


def stage_cleaning(store: LogStore, reclaimable: Reclaimable) -> tuple[CleaningWrites, Window]:
    """Copy a window's live batches. Return the writes that install them, and the new window.

    Blocks. Raises DiskFull, and LogDamaged if a batch that must be kept is corrupt.
    """
    window = reclaimable.window
    replaced = {lsn: data for lsn, data in reclaimable.replaced.items() if data}
    remaining = list(_read_kept(store.payloads, reclaimable.kept))
    remaining += [LogBytes(lsn, data) for lsn, data in replaced.items()]
    remaining.sort(key=lambda part: part.lsn)
    parts: list[bytes] = []
    removed: list[Range] = []
    at = window.first_lsn
    for part in (*remaining, LogBytes(window.end_lsn, b"")):
        if at < part.lsn:
            parts.append(bytes(part.lsn - at))
            removed.append((at, part.lsn))
        parts.append(part.data)
        at = part.lsn + len(part.data)
    header, index = build_live_index(store.state, window.first_lsn, parts, removed)
    cleaned_bytes = sum(end - start for start, end in removed)
    cleaning = CleaningWrites(
        checkpoint=slot_states(store, window) | internal_offset_states(store, window),
        index=index,
        stale_keys=stale_index_keys(store.index, window.first_lsn, index),
        final_states=cleaned_state(window.first_lsn, cleaned_bytes),
        final_deletes=[prune_state_key(window.first_lsn)],
        # Last, so that no other error leaves its file behind.
        rewrite=store.payloads.stage_cleaning(
            (window.first_lsn, window.end_lsn), removed, replaced
        ),
    )
    return cleaning, window_of(header, cleaned_bytes)


def _read_kept(payloads: PayloadStore, ranges: Sequence[Range]) -> Iterator[LogBytes]:
    """Yield the bytes of each range. Raises LogDamaged if any are absent."""
    reads: list[list[tuple[int, int]]] = [[]]
    size = 0
    for start, end in ranges:
        if size + end - start > LOG_READ_BYTES_MAX:
            reads.append([])
            size = 0
        reads[-1].append((start, end - start))
        size += end - start
    for read in reads:
        for (lsn, _), part in zip(read, payloads.read_ranges(read), strict=True):
            if not isinstance(part, bytes):
                raise LogDamaged(f"log positions {part.lsn} to {part.end_lsn} cannot be read")
            yield LogBytes(lsn, part)


def merge_adjacent(ranges: Iterable[Range]) -> list[Range]:
    """Sort ranges and merge adjacent ones, up to ``LOG_SCAN_BYTES`` each."""
    return merge_ranges(ranges, LOG_SCAN_BYTES)
