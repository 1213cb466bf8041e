"""Reconcile the log files with the extents in LMDB, at startup and after corruption.

An extent's header is written only after the previous extent is synced, so a later header proves an
earlier extent. Only the last one can be torn. It may be followed by the data of one more extent, which
is ignored because it has no header. See docs/design/storage.md.
"""

import logging
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Final

from sprawl._native import ExtentReader, extent_spans, parse_extent
from sprawl.common.native_types import Extent
from sprawl.log.store.files.extent_map import Gap, Inventory
from sprawl.log.store.files.file_store import FileStore
from sprawl.log.store.files.layout import (
    ADOPTED_FILE_NUMBER,
    PAGE_BYTES,
    SPARE_SUFFIX,
    ExtentKind,
    SpanKind,
    decode_new_extent,
    marker_extents,
    read_file_header,
)
from sprawl.log.store.files.reclaimer import unlink_quietly
from sprawl.log.store.filesystem import sync_folder, translating_errors
from sprawl.log.store.payloads import Range
from sprawl.system import portable

_log: Final = logging.getLogger("sprawl.log")
_STAT_BLOCK_BYTES: Final = 512


class FileRecovery:
    """One recovery of a log that starts at ``start_lsn``. Its methods block and write."""

    def __init__(self, files: FileStore, start_lsn: int, *, is_volatile: bool) -> None:
        self._files: Final = files
        self._space: Final = files.space
        self._start_lsn: Final = start_lsn
        self._is_volatile: Final = is_volatile
        self._inventory: Final[Inventory] = files.inventory_at_open or files.extents.inventory(
            files.checkpoint.end_lsn
        )
        files.inventory_at_open = None
        self._searched_numbers: Final[set[int]] = set()
        self._has_losses = False

    def delete_spares(self) -> None:
        """Delete the spare and half-prepared files of the previous boot."""
        with self._translating_errors():
            for path in self._space.folder.glob(f"*{SPARE_SUFFIX}"):
                unlink_quietly(path)

    def delete_new_files(self) -> None:
        """Delete the files that a failed recovery has written."""
        for number in self._space.numbers():
            if number >= self._space.first_new_number and self._space.usage.is_used(number):
                self._space.delete_new_file(number)

    # --- Corrupt values in LMDB ---

    def rebuild_extents(self) -> None:
        """Replace corrupt or missing values with the headers in the files, or with lost ranges."""
        gaps = [gap for gap in self._inventory.gaps if gap.end_lsn > self._start_lsn]
        if not gaps and not self._inventory.corrupt_keys:
            return
        with self._translating_errors():
            rebuilt = [extent for gap in gaps for extent in self._extents_of_gap(gap)]
        self._store(rebuilt, deletes=self._inventory.corrupt_keys)

    def _extents_of_gap(self, gap: Gap) -> list[Extent]:
        numbers = [
            number
            for number in self._space.numbers()
            if number in gap.neighbour_files or number not in self._inventory.live_bytes
        ]
        chosen: list[Extent] = []
        # A rewrite has a higher file number than the extents that it replaced.
        for extent in self._find_extents(reversed(numbers)):
            fits = gap.lsn <= extent.lsn and self._start_lsn < extent.end_lsn <= gap.end_lsn
            if fits and all(
                extent.end_lsn <= one.lsn or one.end_lsn <= extent.lsn for one in chosen
            ):
                _log.warning("the extent at position %d was rebuilt from its log file", extent.lsn)
                chosen.append(extent)
        chosen.sort(key=lambda extent: extent.lsn)
        return self._with_lost_ranges(max(gap.lsn, self._start_lsn), chosen, gap.end_lsn)

    # --- The extents after the checkpoint ---

    def recover_tail(self, is_torn: Callable[[int, int], bool]) -> None:
        """Store the extents that a crash left only in the files.

        If the last one is invalid, ``is_torn(lsn, end_lsn)`` decides whether to drop it whole or to
        keep it as corruption.
        """
        checkpoint = self._files.checkpoint
        end_lsn = max(checkpoint.end_lsn, self._start_lsn)
        with self._translating_errors():
            tail: list[Extent] = []
            if not (found := list(self._find_tail_extents())):
                return
            for extent in found:
                if extent.kind == ExtentKind.APPEND and extent.lsn >= end_lsn:
                    # After a write that failed for lack of space, the retry may be in another file.
                    while tail and tail[-1].end_lsn > extent.lsn:
                        tail.pop()
                    tail.append(extent)
            self._sync_files({extent.file_number for extent in tail})
            synced_lsn = tail[-1].lsn if tail else end_lsn
            if tail and not self._is_intact(tail[-1]) and is_torn(tail[-1].lsn, tail[-1].end_lsn):
                _log.warning("discarding a torn log file write at position %d", tail.pop().lsn)
        self._store(self._with_lost_ranges(end_lsn, tail, synced_lsn), ends_tail=True)

    def skip_tail(self) -> None:
        """Take the place of ``recover_tail`` after a clean shutdown, which stores every extent."""
        with self._translating_errors():
            has_leftovers = bool(list(self._find_tail_extents()))
        if has_leftovers:
            self._store((), ends_tail=True)

    def _find_tail_extents(self) -> Iterator[Extent]:
        _, _, first_number, first_offset = self._files.checkpoint
        for number in self._space.numbers():
            if number >= first_number and self._kind_of(number) in (ExtentKind.APPEND, None):
                self._searched_numbers.add(number)
                offset = first_offset if number == first_number else 0
                found = self._space.descriptors.find_extents(number, max(offset, PAGE_BYTES))
                yield from map(decode_new_extent, found)

    def _sync_files(self, numbers: Iterable[int]) -> None:
        """Sync files that a killed process may have written only to the page cache."""
        if self._is_volatile:
            return
        for number in numbers:
            with self._space.path(number).open("rb", buffering=0) as file:
                portable.fdatasync(file.fileno())
        sync_folder(self._space.folder)

    def _is_intact(self, extent: Extent) -> bool:
        reader = ExtentReader(self._space.descriptors, [extent.value])
        # After a failed fsync, Linux keeps the unwritten pages cached and calls them clean.
        reader.evict_from_cache()
        return self._has_header_in_file(extent) and not reader.scan(extent.lsn, extent.end_lsn)[1]

    # --- Space that no extent uses ---

    def release_unused_space(self, *, has_losses: bool) -> None:
        """Release unreferenced files and dead pages. Call this once the log is known to be current.

        Nothing is released if data is missing: LMDB may then be older than the files, which would
        hold the only copy.
        """
        space, live_ranges = self._space, self._inventory.live_ranges
        with self._translating_errors():
            numbers = [
                number for number in space.numbers() if number < self._space.first_new_number
            ]
            missing = sorted(filter(space.usage.is_used, live_ranges.keys() - set(numbers)))
            for number in missing:
                _log.error("corrupt log: %s is missing", space.path(number))
            if missing or has_losses or self._has_losses:
                space.reclaimer.has_untracked_space = True
                return
            unused = [number for number in numbers if not space.usage.is_used(number)]
            unknown = [number for number in unused if not self._is_obsolete(number)]
            space.reclaimer.has_untracked_space = bool(unknown)
            for number in unused:
                if number in unknown:
                    _log.warning("keeping %s, which the log does not refer to", space.path(number))
                else:
                    space.reclaimer.release_file(number)
            for number in filter(space.usage.is_used, () if unknown else numbers):
                status = space.path(number).stat()
                allocated = status.st_blocks * _STAT_BLOCK_BYTES
                if allocated > self._inventory.live_bytes[number] + PAGE_BYTES:
                    space.usage.add_dead_ranges(
                        number, _unused(live_ranges[number], number, status.st_size)
                    )

    def _is_obsolete(self, number: int) -> bool:
        """Return whether a file is this log's, and the log has its data elsewhere or deleted it."""
        if number == ADOPTED_FILE_NUMBER:
            return True
        if self._kind_of(number) not in (ExtentKind.APPEND, ExtentKind.REWRITE):
            return False
        if number in self._searched_numbers:
            return True
        ranges = [
            (max(extent.lsn, self._start_lsn), extent.end_lsn - max(extent.lsn, self._start_lsn))
            for extent in self._find_extents([number])
            if extent.end_lsn > self._start_lsn
        ]
        return all(
            extent is not None
            and all(kind != SpanKind.LOST for kind, _ in extent_spans(extent.value))
            and (extent.file_number == ADOPTED_FILE_NUMBER or self._has_header_in_file(extent))
            for extent in map(parse_extent, self._files.extents.values(ranges))
        )

    # --- Shared steps ---

    def _kind_of(self, number: int) -> int | None:
        """Return a file's kind, None if its header is corrupt, and ``ADOPTED`` if it is foreign."""
        if number == ADOPTED_FILE_NUMBER:
            return ExtentKind.ADOPTED
        header = read_file_header(self._space.path(number))
        if header is None:
            return None
        is_own = (header.log_id, header.number) == (self._files.checkpoint.log_id, number)
        return header.kind if is_own else ExtentKind.ADOPTED

    def _find_extents(self, numbers: Iterable[int]) -> Iterator[Extent]:
        for number in numbers:
            if self._kind_of(number) != ExtentKind.ADOPTED:
                found = self._space.descriptors.find_extents(number, PAGE_BYTES)
                yield from map(decode_new_extent, found)

    def _has_header_in_file(self, extent: Extent) -> bool:
        with self._space.path(extent.file_number).open("rb", buffering=0) as file:
            return os.pread(file.fileno(), len(extent.value), extent.offset) == extent.value

    def _with_lost_ranges(self, lsn: int, extents: Sequence[Extent], end_lsn: int) -> list[Extent]:
        """Add markers for the parts of ``[lsn, end_lsn)`` that the sorted ``extents`` lack."""
        starts = (lsn, *(extent.end_lsn for extent in extents))
        ends = (*(extent.lsn for extent in extents), end_lsn)
        found = list(extents)
        for start, end in zip(starts, ends, strict=True):
            if start < end:
                _log.error("corrupt log: positions %d to %d are missing", start, end)
                found += marker_extents(SpanKind.LOST, start, end)
                self._has_losses = True
        return found

    def _store(
        self, extents: Sequence[Extent], *, deletes: Iterable[bytes] = (), ends_tail: bool = False
    ) -> None:
        with self._files.writing("recovering the log") as txn:
            self._files.extents.put(txn, (), deletes)
            self._files.add_extents(txn, extents)
            if ends_tail:
                # Later boots reuse the positions of a torn extent, so it must not be found again.
                self._files.advance_tail(self._space.first_new_number, 0)
        for extent in extents:
            self._inventory.add(extent)

    def _translating_errors(self) -> AbstractContextManager[None]:
        return translating_errors(f"recovering the log files in {self._space.folder}")


def _unused(live: Sequence[Range], number: int, size: int) -> list[Range]:
    """Return the offsets of a file that are in neither its header nor the ``live`` ranges."""
    ordered = sorted(live)
    starts = (0 if number == ADOPTED_FILE_NUMBER else PAGE_BYTES, *(end for _, end in ordered))
    ends = (*(start for start, _ in ordered), size)
    return [(start, end) for start, end in zip(starts, ends, strict=True) if start < end]
