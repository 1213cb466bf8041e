"""Delete the oldest windows: because they are obsolete, they were uploaded, or the disk is full.

A window is deleted only after its checkpoint is synced. Live messages are dropped for space only if
their topics discard the oldest, and such drops are counted.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from msgspec import Struct

from sprawl._native import Engine
from sprawl.common.native_types import CloudSpan
from sprawl.errors import LogDamaged
from sprawl.limits import CLEAN_CHECKS_MAX, DELETED_WINDOWS_MAX, RETIRE_RANGES_MAX
from sprawl.log.checkpoint.build_records import load_unfinished_combined
from sprawl.log.checkpoint.records import cleaned_state
from sprawl.log.cleanup.disk_limit import DiskLimit
from sprawl.log.cleanup.retention import indexed_expiry
from sprawl.log.index.windows import IndexCorrupted, Window, Windows, reporting_index_corruption
from sprawl.log.open_log import OpenLog
from sprawl.log.recovery.lost_entries import DELETED_CORRUPT_STATE
from sprawl.log.store.index_store import Section, section_key
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import Corruption, Pruned

_log: Final = logging.getLogger("sprawl.log")

FindLostSpans = Callable[[Window], Sequence[CloudSpan]]
"""Returns the unreadable spans that no tier will have once an uploaded window is deleted."""


class WindowDeleter:
    """Deletes windows from the start of the log. ``LogMaintenance`` serializes the calls."""

    def __init__(self, log: OpenLog, limit: DiskLimit) -> None:
        self.dropped_windows = 0
        self._log: Final = log
        self._windows: Final = log.windows
        self._disk_limit: Final = limit
        self._scan: Final = ObsoleteWindowScan(
            log.store, log.windows, log.engine, log.now_ns, lambda: log.replica.is_replica
        )

    async def delete_obsolete(self) -> int:
        """Delete leading windows without live batches, and return how many positions they covered.

        Newly sealed ones wait for the next call.
        """
        log, remaining_count, deleted_bytes = self._log, len(self._windows.all), 0
        while remaining_count and not self._disk_limit.are_windows_frozen():
            find = partial(self._scan.obsolete_windows, min(remaining_count, DELETED_WINDOWS_MAX))
            async with self._windows.rewriting:
                windows = await log.pool.run(find)
                if not windows or self._disk_limit.are_windows_frozen():
                    break
                if self._scan.has_passed_corruption:
                    await log.committer.put_states({DELETED_CORRUPT_STATE: b"1"})
                for window in windows:
                    await self._remove_from_totals(window, is_uploaded=False)
                await self._checkpoint_and_drop(windows)
            remaining_count -= len(windows)
            deleted_bytes += windows[-1].end_lsn - windows[0].first_lsn
        return deleted_bytes

    async def delete_uploaded(self, window: Window, find_lost: FindLostSpans | None) -> None:
        """Delete an uploaded window, unless it is already gone.

        If its index is corrupt, the index is rebuilt, the window is kept and IndexCorrupted is
        raised.
        """
        log = self._log
        # Compare by position, because an index rebuild replaces the Window object.
        for oldest in self._windows.all[:1]:
            if oldest.first_lsn == window.first_lsn:
                try:
                    await log.pool.run(partial(self._windows.verify_window_index, oldest))
                except IndexCorrupted:
                    await log.index_repair.rebuild(oldest)
                    raise
                await log.checkpointer.save_publisher_ids(oldest, self._disk_limit.bytes_max)
                await self.delete(oldest, is_uploaded=True, find_lost=find_lost)

    async def discard_oldest(self) -> bool:
        """Delete the oldest window with its live messages if all its topics allow that.

        Return True if it was deleted. A window with an open transaction stays.
        """
        if not self._windows.all:
            return False
        log, window = self._log, self._windows.all[0]
        async with log.index_repair.rebuild_on_corruption():
            if not await log.pool.run(partial(self._may_discard, window)):
                return False
            # Being full is normal for a memory-only log.
            _log.log(
                logging.DEBUG if log.store.is_volatile else logging.WARNING,
                "the %s tier is full: the oldest %d messages are dropped",
                self._disk_limit.tier_name,
                window.records,
                extra={"lsn": window.first_lsn, "bytes": window.end_lsn - window.first_lsn},
            )
            await self.delete(window)
            return True
        return False

    def _may_discard(self, window: Window) -> bool:
        with reporting_index_corruption(window):
            self._windows.verify_window_index(window)
            engine = self._log.engine
            # A transaction must not commit after it has lost its first records.
            return all(
                engine.windows.may_discard(value) and engine.transactions.is_stable(value)
                for value in self._windows.partition_values(window)
            )

    async def delete(
        self, window: Window, *, is_uploaded: bool = False, find_lost: FindLostSpans | None = None
    ) -> None:
        """Checkpoint and delete the oldest window. The caller must have verified its index."""
        log = self._log
        async with self._windows.rewriting:
            oldest = self._windows.all[0]
            assert oldest.first_lsn == window.first_lsn, f"{window} is not the oldest"
            await self._remove_from_totals(oldest, is_uploaded=is_uploaded)
            if find_lost is not None:
                # Do this before deleting: the log start offset may be the only record of a
                # partition's end.
                spans = await log.pool.run(partial(find_lost, oldest))
                for at in range(0, len(spans), RETIRE_RANGES_MAX):
                    log.engine.retention.skip_cloud_ranges(spans[at : at + RETIRE_RANGES_MAX])
                    await asyncio.sleep(0)
            await self._checkpoint_and_drop([oldest])

    async def _checkpoint_and_drop(self, windows: Sequence[Window]) -> None:
        """Delete the oldest ``windows`` in shared transactions. Hold ``Windows.rewriting``."""
        log, first_lsn, end_lsn = self._log, windows[0].first_lsn, windows[-1].end_lsn
        assert first_lsn == self._windows.all[0].first_lsn, f"{windows[0]} is not the oldest"
        await log.checkpointer.save_windows(windows)
        cleaned = [window for window in windows if window.cleaned_bytes]
        if keys := [key for window in cleaned for key in cleaned_state(window.first_lsn, 0)]:
            await log.committer.put_states({}, keys)
        for _ in windows:
            self._windows.drop_oldest()
        await log.committer.drop_window(first_lsn, end_lsn)
        self.dropped_windows += len(windows)
        for window in windows:
            _log.debug("window dropped", extra={"lsn": window.first_lsn, "end_lsn": window.end_lsn})

    async def _remove_from_totals(self, window: Window, *, is_uploaded: bool) -> None:
        """Count a window's batches as moved to the cloud, or as removed. Call in log order."""
        log, later = self._log, self._windows.parts(window.end_lsn)
        count = (
            log.engine.windows.move_to_cloud if is_uploaded else log.engine.windows.discard_value
        )
        # A window may be empty, or hold old entries from a snapshot.
        oldest_ns = min((w.oldest_ns for w in later if w.batches), default=window.newest_ns)
        ttls = await log.pool.run(partial(self._windows.ttls, window))
        for value in await log.pool.run(lambda: list(self._windows.partition_values(window))):
            start: int | None = 0
            while start is not None:
                start = count(value, ttls, oldest_ns, start)
                # Let publishes run between steps.
                await asyncio.sleep(0)


