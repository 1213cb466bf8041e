"""Estimate from the catalogue how much of each segment is removed messages.

Nothing is downloaded: a row group's size is divided in proportion to the log sizes of its rows.
"""

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.clock import SECOND_NS
from sprawl.cloud.commit.slot_requests import Removal, SegmentUsage, SlotReport
from sprawl.cloud.commit.slot_scans import scan_parts, slot_of_part
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.log.catalogue.manifest_records import original_key

_ALL_OFFSETS: Final = (1 << 63) - 1
# Bounds the duration of a scan, and the size of its response.
_PAGE_RANGES: Final = 50_000


def scan_usage(log: LocalLog, slots: Sequence[int]) -> SlotReport:
    """Report the usage of the first of ``slots``, which are in ascending order. Blocks."""
    scanned, parts = scan_parts(log.store, log.catalogue, slots)
    rules, usages = _RemovalRules(log), []
    ranges_count, last_slot = 0, -1
    for name, part in parts.items():
        slot = slot_of_part(name)
        if ranges_count >= _PAGE_RANGES and slot != last_slot:
            del scanned[scanned.index(slot) :]
            break
        candidates = rules.removals(part)
        groups, removals = part.usage(candidates)
        usages.append(SegmentUsage(part.key, part.size, {g[0]: g[1:] for g in groups}, removals))
        ranges_count, last_slot = ranges_count + len(candidates), slot
    return SlotReport(scanned, usages=merge_usages(usages))


def merge_usages(usages: Iterable[SegmentUsage]) -> list[SegmentUsage]:
    """Combine what several slots report about the newest revision of each segment."""
    by_key: dict[str, SegmentUsage] = {}
    for usage in usages:
        merged = by_key.setdefault(usage.key, SegmentUsage(usage.key, usage.size_bytes, {}, []))
        merged.removals += usage.removals
        for ordinal, (size, live, removed) in usage.groups.items():
            _, other_live, other_removed = merged.groups.get(ordinal, (0, 0, 0))
            merged.groups[ordinal] = size, live + other_live, removed + other_removed
    return list({original_key(key): by_key[key] for key in sorted(by_key)}.values())


class _RemovalRules:
    """Decides which rows are removed, during one scan."""

    def __init__(self, log: LocalLog) -> None:
        self._now_ns: Final = log.now_ns()
        self._downtime: Final = log.engine.downtime()
        self._retention: Final = cache(log.engine.segment_retention)

    def removals(self, part: SegmentManifest) -> list[Removal]:
        """Return a removal for each partition that has rows in a manifest part."""
        return [
            (
                *span.partition_id,
                self._start_offset(*span.partition_id),
                self._expired_ns(span.oldest_ns),
            )
            for span in part.partitions
            if span.records
        ]

    def _start_offset(self, topic_id: int, partition: int) -> int:
        if (retention := self._retention(topic_id)) is None:
            return _ALL_OFFSETS
        _, start_offsets = retention
        return start_offsets[partition] if partition < len(start_offsets) else 0

    def _expired_ns(self, oldest_ns: int) -> int:
        """Return the latest expiry time that has passed, not counting downtime since ``oldest_ns``."""
        downtime_ns = sum(max(0, end - max(start, oldest_ns)) for start, end in self._downtime)
        return max(0, self._now_ns - downtime_ns) // SECOND_NS * SECOND_NS
