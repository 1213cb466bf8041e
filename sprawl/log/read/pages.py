"""Read a page of verified batches from disk, or locate it in the cloud tier.

A page states which offsets it covers, so nothing is skipped silently. Batches with a bad checksum
become gaps and are never returned. A page holds at most ``DISK_PAGE_BYTES``. These functions run on
pool threads.
"""

import logging
from collections.abc import Callable
from itertools import chain
from typing import Final

from msgspec import Struct

from sprawl._native import Page
from sprawl.errors import LogDamaged
from sprawl.limits import DISK_PAGE_BATCHES_MAX, DISK_PAGE_BYTES
from sprawl.log.catalogue.segments import CloudRange
from sprawl.log.index.corruption import CorruptRange
from sprawl.log.index.windows import IndexCorrupted, IndexedBatch, Windows
from sprawl.log.store.payloads import Absent, Corruption, PayloadStore, Pruned

_log: Final = logging.getLogger("sprawl.log")

ReadRequest = tuple[int, int, int, int, int, int]
"""A page request.

The fields are topic id, partition, offset, append time (0 to read from the offset), the first
offset in memory, and the number of records wanted (0 for a full page).
"""

ReportCorruption = Callable[[CorruptRange], object]
"""Records a range of unreadable offsets."""

FindCloudRange = Callable[[int, int, int, int], CloudRange | None]
"""Returns the first cloud range for (topic id, partition, offset, append time), or None."""


class CloudReadRequest(Struct, frozen=True):
    """A page request that starts in the cloud. Disk or memory has the offsets from ``end``."""

    request: ReadRequest
    found: CloudRange
    end: int


class UnverifiedPage(Struct, frozen=True):
    """The unverified batches of a page that covers the offsets up to ``end``.

    ``located`` holds their index entries, and ``data`` each one's bytes or the reason they are
    absent. ``gaps`` are unreadable offset ranges.
    """

    end: int
    located: list[IndexedBatch]
    data: list[bytes | Absent]
    gaps: list[tuple[int, int]]

    @property
    def present(self) -> list[bytes]:
        """The batches whose bytes are present."""
        return [part for part in self.data if isinstance(part, bytes)]


def read_page(
    store: PayloadStore,
    windows: Windows,
    request: ReadRequest,
    find_cloud_range: FindCloudRange | None = None,
    *,
    report: ReportCorruption,
    is_last: bool = True,
    can_repair: bool = False,
) -> Page | CloudReadRequest | UnverifiedPage:
    """Return the requested page, its cloud location, or its parts if some batches are pruned.

    With ``can_repair``, also return the parts if some are corrupt, instead of a page with gaps.

    ``find_cloud_range`` looks up cloud ranges, and ``report`` records corruption. If the index or
    store is corrupt, the whole requested range becomes a gap. Unless this is the final attempt
    (``is_last``), a corrupt index raises IndexCorrupted instead, so that the caller can rebuild it
    and retry. Raises DiskFailed if the disk cannot be read.
    """
    found = read_parts(
        store, windows, request, find_cloud_range, DISK_PAGE_BYTES, report=report, is_last=is_last
    )
    if isinstance(found, CloudReadRequest) or any(isinstance(part, Pruned) for part in found.data):
        return found
    corrupt: list[CorruptRange] = []
    page = page_of(windows, request, found, corrupt.append)
    for one in corrupt:
        report(one)
    return found if corrupt and can_repair else page


def page_of(
    windows: Windows, request: ReadRequest, found: UnverifiedPage, report: ReportCorruption
) -> Page:
    """Verify the batches in ``found`` and build the page for ``request``.

    Corrupt batches become offset gaps and are reported to ``report``.
    """
    gaps = found.gaps + [
        _report_gap(request, batch, part.why, report)
        for batch, part in zip(found.located, found.data, strict=True)
        if isinstance(part, Corruption) and not _was_dropped(windows, batch)
    ]
    try:
        return Page(request, found.end, found.present, sorted(gaps))
    except ValueError:
        # At least one batch is corrupt. Check them individually.
        return _verify_each(request, found, gaps, report)


