"""Estimate from the catalogue how much of each segment is removed messages.

Nothing is downloaded: a row group's size is divided in proportion to the log sizes of its rows.
"""

from collections.abc import Iterable, Sequence
from functools import cache
from itertools import chain
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.commit.segment_scans import scan_parts, slot_of_part
from sprawl.cloud.commit.slot_requests import Removal, SegmentUsage, SlotReport
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.common.native_types import CloudSpan
from sprawl.log.catalogue.manifest_records import original_key
from sprawl.system.clock import SECOND_NS

_ALL_OFFSETS: Final = (1 << 63) - 1
# Bounds the duration of a scan, and the size of its response.
_PAGE_RANGES: Final = 50_000


def scan_usage(log: LocalLog, slots: Sequence[int], keys: Iterable[str] | None) -> SlotReport:
    """Report the usage of the given segments, or of all, in the first of ``slots``. Blocks."""
    scanned, parts = scan_parts(log.catalogue, slots, keys)
    rules, usages = RemovalRules(log), []
    ranges_count, last_slot = 0, -1
    for name, part in parts.items():
        slot = slot_of_part(name)
        if ranges_count >= _PAGE_RANGES and slot != last_slot:
            del scanned[scanned.index(slot) :]
            break
        usages.append(rules.usage(part))
        ranges_count, last_slot = ranges_count + len(part.partitions), slot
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


class RemovalRules:
    """Decides which rows are removed, during one scan."""

    def __init__(self, log: LocalLog) -> None:
        self.now_ns: Final = log.now_ns()
        self._engine: Final = log.engine
        self._downtime: Final = log.engine.clock.downtime()
        self._retention: Final = cache(log.engine.topics.segment_retention)

    def usage(self, part: SegmentManifest) -> SegmentUsage:
        """Return the live and the removed rows of a manifest part."""
        groups, removals = part.usage([self._removal(s) for s in part.partitions if s.records])
        return SegmentUsage(part.key, part.size, {one[0]: one[1:] for one in groups}, removals)

    def start_offset(self, topic_id: int, partition: int) -> int:
        """Return the offset below which a partition's rows are removed."""
        if (retention := self._retention(topic_id)) is None:
            return _ALL_OFFSETS
        _, start_offsets = retention
        return start_offsets[partition] if partition < len(start_offsets) else 0

    def removal_time_ns(self, span: CloudSpan) -> int:
        """Return when the rows of a span with a TTL count as removed, without further downtime."""
        return -(-span.expiry_ns // SECOND_NS) * SECOND_NS + self._downtime_ns(span)

    def _removal(self, span: CloudSpan) -> Removal:
        expired_ns = max(0, self.now_ns - self._downtime_ns(span)) // SECOND_NS * SECOND_NS
        settled = self._engine.settled.ranges(span.partition_id, span.first, span.last + 1)
        start_offset = self.start_offset(*span.partition_id)
        return *span.partition_id, start_offset, expired_ns, *chain.from_iterable(settled)

    def _downtime_ns(self, span: CloudSpan) -> int:
        return sum(max(0, end - max(start, span.oldest_ns)) for start, end in self._downtime)
