"""Determine which windows of a replica are fully uploaded ("covered") and can be dropped.

A window is covered if the bucket has all of its readable messages. Upload watermarks do not always
decide this: window boundaries differ between replicas, and internal records (acks, manifests) may
stay above a slot's watermark forever. Partition offsets decide those cases. Runs on pool threads.
"""

import struct
from collections.abc import Callable, Iterator, Mapping
from itertools import groupby, takewhile
from typing import Final

from sprawl._native import Engine, last_entries
from sprawl.cloud.plan.window_queries import INTERNAL_TOPIC_ID_MAX
from sprawl.common.native_types import CloudSpan
from sprawl.errors import LogDamaged
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.records import last_deleted_sequence
from sprawl.log.cleanup.retention import indexed_expiry
from sprawl.log.index.windows import Window, Windows, newest_sequences
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import Pruned
from sprawl.system.clock import SECOND_NS

_PARTITIONS_SECTION: Final = 1
_SECTION_KEY_STRUCT: Final = struct.Struct(">QB")
# How long a negative result is cached while the catalogue is unchanged.
_RECHECK_S: Final = 60

Partition = tuple[int, int]
"""Topic id and partition number."""


class UploadedWindows:
    """Checks whether the oldest sealed log windows are fully uploaded, and caches the results."""

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        catalogue: Catalogue,
        engine: Engine,
        now_ns: Callable[[], int],
    ) -> None:
        self._log_store = store
        self._windows = windows
        self._catalogue = catalogue
        self._engine = engine
        self._now_ns = now_ns
        self._unuploaded_window: Window | None = None
        self._unuploaded_catalogue_version = 0
        self._recheck_at_ns = 0
        # The covered windows, each with the catalogue's change count when it was checked.
        self._uploaded_windows: dict[Window, int] = {}
        # Expired data that was never uploaded, by window start: (slot, partition, first offset).
        self._expired_without_upload: dict[int, list[tuple[int, Partition, int]]] = {}

    def end(self, below_lsn: int) -> int:
        """Return the LSN below which all local log windows are fully uploaded, or 0 if none is.

        Windows that end after ``below_lsn`` are not considered.
        """
        end_lsn = 0
        known, self._uploaded_windows = self._uploaded_windows, {}
        for window in self._windows.all:
            changes = self._catalogue.changes
            is_known = known.get(window) == changes or (
                window in known and self._is_still_covered(window)
            )
            if window.end_lsn > below_lsn or not (is_known or self._is_covered(window)):
                break
            self._uploaded_windows[window] = changes
            end_lsn = window.end_lsn
        # Retention also deletes windows.
        here = {window.first_lsn for window in self._uploaded_windows}
        self._expired_without_upload = {
            lsn: expired for lsn, expired in self._expired_without_upload.items() if lsn in here
        }
        return end_lsn

    def lost(self, window: Window) -> list[CloudSpan]:
        """Return the offset ranges that no tier will have once an uploaded window is deleted.

        The leader dropped them without uploading, or has deleted them from the bucket. The log
        start offset must pass them: they may be the only record of where a partition ends, and
        readers would report a missing range at its start as corruption.
        """
        spans: list[CloudSpan] = []
        for slot, of_slot in groupby(self._partition_end_offsets(window), lambda found: found[0]):
            ends = {place: end for _, place, end in of_slot}
            moved = self._catalogue.uploaded_offsets(
                slot, ends, last_deleted_sequence(self._log_store.state, slot)
            )
            missing: dict[Partition, int] = {}
            for place, end in ends.items():
                if (
                    self._engine.topics.may_have_compacted(place[0])
                    and self._catalogue.last_offset(slot, *place) >= end - 1
                ):
                    # Compaction explains the missing offsets, and the bucket has the end offset.
                    continue
                first, last = moved.get(place, (end, -1))
                if last < end - 1:
                    missing[place] = end
                elif self._has_unuploaded_start(window, place, first):
                    missing[place] = first
            if missing:
                spans += self._missing_spans(slot, missing)
        return spans

    def _has_unuploaded_start(self, window: Window, place: Partition, moved: int) -> bool:
        """Return whether a log window has intact records of a partition below offset ``moved``.

        ``moved`` is the partition's first uploaded offset. Corrupt records do not count, because
        the upload did not omit them deliberately.
        """
        # Usually the upload starts at offset 0, or the log start offset has passed it.
        if not moved or not self._engine.partitions.is_needed(*place, moved):
            return False
        first = self._windows.first_offset_in(window, *place)
        return first is not None and first < moved and self._is_intact(window, place, moved)

    def _is_intact(self, window: Window, place: Partition, end: int) -> bool:
        """Return whether a partition's batches below offset ``end`` in a window are intact."""
        for batch in self._windows.batches_in(window, *place, 0):
            if batch.base >= end:
                break
            (data,) = self._log_store.payloads.read_entries([(batch.lsn, batch.length)])
            if isinstance(data, Pruned):
                continue
            if not isinstance(data, bytes):
                return False
            try:
                self._engine.retention.last_expiry(data)
            except LogDamaged:
                return False
        return True

    def _missing_spans(self, slot: int, ends: Mapping[Partition, int]) -> Iterator[CloudSpan]:
        """Yield each partition's offsets between its last uploaded one and its end in ``ends``.

        Partitions that still have older readable records in the bucket are skipped.
        """
        now_ns = self._now_ns()
        for place, end in ends.items():
            last = self._catalogue.last_offset(slot, *place, below=end)
            # The log start offset must not skip live data in the bucket.
            if last < end - 1 and not self._has_live_data(slot, place, now_ns, below=end):
                # An expired span needs no record count, which a wide offset gap would overflow.
                yield CloudSpan(*place, slot, first=last + 1, last=end - 1, expiry_ns=1)

    def _is_still_covered(self, window: Window) -> bool:
        """Return whether a log window still counts as uploaded after the segment list changed.

        Uploaded data stays for as long as it is needed. Expired data that was never uploaded may be
        ignored only while its partition has no live data in the bucket.
        """
        now_ns = self._now_ns()
        return not any(
            self._catalogue.last_offset(slot, *place) >= first
            or self._has_live_data(slot, place, now_ns)
            for slot, place, first in self._expired_without_upload.get(window.first_lsn, ())
        )

    def _is_covered(self, window: Window) -> bool:
        changes = self._catalogue.changes
        if (
            window is self._unuploaded_window
            and changes == self._unuploaded_catalogue_version
            and self._now_ns() < self._recheck_at_ns
        ):
            return False
        try:
            if self._bucket_has_live_records(window):
                # An incomplete index could hide records that are still needed.
                self._windows.verify_window_index(window)
                return True
        except LogDamaged:
            # The index is rebuilt before the window is uploaded or dropped.
            pass
        self._unuploaded_window, self._unuploaded_catalogue_version = window, changes
        # Read the clock again, because the check can take long.
        self._recheck_at_ns = self._now_ns() + _RECHECK_S * SECOND_NS
        return False

    def _bucket_has_live_records(self, window: Window) -> bool:
        self._expired_without_upload.pop(window.first_lsn, None)
        newest = newest_sequences(self._log_store.index, window)
        behind = {slot for slot, at in newest.items() if self._catalogue.watermark(slot) < at}
        if not behind:
            return True
        now_ns = self._now_ns()
        expired: list[tuple[int, Partition, int]] = []
        for slot, place, end in self._partition_end_offsets(window):
            if slot not in behind:
                continue
            last = self._catalogue.last_offset(slot, *place)
            if last >= end - 1 or not self._engine.partitions.is_needed(*place, end):
                continue
            if self._has_live_data(slot, place, now_ns):
                # The log start offset must not skip live data in the bucket. While that data
                # exists, the leader uploads expired records too.
                return False
            # Check the newest batch first, which usually finds live data without a full scan.
            if not self._is_expired(window, place, end - 1, now_ns):
                return False
            expired.append((slot, place, last + 1))
        if not all(self._is_expired(window, place, first, now_ns) for _, place, first in expired):
            return False
        self._expired_without_upload[window.first_lsn] = expired
        return True

    def _partition_end_offsets(self, window: Window) -> list[tuple[int, Partition, int]]:
        """Return (slot, partition, end offset) for each user partition in a window, by slot."""
        section = _SECTION_KEY_STRUCT.pack(window.first_lsn, _PARTITIONS_SECTION)
        # A partition can continue in the next index value. Its last entry wins.
        ends = {
            (last.slot, last.partition_id): last.end
            for _, value in self._log_store.index.items(section)
            for last in last_entries(value)
            if last.topic_id > INTERNAL_TOPIC_ID_MAX
        }
        return [(*where, end) for where, end in sorted(ends.items())]

    def _is_expired(self, window: Window, place: Partition, offset: int, now_ns: int) -> bool:
        """Return whether all of a partition's batches in a window have expired, from ``offset``."""
        for batch in self._windows.batches_in(window, *place, offset):
            (data,) = self._log_store.payloads.read_entries([(batch.lsn, batch.length)])
            if isinstance(data, Pruned):
                until_ns = indexed_expiry(self._windows, self._engine, place, batch)
            else:
                until_ns = (
                    self._engine.retention.last_expiry(data) if isinstance(data, bytes) else None
                )
            if until_ns is None or until_ns >= now_ns:
                return False
        return True

    def _has_live_data(self, slot: int, place: Partition, now_ns: int, below: int = 2**63) -> bool:
        """Return whether the bucket has readable records of a partition, even if also on disk."""
        retained = self._catalogue.retained_ranges(self._engine, slot, *place)
        return any(
            not 0 < self._engine.clock.kept_until(found.oldest_ns, found.expiry_ns) < now_ns
            for found in takewhile(lambda found: found.first < below, retained)
        )