def read_parts(
    store: PayloadStore,
    windows: Windows,
    request: ReadRequest,
    find_cloud_range: FindCloudRange | None,
    bytes_max: int,
    *,
    report: ReportCorruption,
    is_last: bool = True,
) -> UnverifiedPage | CloudReadRequest:
    """Read like ``read_page``, but unverified and up to ``bytes_max`` (at least one batch)."""
    while True:
        oldest = windows.all[:1]
        try:
            found = _read_parts(store, windows, request, find_cloud_range, bytes_max)
        except LogDamaged as error:
            if isinstance(error, IndexCorrupted) and not is_last:
                raise
            topic_id, partition, offset, _, end, _ = request
            _log.error(
                "corrupt log: topic id %x, partition %d, offsets %d to %d cannot be found: %s",
                topic_id,
                partition,
                offset,
                end,
                error,
            )
            report(CorruptRange(topic_id, partition, offset, end, error.detail))
            return UnverifiedPage(end, [], [], [(offset, end)])
        if find_cloud_range is None or windows.all[:1] == oldest:
            return found
        # A window moved to the cloud during the read, so batches may have been missed. Retry.


def _read_parts(
    store: PayloadStore,
    windows: Windows,
    request: ReadRequest,
    find_cloud_range: FindCloudRange | None,
    bytes_max: int,
) -> UnverifiedPage | CloudReadRequest:
    topic_id, partition, offset, since_ns, end, records_max = request
    found = (
        (b for b in windows.batches_since(topic_id, partition, since_ns) if b.end > offset)
        if since_ns
        # One lookup must also find the first batch that does not fit.
        else windows.batches(topic_id, partition, offset, bytes_max + bytes_max // 2)
    )
    first = next(found, None)
    if find_cloud_range is not None:
        disk_first = min(first.base, end) if first is not None else end
        in_cloud = find_cloud_range(topic_id, partition, offset, since_ns)
        if in_cloud is not None:
            # A window being uploaded is in both tiers, and its segment may start before the offset.
            cloud_first, local_first = max(in_cloud.first, offset), disk_first
            if since_ns:
                # The requested time may be anywhere in the range, including the part still on disk.
                local = windows.batches(topic_id, partition, cloud_first)
                local_first = next((batch.base for batch in local), end)
            if cloud_first < local_first and disk_first <= local_first:
                return CloudReadRequest(request, in_cloud, disk_first)
    located: list[IndexedBatch] = []
    size, records, is_whole = 0, 0, True
    for batch in chain(() if first is None else (first,), found):
        if batch.base >= end:
            break
        is_enough = 0 < records_max <= records
        is_full = size + batch.length > bytes_max or len(located) >= DISK_PAGE_BATCHES_MAX
        if located and (is_enough or is_full):
            is_whole = False
            break
        # The first batch may start before the requested offset.
        records += batch.end - max(batch.base, offset)
        located.append(batch)
        size += batch.length
    covered = end if is_whole else located[-1].end
    parts = store.read_entries([(batch.lsn, batch.length) for batch in located])
    return UnverifiedPage(covered, located, parts, [])


def _was_dropped(windows: Windows, batch: IndexedBatch) -> bool:
    """Return True if the batch's window was deleted after the batch was located."""
    kept = windows.all
    return not kept or batch.lsn < kept[0].first_lsn


def _verify_each(
    request: ReadRequest,
    found: UnverifiedPage,
    gaps: list[tuple[int, int]],
    report: ReportCorruption,
) -> Page:
    """Verify each batch separately and build a page, with gaps for those that fail."""
    present = []
    for batch, part in zip(found.located, found.data, strict=True):
        if not isinstance(part, bytes):
            continue
        try:
            Page(request, found.end, [part], [])
        except ValueError as error:
            gaps.append(_report_gap(request, batch, str(error), report))
        else:
            present.append(part)
    return Page(request, found.end, present, sorted(gaps))


def _report_gap(
    request: ReadRequest, batch: IndexedBatch, why: str, report: ReportCorruption
) -> tuple[int, int]:
    report(CorruptRange(request[0], request[1], batch.base, batch.end, why))
    _log.error(
        "corrupt log: topic id %x, partition %d, offsets %d to %d cannot be read: %s",
        request[0],
        request[1],
        batch.base,
        batch.end,
        why,
        extra={"lsn": batch.lsn, "length": batch.length},
    )
    return batch.base, batch.end
