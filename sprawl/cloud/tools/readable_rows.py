"""Determine from a bucket alone which of its rows a reader of the cluster could still read.

Segments keep their rows after a purge, a topic deletion or retention. The metadata object and
the topic records of later uploads say which rows those are.
"""

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from sprawl.cloud.commit.live_topics import find_live_topics
from sprawl.cloud.commit.metadata import BucketMetadata, decode_metadata
from sprawl.cloud.commit.topic_records import latest_topics
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.store.compatibility import parse_manifest
from sprawl.cloud.store.layout import (
    METADATA_KEY,
    first_part,
    is_merge_record_key,
    manifest_key,
    object_day,
    object_name,
)
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.cloud.tools.concurrency import read_concurrently
from sprawl.cloud.tools.inventory_check import check_inventory
from sprawl.cloud.tools.listing import (
    ALL_DAYS,
    DayRange,
    Listing,
    list_manifests,
    list_segments,
)
from sprawl.cloud.tools.progress import NO_PROGRESS, Progress
from sprawl.cloud.tools.restore import read_state_objects
from sprawl.errors import ObjectDamaged, ObjectNotFound
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.cloud")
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
    hidden: list[tuple[int, int, int, int]]
    """The topic id, partition, start and exclusive end of each range that a restore has hidden."""
    newest_ns: int
    """The newest append time in the latest uploads, or 0 if there are none."""


def find_readable(
    bucket: Bucket,
    days: DayRange = ALL_DAYS,
    progress: Progress = NO_PROGRESS,
    *,
    skips_damaged: bool = False,
) -> ReadableRows:
    """Read a bucket's metadata. Raises BucketTooNew, or ObjectDamaged or LogDamaged if corrupt.

    If ``days`` have no segment, the result has one of another day, which provides the schema.
    A missing segment raises ObjectDamaged, or is only logged with ``skips_damaged``.
    """

    def report_missing(key: str, why: str) -> None:
        if not skips_damaged:
            raise ObjectDamaged(f"{key}: {why} (use --skip-damaged to query without it)")
        _log.warning("warning: the result omits %s: %s", key, why)

    bucket.check_format()
    listing = list_segments(bucket, _raise_fault, progress, days)
    for one in listing.segments:
        if one.topics is not None and one.size_bytes is None:
            report_missing(one.key, "the segment is missing from the bucket")
    check_inventory(
        bucket,
        report_missing,
        has_manifest={one.manifest_key for one in listing.segments}.__contains__,
        is_finished=listing.topics.__contains__,
        reports_lone_files=True,
        days=days,
    )
    if not (segments := _complete_segments(listing)) and days != ALL_DAYS:
        segments = _complete_segments(list_segments(bucket, _raise_fault, progress))[-1:]
    builds = listing.topics
    metadata, stored_ns = _read_metadata(bucket)
    uncovered, newest_ns = _read_latest_uploads(bucket, builds, metadata, stored_ns)
    latest = latest_topics(
        metadata,
        uncovered,
        lambda names: read_state_objects(bucket, (builds[name] for name in names), _raise_fault),
        max(1, metadata.taken_ns),
    )
    live = find_live_topics(latest, metadata)
    # The level can rise while the bucket is listed.
    bucket.check_format()
    return ReadableRows(
        segments,
        live.names,
        live.starts,
        live.hidden,
        newest_ns or _newest_append_ns(bucket, segments[-1:]),
    )


def _raise_fault(key: str, why: str) -> None:
    raise ObjectDamaged(f"{key}: {why}")


def _complete_segments(listing: Listing) -> list[ObjectInfo]:
    return [
        ObjectInfo(one.key, one.size_bytes, "", one.topics.modified_ns)
        for one in listing.segments
        if one.topics is not None and one.size_bytes is not None
    ]


def _read_latest_uploads(
    bucket: Bucket, builds: Mapping[str, ObjectInfo], metadata: BucketMetadata, stored_ns: int
) -> tuple[list[str], int]:
    """Return the builds that the metadata object does not cover, and the newest append time."""
    # Only covered builds are merged.
    recent = {
        name
        for name, info in builds.items()
        if info.modified_ns >= stored_ns - _COMMIT_DELAY_NS and not (stored_ns and first_part(name))
    }
    last_day = max((object_day(info.key) for info in builds.values()), default=ALL_DAYS[0])
    first_day = min((object_day(builds[name].key) for name in recent), default=last_day)
    build_of = {
        info: name
        for info in list_manifests(bucket, (first_day, ALL_DAYS[1]))
        if (name := object_name(info.key).partition("-")[0]) in builds
        and not is_merge_record_key(info.key)
    }
    by_recency = sorted(
        build_of, key=lambda one: (object_day(one.key), builds[build_of[one]].modified_ns)
    )
    one_per_build = {name: info for info, name in build_of.items() if name in recent}
    uncovered, newest_ns = set(), 0
    for info, data in read_concurrently(
        bucket, {*by_recency[-_LATEST_MANIFESTS_COUNT:], *one_per_build.values()}
    ):
        with suppress(ObjectNotFound):
            manifest = parse_manifest(info.key, data.result())
            newest_ns = max(newest_ns, manifest.newest_ns)
            if any(last > metadata.covers.get(slot, -1) for slot, _, _, last in manifest.covers):
                uncovered.add(build_of[info])
    return sorted(uncovered & recent, key=lambda name: (builds[name].modified_ns, name)), newest_ns


def _newest_append_ns(bucket: Bucket, segments: Iterable[ObjectInfo]) -> int:
    keys = (manifest_key(info.key) for info in segments)
    manifests = (parse_manifest(key, bucket.read(key)) for key in keys)
    return max((manifest.newest_ns for manifest in manifests), default=0)


def _read_metadata(bucket: Bucket) -> tuple[BucketMetadata, int]:
    """Return the metadata object and the store's time of its upload, or an empty one and 0."""
    for info in bucket.objects(METADATA_KEY):
        if info.key == METADATA_KEY:
            return decode_metadata(bucket.read(METADATA_KEY)), info.modified_ns
    return BucketMetadata(covers={}, topics={}, offsets=[], subscriptions={}, taken_ns=0), 0
