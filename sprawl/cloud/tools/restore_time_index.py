"""Rebuild the time indexes of restored partitions from the statistics in their segments' footers."""

from array import array
from collections.abc import Iterable, Iterator
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.log.checkpoint.records import slot_state_prefix
from sprawl.log.checkpoint.time_index import NO_TIMESTAMP, PartitionId, Span, build_pages, clip

RowGroupSpan = tuple[PartitionId, int, int, int]
"""A partition, and the fields of its ``Span`` in one row group."""


class TimeIndexBuilder:
    """Collects a span for each partition in each row group."""

    def __init__(self) -> None:
        self._slots: Final[dict[PartitionId, int]] = {}
        # The three fields of each span, in any order of spans.
        self._fields: Final[dict[PartitionId, array[int]]] = {}

    def add(self, manifest: SegmentManifest, spans: Iterable[RowGroupSpan]) -> None:
        """Add the spans of one segment."""
        for partition_id, start, end, bound_ms in spans:
            if (fields := self._fields.get(partition_id)) is None:
                fields = self._fields[partition_id] = array("q")
                if partition_id not in self._slots:
                    self._slots.update((one.partition_id, one.slot) for one in manifest.partitions)
            fields.fromlist([start, end, bound_ms])

    def states(self, ends: dict[PartitionId, int]) -> Iterator[dict[bytes, bytes]]:
        """Yield the state records of each partition's index, up to its restored end offset."""
        for partition_id, fields in self._fields.items():
            prefix = slot_state_prefix(self._slots[partition_id])
            spans = _join(sorted(zip(fields[::3], fields[1::3], fields[2::3], strict=True)))
            if spans := clip(spans, 0, ends.get(partition_id, 0)):
                yield {prefix + key: page for key, page in build_pages(partition_id, spans)}


def _join(ordered: Iterable[tuple[int, int, int]]) -> list[Span]:
    """Make spans adjacent from offset 0. Overlapping ones are merged."""
    spans: list[Span] = []
    for start, end, bound_ms in ordered:
        previous_end = spans[-1].end if spans else 0
        if start < previous_end:
            last = spans.pop()
            spans.append(Span(last.start, max(last.end, end), max(last.bound_ms, bound_ms)))
        else:
            spans.append(Span(previous_end, end, max(bound_ms, NO_TIMESTAMP)))
    return spans