class _ScanPosition(Struct):
    """A position in a window's index, with the batch that blocks deletion and its expiry time.

    ``blocker`` is a (topic id, partition, end offset), and ``expiry_ns`` is None for never.
    ``batch_number`` is valid only for this ``Window`` object, which cleaning replaces.
    """

    window: Window
    key: bytes
    batch_number: int = 0
    blocker: tuple[int, int, int] | None = None
    expiry_ns: int | None = None


class ObsoleteWindowScan:
    """Checks, in bounded steps on pool threads, whether the oldest windows have live batches.

    An obsolete batch never becomes live again, so each step resumes where the last one stopped.
    ``keeps_corrupt`` returns whether a corrupt batch blocks deletion. It must on a replica: other
    nodes may have the batch, and would delete their copy once later data is uploaded.
    """

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        engine: Engine,
        now_ns: Callable[[], int],
        keeps_corrupt: Callable[[], bool] = lambda: False,
    ) -> None:
        self.has_passed_corruption = False
        """Whether a live batch was treated as obsolete because it is corrupt."""
        self._store: Final = store
        self._windows: Final = windows
        self._engine: Final = engine
        self._now_ns: Final = now_ns
        self._must_keep_corrupt_batches: Final = keeps_corrupt
        self._position: _ScanPosition | None = None

    def obsolete_windows(self, count_max: int) -> list[Window]:
        """Return up to ``count_max`` leading windows without live batches.

        Raises IndexCorrupted only for the oldest window, so that a later one delays no deletion.
        """
        found: list[Window] = []
        for window in self._windows.all[:count_max]:
            try:
                if not self._check_window(window):
                    break
            except IndexCorrupted:
                if not found:
                    raise
                break
            found.append(window)
        for build in load_unfinished_combined(self._store.state) if found else ():
            # Without its first windows, a retry would not overwrite the objects of this attempt.
            if found and build.includes(found[-1]) and found[-1].end_lsn < build.end_lsn:
                found = [one for one in found if one.first_lsn < build.first_lsn]
        return found

    def _check_window(self, window: Window) -> bool:
        """Return True if a window has no live batches and a valid index. Raises IndexCorrupted."""
        if self._position is None or self._position.window != window:
            self._position = _ScanPosition(
                window, section_key(window.first_lsn, Section.PARTITIONS)
            )
        try:
            if not self._is_obsolete(window, self._position):
                return False
            # Batches that are missing from a corrupt index would look obsolete.
            self._windows.verify_window_index(window)
        except LogDamaged as error:
            # Rescan from the beginning once the index is rebuilt.
            self._position = None
            raise IndexCorrupted(window, error.detail) from error
        return True

    def _is_obsolete(self, window: Window, position: _ScanPosition) -> bool:
        now_ns = self._now_ns()
        is_blocked = position.blocker is not None and self._engine.partitions.is_needed(
            *position.blocker
        )
        if is_blocked and self._blocks_deletion(position, now_ns):
            return False
        section = section_key(window.first_lsn, Section.PARTITIONS)
        checked = 0
        while (found := self._store.index.seek_ge(position.key, section)) is not None:
            position.key, value = found
            while (
                live := self._engine.windows.first_needed(value, position.batch_number)
            ) is not None:
                position.batch_number, position.blocker, lsn, length = live
                position.expiry_ns = self._expiry_ns(
                    window, position.blocker, window.first_lsn + lsn, length
                )
                checked += 1
                if self._blocks_deletion(position, now_ns) or checked > CLEAN_CHECKS_MAX:
                    return False
                position.batch_number += 1
            position.key, position.batch_number = position.key + b"\0", 0
        return True

    def _blocks_deletion(self, position: _ScanPosition, now_ns: int) -> bool:
        """Return True if the batch at ``position`` is unexpired or must be uploaded, not deleted.

        The log start offset cannot pass data in the cloud, so deleting a later batch would leave a
        hole that looks like corruption.
        """
        if position.expiry_ns is None or now_ns <= position.expiry_ns:
            return True
        return position.blocker is not None and self._engine.partitions.has_cloud_prefix(
            *position.blocker[:2]
        )

    def _expiry_ns(
        self, window: Window, blocker: tuple[int, int, int], lsn: int, length: int
    ) -> int | None:
        """Return the expiry time of the batch at ``lsn``, or None if it never expires.

        An unreadable batch returns 0, unless it is corrupt and must be kept because other nodes
        may have it. A batch in a missing file expires as usual, because the file may be put back.
        """
        (data,) = self._store.payloads.read_entries([(lsn, length)])
        if isinstance(data, Pruned) or (
            isinstance(data, Corruption)
            and not self._must_keep_corrupt_batches()
            and self._store.files.has_missing_file(lsn, lsn + length)
        ):
            topic_id, partition, end = blocker
            batch = next(self._windows.batches_in(window, topic_id, partition, end - 1), None)
            if batch is None:
                raise LogDamaged(f"the index has no batch that ends at offset {end}")
            return indexed_expiry(self._windows, self._engine, (topic_id, partition), batch)
        try:
            if isinstance(data, bytes):
                return self._engine.retention.last_expiry(data)
        except LogDamaged as error:
            data = Corruption(lsn, lsn + length, error.detail)
        if isinstance(data, Corruption):
            if self._must_keep_corrupt_batches():
                return None
            self.has_passed_corruption = True
        return 0
