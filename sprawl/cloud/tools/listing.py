"""List a bucket's segments so that each offset is in one of them, even while a cluster changes it.

- Of a segment's revisions, the highest one with a manifest counts.
- A merge's outputs count once they have a topics object, and its inputs until then.

A listing is not atomic, but a merge adds and removes topics objects. These are therefore listed before
and after the segments, and the days on which they differ are listed again.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import date, timedelta
from itertools import groupby
from typing import Final, NamedTuple

from sprawl.cloud.store.bucket_reader import Bucket, parse_manifest_key
from sprawl.cloud.store.compatibility import require_foreign, unknown_object_error
from sprawl.cloud.store.layout import (
    DATA_PREFIX,
    MANIFESTS_PREFIX,
    TOPICS_PREFIX,
    first_part,
    is_merge_record_key,
    merge_record_key,
    object_day,
    object_name,
)
from sprawl.cloud.store.merge_record import decode_merge_record
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.cloud.tools.concurrency import run_concurrently
from sprawl.cloud.tools.progress import NO_PROGRESS, Progress
from sprawl.errors import ObjectDamaged, ObjectNotFound, Unavailable
from sprawl.log.catalogue.manifest_records import original_key

Fault = Callable[[str, str], None]
"""Called with an object's key and a description of its fault. Raises to abort the tool."""

DayRange = tuple[str, str]
"""The first and the last day, as ``YYYY-MM-DD``."""

ALL_DAYS: Final[DayRange] = ("0000-00-00", "9999-99-99")
_ATTEMPTS_MAX: Final = 20


class ListedSegment(NamedTuple):
    """A segment that has a manifest. ``size_bytes`` is None if its Parquet file is missing."""

    manifest_key: str
    manifest_bytes: int
    size_bytes: int | None
    topics: ObjectInfo | None
    """The topics object of its build, or None if the upload is unfinished."""

    @property
    def key(self) -> str:
        """The key of the Parquet file."""
        return f"{DATA_PREFIX}{self.manifest_key.removeprefix(MANIFESTS_PREFIX)}.parquet"

    @property
    def build(self) -> str:
        """The name of its build."""
        return _build_of(self.manifest_key)


@dataclass(slots=True)
class Listing:
    """The segments of some days in key order, and the topics objects of all days by build."""

    topics: dict[str, ObjectInfo]
    segments: list[ListedSegment] = field(default_factory=list)
    ignored_builds: set[str] = field(default_factory=set)
    """The inputs of committed merges, and the outputs of uncommitted ones."""


def list_segments(
    bucket: Bucket, fault: Fault, progress: Progress = NO_PROGRESS, days: DayRange = ALL_DAYS
) -> Listing:
    """List the segments of ``days``. ``fault`` gets corrupt merge records, whose outputs are ignored.

    Raises BucketTooNew for an unknown key, and Unavailable if a day changes during every attempt.
    """
    progress.start("Listing the bucket", unit="objects")
    listing = Listing(_list_topics(bucket, progress))
    pending: set[str] | None = None
    missing: set[str] = set()
    for _ in range(_ATTEMPTS_MAX):
        before = listing.topics
        found = _list_days(bucket, days, before, progress)
        ignored = _find_ignored_builds(bucket, found, fault)
        listing.topics = _list_topics(bucket, progress)
        changed = _find_changed_days(found, before, listing.topics)
        current = [
            one
            for one in found
            if one.build not in ignored and not is_merge_record_key(one.manifest_key)
        ]
        # A revision may have replaced a segment between the listings of manifests and files.
        absent = {one.manifest_key for one in current if one.size_bytes is None}
        changed.update(map(object_day, absent - missing))
        missing |= absent
        listing.ignored_builds |= ignored
        for day, segments in groupby(current, lambda one: object_day(one.manifest_key)):
            if day not in changed and (pending is None or day in pending):
                listing.segments += segments
        changed = {day for day in changed if days[0] <= day <= days[1]}
        pending = changed if pending is None else pending & changed
        if not pending:
            listing.segments.sort()
            listing.ignored_builds -= {one.build for one in listing.segments}
            return listing
        days = min(pending), max(pending)
    raise Unavailable(f"the objects of {days[0]} keep changing; try again later", retry_after_s=1)


def list_manifests(
    bucket: Bucket, days: DayRange, progress: Progress = NO_PROGRESS
) -> Iterator[ObjectInfo]:
    """Yield the manifest of each segment's highest revision, and the merge records."""
    listed = _list_objects(bucket, MANIFESTS_PREFIX, days, progress)
    for key, revisions in groupby(listed, lambda info: original_key(info.key)):
        if parse_manifest_key(key) is None:
            raise unknown_object_error(key)
        yield list(revisions)[-1]


def _list_objects(
    bucket: Bucket, prefix: str, days: DayRange, progress: Progress
) -> Iterator[ObjectInfo]:
    after = "" if days == ALL_DAYS else f"{prefix}day={days[0]}/"
    for info in bucket.objects(prefix, after):
        if (day := object_day(info.key)) > days[1]:
            return
        progress.advance(1)
        if day:
            yield info
        elif prefix != DATA_PREFIX:
            # A data file counts only through its manifest.
            require_foreign(info.key)


def _list_topics(bucket: Bucket, progress: Progress) -> dict[str, ObjectInfo]:
    listed = _list_objects(bucket, TOPICS_PREFIX, ALL_DAYS, progress)
    return {object_name(info.key): info for info in listed}


def _list_days(
    bucket: Bucket, days: DayRange, topics: Mapping[str, ObjectInfo], progress: Progress
) -> list[ListedSegment]:
    segments = [
        ListedSegment(info.key, info.size_bytes, None, topics.get(_build_of(info.key)))
        for info in list_manifests(bucket, days, progress)
    ]
    # A file is uploaded before its manifest, so this listing comes second.
    files = {one.key: one.size_bytes for one in _list_objects(bucket, DATA_PREFIX, days, progress)}
    return [one._replace(size_bytes=files.get(one.key)) for one in segments]


def _find_ignored_builds(bucket: Bucket, found: Iterable[ListedSegment], fault: Fault) -> set[str]:
    ignored, record_keys = set[str](), set[str]()
    for one in found:
        if not first_part(one.build):
            continue
        if one.topics is None:
            ignored.add(one.build)
            continue
        day = object_day(one.topics.key)
        # The record is stored under the merge's first day, which may not have been listed.
        if is_merge_record_key(one.manifest_key) or day != object_day(one.manifest_key):
            record_keys.add(merge_record_key(day, one.build))
    for key, data in run_concurrently(bucket.read, record_keys):
        try:
            ignored |= decode_merge_record(key, data.result()).input_builds
        except ObjectNotFound:
            continue  # The merge has finished.
        except ObjectDamaged as error:
            fault(key, error.detail)
            ignored.add(_build_of(key))
    return ignored


def _find_changed_days(
    found: Iterable[ListedSegment],
    before: Mapping[str, ObjectInfo],
    after: Mapping[str, ObjectInfo],
) -> set[str]:
    """Return the days of the builds that were removed, and of the merges that were committed."""
    changed = {build: before[build] for build in before.keys() - after.keys()}
    changed |= {build: after[build] for build in after.keys() - before.keys() if first_part(build)}
    days = {object_day(info.key) for info in changed.values()}
    # A build can continue after midnight.
    days |= {str(date.fromisoformat(day) + timedelta(1)) for day in days}
    return days | {object_day(one.manifest_key) for one in found if one.build in changed}


def _build_of(manifest_key: str) -> str:
    return manifest_key.rpartition("/")[2].partition("-")[0]
