"""Determine from a bucket alone which of its rows a reader of the cluster could still read.

Segments keep their rows after a purge, a topic deletion or retention. The metadata object and
the topic records of later uploads say which rows those are.
"""

from typing import Final, NamedTuple

from sprawl._native import SegmentManifest, state_entries
from sprawl.clock import SECOND_NS
from sprawl.cloud.commit.metadata import METADATA_KEY, BucketMetadata, decode_metadata
from sprawl.cloud.store.bucket_reader import Bucket, parse_manifest_key
from sprawl.cloud.store.layout import DATA_PREFIX, TOPICS_PREFIX, object_name, unpack_values
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.cloud.tools.restore_topics import latest_topics

_PRIVATE_PREFIX: Final = b"~redrive."
# An upload that finished this long before the object was stored is assumed to be covered by it.
_COMMIT_DELAY_NS: Final = 3600 * SECOND_NS
# Nodes upload independently, so the last upload need not have the newest message.
_LATEST_MANIFESTS_COUNT: Final = 16


class ReadableRows(NamedTuple):
    """The segments to read, and the rows in them that have not been removed."""

    segments: list[ObjectInfo]
    """The current revisions of completely uploaded segments."""
    topics: dict[int, str]
    """Current name of each topic that is neither deleted nor private, by id."""
    starts: dict[tuple[int, int], int]
    """Log start offsets above 0, by topic id and partition."""
    newest_ns: int
    """The newest append time in the latest uploads, or 0 if there are none."""


def find_readable(bucket: Bucket) -> ReadableRows:
    """Read a bucket's metadata. Raises ObjectDamaged or LogDamaged if it is corrupt."""
    builds = {object_name(info.key): info for info in bucket.objects(TOPICS_PREFIX)}
    stored = {object_name(info.key): info for info in bucket.objects(DATA_PREFIX)}
    segments: list[ObjectInfo] = []
    manifests: dict[str, str] = {}
    by_recency: list[tuple[str, int, str]] = []
    for info in bucket.manifests():
        parsed, name = parse_manifest_key(info.key), object_name(info.key)
        if parsed is not None and parsed[0] in builds and name in stored:
            segments.append(stored[name])
            manifests[parsed[0]] = info.key
            day_prefix = info.key.rpartition("/")[0]
            by_recency.append((day_prefix, builds[parsed[0]].modified_ns, info.key))
    metadata, stored_ns = _read_metadata(bucket)
    uncovered = []
    for name in sorted(manifests, key=lambda name: builds[name].modified_ns):
        if builds[name].modified_ns >= stored_ns - _COMMIT_DELAY_NS:
            covers = SegmentManifest(bucket.read(manifests[name])).covers
            if any(last > metadata.covers.get(slot, -1) for slot, _, _, last in covers):
                uncovered.append(name)
    latest = latest_topics(
        metadata,
        uncovered,
        lambda name: _topic_records(bucket, builds[name]),
        max(1, metadata.taken_ns),
    )
    topics = {
        int.from_bytes(key, "big"): topic
        for key, topic in latest.items()
        if not topic.is_deleted and not topic.name.startswith(_PRIVATE_PREFIX)
    }
    starts = {(topic_id, number): start for topic_id, number, start, _ in metadata.offsets}
    for topic_id, topic in topics.items():
        for number, offset in enumerate(topic.purged_below):
            starts[topic_id, number] = max(offset, starts.get((topic_id, number), 0))
    return ReadableRows(
        segments,
        {topic_id: topic.name.decode() for topic_id, topic in topics.items()},
        {partition: start for partition, start in starts.items() if start},
        _newest_append_ns(bucket, [key for *_, key in sorted(by_recency)]),
    )


def _newest_append_ns(bucket: Bucket, manifest_keys: list[str]) -> int:
    latest = manifest_keys[-_LATEST_MANIFESTS_COUNT:]
    return max((SegmentManifest(bucket.read(key)).newest_ns for key in latest), default=0)


def _read_metadata(bucket: Bucket) -> tuple[BucketMetadata, int]:
    """Return the metadata object and the store's time of its upload, or an empty one and 0."""
    for info in bucket.objects(METADATA_KEY):
        if info.key == METADATA_KEY:
            return decode_metadata(bucket.read(METADATA_KEY)), info.modified_ns
    return BucketMetadata(covers={}, topics={}, offsets=[], subscriptions={}, taken_ns=0), 0


def _topic_records(bucket: Bucket, topics_object: ObjectInfo) -> dict[bytes, bytes]:
    return {
        key: record
        for value in unpack_values(bucket.read(topics_object.key))
        for key, record in state_entries(value)
        if record is not None
    }
