"""Download and check the manifests and footers of the segments that a restore has listed."""

from collections.abc import Iterator, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from sprawl._native import SegmentManifest
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.store.compatibility import parse_manifest
from sprawl.cloud.store.layout import manifest_key
from sprawl.cloud.tools.concurrency import run_concurrently
from sprawl.cloud.tools.listing import Fault, ListedSegment
from sprawl.cloud.tools.progress import Progress
from sprawl.cloud.tools.restore_time_index import RowGroupSpan
from sprawl.errors import LogDamaged, ObjectDamaged, SprawlError
from sprawl.limits import MANIFEST_PART_BYTES
from sprawl.log.catalogue.manifest_records import MANIFEST_PART_KEY, Record

# Batches let the downloads run far enough ahead to continue while the catalogue is written.
_BATCH_SEGMENTS_MAX: Final = 16
_BATCHES_MIN: Final = 512
# Estimates of the memory for a result and for a decoded footer, per byte of the manifest.
_RESULT_MEMORY_FACTOR: Final = 4
_FOOTER_MEMORY_FACTOR: Final = 300


class ValidSegment(NamedTuple):
    """A segment whose manifest matches its key and size."""

    build: str
    manifest: SegmentManifest
    parts: list[Record]
    spans: list[RowGroupSpan]
    groups_with_job_ids: list[int]


def read_segments(
    bucket: Bucket, segments: Sequence[ListedSegment], fault: Fault, progress: Progress
) -> Iterator[ValidSegment]:
    """Yield the valid segments in order, and report the others to ``fault``."""
    progress.start("Restoring manifests", len(segments), "segments")
    count = min(1 + len(segments) // _BATCHES_MIN, _BATCH_SEGMENTS_MAX)
    batches = (segments[at : at + count] for at in range(0, len(segments), count))
    for batch, results in run_concurrently(
        lambda batch: [_read_segment(bucket, one) for one in batch], batches, _memory_bytes
    ):
        progress.advance(len(batch))
        for result in results.result():
            if isinstance(result, ValidSegment):
                yield result
            else:
                fault(*result)


def _memory_bytes(batch: Sequence[ListedSegment]) -> int:
    # A footer is at most about 1/16 of its file, and eight times as large once decoded.
    footer_bytes = max(
        min(_FOOTER_MEMORY_FACTOR * one.manifest_bytes, (one.size_bytes or 0) // 2) for one in batch
    )
    return footer_bytes + _RESULT_MEMORY_FACTOR * sum(one.manifest_bytes for one in batch)


def _read_segment(bucket: Bucket, segment: ListedSegment) -> ValidSegment | tuple[str, str]:
    """Return the segment, or the key of a faulty object and the reason."""
    try:
        manifest = parse_manifest(segment.manifest_key, bucket.read(segment.manifest_key))
        if manifest_key(manifest.key) != segment.manifest_key:
            return segment.manifest_key, f"it describes {manifest.key}"
    except (LogDamaged, ObjectDamaged) as error:
        return segment.manifest_key, error.detail
    if (size := segment.size_bytes) != manifest.size:
        has = "is missing" if size is None else f"has {size} bytes"
        return manifest.key, f"it {has}, its manifest says {manifest.size}"
    try:
        at = manifest.footer_at
        footer = bucket.read_range(manifest.key, at, manifest.size - at)
    except SprawlError:
        # Nodes read without the footer, and index these offsets when they first search them.
        footer = b""
    spans, groups = manifest.time_spans(footer), manifest.groups_with_job_ids(footer)
    return ValidSegment(segment.build, manifest, _split(manifest), spans, groups)


def _split(manifest: SegmentManifest) -> list[Record]:
    records, segment_number = [], manifest.part[0]
    for slot, parts in filter(itemgetter(1), manifest.slots(MANIFEST_PART_BYTES)):
        ((_, _, _, last),) = SegmentManifest(parts[0]).covers
        for number, part in enumerate(parts):
            records.append((MANIFEST_PART_KEY.pack(slot, last, segment_number, number), part))
    return records
