"""Rewrite a window without any of its removed records, however little space that frees."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter
from typing import Final, NamedTuple

from sprawl._native import all_entries, erase_entry
from sprawl.common.native_types import ResizedBatch
from sprawl.errors import Unavailable
from sprawl.log.cleanup.cleaning import Reclaimable, merge_adjacent, skip_expired_batches
from sprawl.log.cleanup.maintenance import LogMaintenance
from sprawl.log.cleanup.settled import SettledBatch, find_settled_batches, shorten_batches
from sprawl.log.index.windows import (
    PartitionBatch,
    Window,
    reporting_index_corruption,
)
from sprawl.log.open_log import OpenLog
from sprawl.log.store.payloads import Range


class _PartlyRemoved(NamedTuple):
    """A batch that must stay, but has records below ``start_offset`` or ``expired`` ones.

    Settled records count as expired.
    """

    batch: PartitionBatch
    start_offset: int
    expired: list[tuple[int, int]]


@dataclass(slots=True)
class _Contents:
    """A window's entries, according to its index."""

    kept: list[Range] = field(default_factory=list)
    partly_removed: list[_PartlyRemoved] = field(default_factory=list)
    settled: list[SettledBatch] = field(default_factory=list)
    topic_ids: set[int] = field(default_factory=set)
    has_removed_entries: bool = False


class WindowEraser:
    """Erases evicted windows. ``skipped`` collects the batches that could not be shortened."""

    def __init__(self, log: OpenLog, maintenance: LogMaintenance) -> None:
        self.skipped: Final[set[PartitionBatch]] = set()
        self._log: Final = log
        self._maintenance: Final = maintenance

    def may_have_removed_records(self, window: Window) -> bool:
        """Check a window's index, counting all records of compacted topics. Blocks."""
        contents = self._read_index(window)
        return (
            contents.has_removed_entries
            or bool(contents.partly_removed)
            or bool(contents.settled)
            or any(map(self._log.engine.topics.may_have_compacted, contents.topic_ids))
        )

    async def erase(self, window: Window) -> None:
        """Rewrite a window if it has removed records. Raises Unavailable or LogDamaged."""
        log = self._log
        async with self._maintenance.exclusive(window):
            if window not in log.windows:
                raise Unavailable("a window changed during compaction", retry_after_s=1)
            if found := await log.pool.run(partial(self._plan_rewrite, window)):
                # The erased records must stay expired if the node restarts with an earlier clock.
                await log.committer.put_states(log.checkpointer.time_state())
                await self._maintenance.cleaner.rewrite(found)

    def _plan_rewrite(self, window: Window) -> Reclaimable | None:
        log = self._log
        skip_expired_batches(log.windows, log.engine, window)
        contents, replaced, resized = self._read_index(window), {}, {}
        for lsn, shortened, sizes in shorten_batches(log.store.payloads, contents.settled):
            replaced[lsn], resized[lsn] = shortened, sizes
        for batch, start_offset, expired in contents.partly_removed:
            lsn, length = batch[4:]
            entry = replaced[lsn] if lsn in replaced else log.store.payloads.read(lsn, length)
            data = erase_entry(entry, start_offset, expired) if entry else None
            if data is not None and len(data) < length:
                replaced[lsn] = data
                resized[lsn] = ResizedBatch(*batch[:4], length, len(data))
            elif data is not None:
                self.skipped.add(batch)
        if not (replaced or contents.has_removed_entries):
            return None
        kept = merge_adjacent(one for one in contents.kept if one[0] not in replaced)
        return Reclaimable(window, kept, replaced, list(resized.values()))

    def _find_kept_settled_records(
        self, window: Window, contents: _Contents
    ) -> Iterator[_PartlyRemoved]:
        """Yield the settled records that cleaning may keep.

        These are the one with its batch's smallest TTL, and the highest of each partition.
        """
        for lsn, size, offsets in contents.settled:
            if size.new_length:
                yield _PartlyRemoved((*size[:4], lsn, size.length), 0, offsets)
        for partition in self._log.engine.settled.partitions():
            offset = partition.settled_end - 1
            if partition.id[0] in contents.topic_ids and offset >= partition.start_offset:
                found = next(self._log.windows.batches_in(window, *partition.id, offset), None)
                if found is not None and found.base <= offset:
                    batch = *partition.id, found.base, found.records, found.lsn, found.length
                    yield _PartlyRemoved(batch, 0, [(offset, offset + 1)])

    def _read_index(self, window: Window) -> _Contents:
        engine, windows, first_lsn = self._log.engine, self._log.windows, window.first_lsn
        contents = _Contents()
        unindexed_bytes = window.end_lsn - first_lsn - window.cleaned_bytes
        with reporting_index_corruption(window):
            ttls = windows.ttls(window)
            for value in windows.partition_values(window):
                entries = all_entries(value)
                start: int | None = 0
                while start is not None:
                    found, start = engine.windows.erasable_records(value, ttls, start)
                    for at, start_offset, expired in found:
                        batch = *entries[at][:4], first_lsn + entries[at][4], entries[at][5]
                        contents.partly_removed.append(_PartlyRemoved(batch, start_offset, expired))
                ranges, size_bytes = engine.windows.kept_ranges(value)
                kept = dict(ranges)
                contents.kept += ((first_lsn + at, first_lsn + at + size) for at, size in ranges)
                contents.topic_ids.update(map(itemgetter(0), entries))
                # That includes subscription records, whose latest versions are checkpointed.
                contents.has_removed_entries |= any(entry[4] not in kept for entry in entries)
                unindexed_bytes -= size_bytes
            contents.settled = find_settled_batches(windows, engine, window)
            contents.partly_removed += self._find_kept_settled_records(window, contents)
            # Batches that are missing from a corrupt index would look removed.
            windows.verify_window_index(window)
        # These are truncated entries and those of dropped slots, unless they await a repair.
        contents.has_removed_entries |= unindexed_bytes > 0 and not self._log.corruption.count
        return contents
