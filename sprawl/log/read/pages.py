"""Read a page of verified batches from disk, or locate it in the cloud tier.

A page states which offsets it covers, so nothing is skipped silently. Batches with a bad checksum
become gaps and are never returned. These functions run on pool threads.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Final

from msgspec import Struct

from sprawl._native import Page
from sprawl.common.native_types import ReadRequest
from sprawl.errors import LogDamaged
from sprawl.limits import DISK_PAGE_BATCHES_MAX, DISK_PAGE_BYTES
from sprawl.log.catalogue.segments import CloudRange
from sprawl.log.index.corruption import CorruptRange
from sprawl.log.index.windows import IndexCorrupted, IndexedBatch, Windows
from sprawl.log.read.disk_loader import DiskLoader
from sprawl.log.read.read_policy import LogRange
from sprawl.log.store.payloads import Absent, Corruption, PayloadStore, Pruned, is_corrupt

_log: Final = logging.getLogger("sprawl.log")
# The base offset in a log entry: the first field after the envelope.
_BASE_OFFSET: Final = slice(64, 72)


LARGE_PAGE: Final = 1 << 62
"""A request for ``LARGE_PAGE + n`` records gets a page of ``n`` times the normal size."""
LARGE_PAGE_FACTORS: Final = (8, 4, 2)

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


class _LocatedPage(Struct, frozen=True):
    """The index entries of a page that covers the offsets up to ``end``.

    ``following`` yields those after it, and is None if the reader wants no more from disk.
    """

    end: int
    batches: list[IndexedBatch]
    following: Iterator[IndexedBatch] | None


def read_page(
    store: PayloadStore,
    windows: Windows,
    request: ReadRequest,
    find_cloud_range: FindCloudRange | None,
    loader: DiskLoader,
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

    def load(located: _LocatedPage) -> Page | UnverifiedPage:
        rest = located.following
        following = None if rest is None else partial(_next_page_ranges, rest)
        page = loader.load(request, located.end, located.batches, following)
        return _read_unverified(store, located) if page is None else page

    bytes_max = DISK_PAGE_BYTES
    if request.records - LARGE_PAGE in LARGE_PAGE_FACTORS:
        bytes_max *= request.records - LARGE_PAGE
        request = request._replace(records=0)
    found = _read(windows, request, find_cloud_range, bytes_max, load, report, is_last=is_last)
    if not isinstance(found, UnverifiedPage) or any(isinstance(one, Pruned) for one in found.data):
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
    load = partial(_read_unverified, store)
    return _read(windows, request, find_cloud_range, bytes_max, load, report, is_last=is_last)


def _read[T](
    windows: Windows,
    request: ReadRequest,
    find_cloud_range: FindCloudRange | None,
    bytes_max: int,
    load: Callable[[_LocatedPage], T],
    report: ReportCorruption,
    *,
    is_last: bool,
) -> T | UnverifiedPage | CloudReadRequest:
    """Locate a page and, if it is on disk, pass it to ``load``."""
    while True:
        oldest = windows.all[:1]
        try:
            located = _locate(windows, request, find_cloud_range, bytes_max)
            found = located if isinstance(located, CloudReadRequest) else load(located)
        except LogDamaged as error:
            if isinstance(error, IndexCorrupted) and not is_last:
                raise
            topic_id, partition = request.partition_id
            offset, end = request.offset, request.end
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


def _locate(
    windows: Windows,
    request: ReadRequest,
    find_cloud_range: FindCloudRange | None,
    bytes_max: int,
) -> _LocatedPage | CloudReadRequest:
    topic_id, partition = request.partition_id
    offset, since_ns, end = request.offset, request.since_ns, request.end
    found = (
        (b for b in windows.batches_since(topic_id, partition, since_ns) if b.end > offset)
        if since_ns
        # One lookup must also find the first batch that does not fit.
        else windows.batches(topic_id, partition, offset, bytes_max + DISK_PAGE_BYTES // 2)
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
    size = records = 0
    for batch in chain(() if first is None else (first,), found):
        if batch.base >= end:
            break
        size += batch.length
        if located and (size > bytes_max or len(located) >= DISK_PAGE_BATCHES_MAX):
            # A repair may restore the batches of a gap, in an earlier window.
            if batch.base == located[-1].end:
                windows.expect_read(topic_id, partition, batch)
            following = None if request.records else chain((batch,), found)
            return _LocatedPage(located[-1].end, located, following)
        if request.records:
            if records >= request.records:
                return _LocatedPage(located[-1].end, located, None)
            # The first batch may start before the requested offset.
            records += batch.end - max(batch.base, offset)
        located.append(batch)
    return _LocatedPage(end, located, None)


def _next_page_ranges(batches: Iterator[IndexedBatch]) -> list[LogRange]:
    """Return the log ranges of about one page of ``batches``."""
    ranges, size = [], 0
    # Corruption is reported by the read that needs these batches.
    with suppress(LogDamaged):
        for batch in islice(batches, DISK_PAGE_BATCHES_MAX):
            ranges.append((batch.lsn, batch.length))
            if (size := size + batch.length) >= DISK_PAGE_BYTES:
                break
    return ranges


def _read_unverified(store: PayloadStore, located: _LocatedPage) -> UnverifiedPage:
    parts = store.read_entries([(batch.lsn, batch.length) for batch in located.batches])
    checked = list(map(_reject_stale, located.batches, parts, strict=False))
    return UnverifiedPage(located.end, located.batches, checked, [])


def _reject_stale(batch: IndexedBatch, part: bytes | Absent) -> bytes | Absent:
    """Turn an intact entry that is not the indexed one into corruption.

    A recycled file still holds its former entries wherever a write was lost.
    """
    if not isinstance(part, bytes):
        return part
    base = int.from_bytes(part[_BASE_OFFSET])
    if base == batch.base or is_corrupt(part):
        return part
    return Corruption(
        batch.lsn, batch.lsn + batch.length, f"the entry there has base offset {base}"
    )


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
    report(CorruptRange(request.topic_id, request.partition, batch.base, batch.end, why))
    _log.error(
        "corrupt log: topic id %x, partition %d, offsets %d to %d cannot be read: %s",
        request.topic_id,
        request.partition,
        batch.base,
        batch.end,
        why,
        extra={"lsn": batch.lsn, "length": batch.length},
    )
    return batch.base, batch.end
