"""Rebuild the time indexes of restored partitions from the statistics in their segments' footers."""

from array import array
from collections.abc import Iterable, Iterator
from typing import Final

from sprawl._native import SegmentManifest
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.tools.concurrency import run_concurrently
from sprawl.errors import SprawlError
from sprawl.log.checkpoint.records import slot_state_prefix
from sprawl.log.checkpoint.time_index import NO_TIMESTAMP, PartitionId, Span, build_pages, clip

_Listed = tuple[str, SegmentManifest]
# An estimate of the memory for a footer and its decoded form, per encoded byte.
_FOOTER_MEMORY_FACTOR: Final = 8


class TimeIndexBuilder:
    """Collects a span for each partition in each row group."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket: Final = bucket
        self._slots: Final[dict[PartitionId, int]] = {}
        # The three fields of each span, in any order of spans.
        self._fields: Final[dict[PartitionId, array[int]]] = {}

    def add_all(self, manifests: Iterable[_Listed]) -> Iterator[_Listed]:
        """Add the segment of each (build name, manifest), and pass the pairs on."""
        for listed, spans in run_concurrently(self._read_spans, manifests, _footer_memory_bytes):
            for partition_id, *fields in spans.result():
                if partition_id not in self._slots:
                    self._slots.update((one.partition_id, one.slot) for one in listed[1].partitions)
                self._fields.setdefault(partition_id, array("q")).extend(fields)
            yield listed

    def states(self, ends: dict[PartitionId, int]) -> Iterator[dict[bytes, bytes]]:
        """Yield the state records of each partition's index, up to its restored end offset."""
        for partition_id, fields in self._fields.items():
            prefix = slot_state_prefix(self._slots[partition_id])
            spans = _join(sorted(zip(fields[::3], fields[1::3], fields[2::3], strict=True)))
            if spans := clip(spans, 0, ends.get(partition_id, 0)):
                yield {prefix + key: page for key, page in build_pages(partition_id, spans)}

    def _read_spans(self, listed: _Listed) -> list[tuple[PartitionId, int, int, int]]:
        _, manifest = listed
        try:
            footer = self._bucket.read_range(
                manifest.key, manifest.footer_at, manifest.size - manifest.footer_at
            )
        except SprawlError:
            # Nodes read without the footer, and index these offsets when they first search them.
            footer = b""
        return manifest.time_spans(footer)


def _footer_memory_bytes(listed: _Listed) -> int:
    _, manifest = listed
    return _FOOTER_MEMORY_FACTOR * (manifest.size - manifest.footer_at)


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
