"""Choose the segments that are worth rewriting, and divide them into batches. No I/O."""

from collections.abc import Iterator, Sequence
from typing import Final

from sprawl.cloud.commit import usage_tracking
from sprawl.cloud.commit.slot_requests import SegmentUsage
from sprawl.limits import MIB

# No upload is committed while a batch is replaced, and the worker holds its downloads in memory.
_BATCH_SEGMENTS_MAX: Final = 8
_BATCH_DOWNLOAD_BYTES: Final = 32 * MIB


def select_segments(usages: Sequence[SegmentUsage], *, is_full: bool) -> list[SegmentUsage]:
    """Return the candidates to rewrite, those with the largest share of removed messages first.

    A node that proposes a segment may store only the slots whose rows are removed.
    """
    share_min = 0 if is_full else 1 - 1 / usage_tracking.SPACE_AMPLIFICATION_MAX
    selected = (one for one in usages if one.removals and _removed_share(one) >= share_min)
    return sorted(selected, key=_removed_share, reverse=True)


def _removed_share(usage: SegmentUsage) -> float:
    return usage.reclaimable_bytes / usage.size_bytes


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
