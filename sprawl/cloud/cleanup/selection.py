"""Choose the segments that are worth rewriting, and divide them into batches. No I/O."""

from collections.abc import Iterator, Sequence
from typing import Final

from sprawl.cloud.commit.slot_requests import SegmentUsage
from sprawl.limits import MIB

# Above this ratio of stored to live bytes, some segment is over 2/7 removed messages. Rewriting it
# writes less than 2.5 bytes for each byte that it frees.
_SPACE_AMPLIFICATION_MAX: Final = 1.4
# No upload is committed while a batch is replaced, and the worker holds its downloads in memory.
_BATCH_SEGMENTS_MAX: Final = 8
_BATCH_DOWNLOAD_BYTES: Final = 32 * MIB


def select_segments(usages: Sequence[SegmentUsage], *, is_full: bool) -> list[SegmentUsage]:
    """Return the segments to rewrite, those with the largest share of removed messages first."""
    candidates = [one for one in usages if one.removals]
    candidates.sort(key=lambda one: one.reclaimable_bytes / one.size_bytes, reverse=True)
    stored_bytes = sum(one.size_bytes for one in usages)
    live_bytes = stored_bytes - sum(one.reclaimable_bytes for one in candidates)
    for count, one in enumerate(candidates):
        is_cheap = 2 * one.reclaimable_bytes >= one.size_bytes
        if not (is_full or is_cheap or stored_bytes > _SPACE_AMPLIFICATION_MAX * live_bytes):
            return candidates[:count]
        stored_bytes -= one.reclaimable_bytes
    return candidates


def split_into_batches(usages: Sequence[SegmentUsage]) -> Iterator[list[SegmentUsage]]:
    """Yield the groups of segments to replace together."""
    batch: list[SegmentUsage] = []
    download_bytes = 0
    for one in usages:
        size = one.size_bytes if one.has_live_rows else 0
        is_full = len(batch) == _BATCH_SEGMENTS_MAX or download_bytes + size > _BATCH_DOWNLOAD_BYTES
        if batch and is_full:
            yield batch
            batch, download_bytes = [], 0
        batch.append(one)
        download_bytes += size
    if batch:
        yield batch
