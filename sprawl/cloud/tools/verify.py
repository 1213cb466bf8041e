"""Verify a bucket's objects against their manifests, without a node.

Every segment is read in full. Per-partition and per-build data goes to a temporary database, which
bounds memory use. Faults are reported as they are found; only a store failure or a bucket that is too
new aborts the run. A node may upload or delete concurrently, so differences between listings are
rechecked.
"""

import hashlib
import sqlite3
import struct
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import chain
from typing import Final

import xxhash

from sprawl._native import SegmentManifest, topic_id_text
from sprawl.cloud.commit.metadata import decode_metadata
from sprawl.cloud.commit.topic_records import parse_topic_record
from sprawl.cloud.store.bucket_reader import (
    Bucket,
    parse_manifest_key,
)
from sprawl.cloud.store.compatibility import parse_manifest
from sprawl.cloud.store.layout import (
    DATA_PREFIX,
    HISTORY_KEY,
    METADATA_KEY,
    RECEIPTS_PREFIX,
    SUBSCRIPTIONS_KEY,
    first_part,
    manifest_key,
)
from sprawl.cloud.store.transaction_index import INDEX_KEY_PREFIX
from sprawl.cloud.tools.concurrency import read_concurrently, run_concurrently
from sprawl.cloud.tools.inventory_check import check_inventory
from sprawl.cloud.tools.listing import (
    Fault,
    ListedSegment,
    Listing,
    list_segments,
)
from sprawl.cloud.tools.progress import NO_PROGRESS, Progress
from sprawl.cloud.tools.state_objects import decode_records
from sprawl.errors import LogDamaged, ObjectDamaged, ObjectNotFound, Unavailable
from sprawl.limits import BUCKET_CHUNK_BYTES, MANIFEST_BYTES_MAX
from sprawl.log.catalogue.manifest_records import original_key

_PASSES_MAX: Final = 20
_PARTITION_KEY: Final = struct.Struct(">QH")
_OFFSET_STRUCT: Final = struct.Struct(">Q")
_CREATE_TABLES_SQL: Final = """
    create table parts (cover text, part integer, parts integer, covers blob, key text);
    create table totals (records integer, size integer, oldest integer, newest integer, key text);
    create table replaced (key text primary key) without rowid;
    create table copies (key text primary key) without rowid;
    create table ranges (place blob, first blob, last blob, key text);
    create table finished (cover text primary key) without rowid;
    create table topics (id blob primary key) without rowid;
"""


@dataclass(slots=True)
class VerificationSummary:
    """A verification summary.

    ``unfinished_builds`` and ``unnamed_objects`` (segments without a manifest) come from running or
    aborted uploads or merges. ``removed_segments`` were deleted when no record was readable.
    ``missing_segments`` are in the inventory, but gone together with their manifests.
    """

    cluster_id: str
    history: str = ""
    manifests: int = 0
    builds: int = 0
    records: int = 0
    bytes: int = 0
    partitions: int = 0
    topics: int = 0
    unfinished_builds: int = 0
    removed_segments: int = 0
    unnamed_objects: int = 0
    missing_segments: int = 0
    faults: int = 0
    oldest_ns: int = 0
    newest_ns: int = 0


def verify(bucket: Bucket, fault: Fault, progress: Progress = NO_PROGRESS) -> VerificationSummary:
    """Verify everything under the cluster's prefix, calling ``fault`` for each problem."""
    bucket.check_format()
    found = VerificationSummary(bucket.cluster_id)

    def report(key: str, why: str) -> None:
        found.faults += 1
        fault(key, why)

    with closing(_ManifestDatabase()) as ledger:
        found.history = _read_history(bucket, report)
        _check_metadata(bucket, report)
        listing = _verify_current_segments(bucket, ledger, report, progress)
        found.manifests, found.records, found.bytes, found.oldest_ns, found.newest_ns = (
            ledger.totals()
        )
        _check_topic_objects(bucket, listing, ledger, report, progress)
        progress.start("Checking receipts, offsets and the inventory")
        _check_subscription_records(bucket, report)
        for key, why in ledger.faults():
            report(key, why)
        found.unnamed_objects = _check_segments_without_manifest(bucket, ledger, report)
        found.missing_segments = check_inventory(
            bucket, report, has_manifest=ledger.has, is_finished=ledger.is_finished
        )
        found.builds, found.partitions, found.topics = ledger.counts()
        found.unfinished_builds, found.removed_segments = ledger.missing()
    # The level can rise during the run.
    bucket.check_format()
    return found


def _read_history(bucket: Bucket, report: Fault) -> str:
    try:
        return bucket.history().history
    except (ObjectNotFound, ObjectDamaged) as error:
        report(HISTORY_KEY, error.detail)
        return ""


def _check_metadata(bucket: Bucket, report: Fault) -> None:
    try:
        for record in decode_metadata(bucket.read(METADATA_KEY)).topics.values():
            parse_topic_record(record)
    except ObjectNotFound:
        return  # A restore can do without it.
    except ObjectDamaged as error:
        report(METADATA_KEY, error.detail)


def _verify_current_segments(
    bucket: Bucket, ledger: _ManifestDatabase, report: Fault, progress: Progress
) -> Listing:
    """Verify all segments, and the replacements of those that are removed before they are read."""
    checked: set[str] = set()
    for _ in range(_PASSES_MAX):
        listing = list_segments(bucket, report, progress)
        if replaced := checked - {one.manifest_key for one in listing.segments}:
            ledger.remove(replaced)
            checked -= replaced
        unchecked = [one for one in listing.segments if one.manifest_key not in checked]
        checked.update(_verify_segments(bucket, unchecked, ledger, report, progress))
        if len(checked) == len(listing.segments):
            return listing
    raise Unavailable(
        "segments keep being replaced before they are read; try again later", retry_after_s=1
    )


def _verify_segments(
    bucket: Bucket,
    segments: Sequence[ListedSegment],
    ledger: _ManifestDatabase,
    report: Fault,
    progress: Progress,
) -> Iterator[str]:
    """Report the faults of each segment and its manifest. Yield the manifest keys that still exist."""

    def check(segment: ListedSegment) -> tuple[SegmentManifest, list[str]]:
        if segment.manifest_bytes > MANIFEST_BYTES_MAX:
            raise ObjectDamaged(f"{segment.manifest_bytes} bytes exceed {MANIFEST_BYTES_MAX}")
        manifest = parse_manifest(segment.manifest_key, bucket.read(segment.manifest_key))
        if manifest_key(manifest.key) != segment.manifest_key:
            raise ObjectDamaged(f"it describes {manifest.key}")
        return manifest, list(_object_faults(bucket, manifest))

    progress.start("Verifying segments", sum(one.size_bytes or 0 for one in segments))
    for segment, result in run_concurrently(
        # The next chunk arrives before the last one is released.
        check,
        segments,
        lambda one: one.manifest_bytes + min(one.size_bytes or 0, 2 * BUCKET_CHUNK_BYTES),
    ):
        ledger.record_listed_key(segment.manifest_key)
        try:
            manifest, faults = result.result()
        except ObjectNotFound:
            continue  # Deleted since the listing.
        except (LogDamaged, ObjectDamaged) as error:
            report(segment.manifest_key, error.detail)
            yield segment.manifest_key
            continue
        for why in faults:
            report(manifest.key, why)
        progress.advance(manifest.size)
        ledger.add(segment.manifest_key, manifest)
        yield segment.manifest_key


def _object_faults(bucket: Bucket, manifest: SegmentManifest) -> Iterator[str]:
    hasher = xxhash.xxh3_128() if manifest.uses_xxh3 else hashlib.sha256()
    size, sums = 0, _Checksums(manifest.checksums)
    try:
        for chunk in bucket.chunks(manifest.key):
            hasher.update(chunk)
            size += len(chunk)
            yield from sums.feed(chunk)
    except ObjectNotFound:
        # If the manifest is gone too, the segment was deleted concurrently.
        if not bucket.has(manifest_key(manifest.key)):
            raise
        yield "it has a manifest but is missing"
        return
    except ObjectDamaged as error:
        yield error.detail
        return
    if size != manifest.size:
        yield f"it has {size} bytes, its manifest says {manifest.size}"
    elif hasher.digest() != manifest.digest:
        yield f"its {'XXH3-128' if manifest.uses_xxh3 else 'SHA-256'} does not match its manifest"


class _Checksums:
    """Verifies a stream against ascending (start, length, checksum) ranges."""

    def __init__(self, ranges: Sequence[tuple[int, int, int]]) -> None:
        self._ranges = ranges
        self._range_index = 0
        self._stream_position = 0
        self._hash = xxhash.xxh3_64()

    def feed(self, chunk: bytes) -> Iterator[str]:
        """Consume the next chunk, and yield an error for each corrupt range that ends in it."""
        view, end = memoryview(chunk), self._stream_position + len(chunk)
        while self._range_index < len(self._ranges):
            start, length, expected = self._ranges[self._range_index]
            stop = start + length
            self._hash.update(
                view[
                    max(start, self._stream_position) - self._stream_position : max(
                        0, stop - self._stream_position
                    )
                ]
            )
            if stop > end:
                break
            if self._hash.intdigest() != expected:
                yield f"checksum mismatch in bytes {start} to {stop}"
            self._range_index += 1
            self._hash.reset()
        self._stream_position = end


def _check_topic_objects(
    bucket: Bucket, listing: Listing, ledger: _ManifestDatabase, report: Fault, progress: Progress
) -> None:
    objects = [
        info for build, info in listing.topics.items() if build not in listing.ignored_builds
    ]
    progress.start("Verifying topic configurations", len(objects), "objects")
    for info, data in read_concurrently(bucket, objects):
        progress.advance(1)
        records: dict[bytes, bytes | None] = {}
        try:
            decode_records(info.key, data.result(), records)
            for record in filter(None, records.values()):
                parse_topic_record(record)
        except ObjectNotFound:
            continue  # Merged since the listing.
        except (LogDamaged, ObjectDamaged) as error:
            report(info.key, error.detail)
        ledger.add_topics(key for key in records if not key.startswith(INDEX_KEY_PREFIX))
        ledger.finish(info.key.rpartition("/")[2])


def _check_subscription_records(bucket: Bucket, report: Fault) -> None:
    subscriptions = (
        one for one in bucket.objects(SUBSCRIPTIONS_KEY) if one.key == SUBSCRIPTIONS_KEY
    )
    objects = chain(subscriptions, bucket.objects(RECEIPTS_PREFIX))
    for info, data in read_concurrently(bucket, objects):
        try:
            decode_records(info.key, data.result(), {})
        except ObjectNotFound:
            continue  # Deleted since the listing.
        except (LogDamaged, ObjectDamaged) as error:
            report(info.key, error.detail)


def _check_segments_without_manifest(
    bucket: Bucket, ledger: _ManifestDatabase, report: Fault
) -> int:
    """Report the segments of complete uploads that lack a manifest.

    Return the number of other data objects without one, such as those of running uploads.
    """
    count = 0
    for info in bucket.objects(DATA_PREFIX):
        try:
            key = manifest_key(info.key)
        except ObjectDamaged:
            count += 1  # A foreign object.
            continue
        if ledger.has(key):
            continue
        cover, _ = parse_manifest_key(key) or ("", 0)
        # The manifest may have been uploaded, or the segment deleted, since the listing.
        # A revision without a manifest is from a running or interrupted compaction.
        is_complete = ledger.is_finished(cover) and original_key(key) == key
        if is_complete and not bucket.has(key) and bucket.has(info.key):
            report(info.key, "its build is complete, but it has no manifest")
        else:
            count += 1
    return count


class _ManifestDatabase:
    """A temporary SQLite database for cross-checking manifests and topic configurations."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.executescript(_CREATE_TABLES_SQL)

    def close(self) -> None:
        """Close and delete the database."""
        self._database.close()

    def add(self, key: str, manifest: SegmentManifest) -> None:
        """Record which upload the manifest at ``key`` belongs to, and its offset ranges."""
        cover, part = parse_manifest_key(key) or ("", 0)
        covers = hashlib.sha256(repr(manifest.covers).encode()).digest()
        self._database.execute(
            "insert into parts values (?, ?, ?, ?, ?)",
            (cover, part, manifest.part[1] - first_part(cover), covers, key),
        )
        self._database.execute(
            "insert into totals values (?, ?, ?, ?, ?)",
            (manifest.records, manifest.size, manifest.oldest_ns, manifest.newest_ns, key),
        )
        self._database.executemany(
            "insert into ranges values (?, ?, ?, ?)",
            (
                (
                    _PARTITION_KEY.pack(*span.partition_id),
                    _OFFSET_STRUCT.pack(span.first),
                    _OFFSET_STRUCT.pack(span.last),
                    key,
                )
                for span in manifest.partitions
            ),
        )

    def remove(self, keys: set[str]) -> None:
        """Undo ``add`` for these manifests."""
        self._database.executemany("insert into replaced values (?)", ((key,) for key in keys))
        self._database.executescript(
            "delete from parts where key in replaced; delete from ranges where key in replaced;"
            "delete from totals where key in replaced; delete from replaced;"
        )

    def totals(self) -> list[int]:
        """Return the number of segments, records and bytes, and the oldest and newest append time."""
        row = self._database.execute(
            "select count(*), sum(records), sum(size), min(nullif(oldest, 0)), max(newest) from totals"
        ).fetchone()
        return [value or 0 for value in row]

    def add_topics(self, keys: Iterator[bytes]) -> None:
        """Record that these topic ids have a configuration in the bucket."""
        self._database.executemany(
            "insert or ignore into topics values (?)", ((key,) for key in keys)
        )

    def finish(self, cover: str) -> None:
        """Record that the upload named ``cover`` is complete."""
        self._database.execute("insert or ignore into finished values (?)", (cover,))

    def is_finished(self, cover: str) -> bool:
        """Return whether the upload named ``cover`` is complete."""
        found = self._database.execute("select 1 from finished where cover = ?", (cover,))
        return found.fetchone() is not None

    def record_listed_key(self, key: str) -> None:
        """Record that a manifest key was listed."""
        self._database.execute("insert or ignore into copies values (?)", (key,))

    def has(self, key: str) -> bool:
        """Return whether a manifest key was listed, valid or not."""
        found = self._database.execute("select 1 from copies where key = ?", (key,))
        return found.fetchone() is not None

    def counts(self) -> tuple[int, int, int]:
        """Count the uploads, the partitions and the topics with a configuration."""
        builds, partitions, topics = self._database.execute(
            "select (select count(distinct cover) from parts),"
            " (select count(distinct place) from ranges), (select count(*) from topics)"
        ).fetchone()
        return builds, partitions, topics

    def missing(self) -> tuple[int, int]:
        """Count the incomplete uploads, and the segments deleted from complete ones."""
        unfinished, removed = self._database.execute(
            "select count(*) filter (where not is_whole),"
            " coalesce(sum(parts - count) filter (where is_whole), 0) from"
            " (select cover in (select cover from finished) as is_whole, max(parts) as parts,"
            " count(distinct part) as count from parts group by cover)"
        ).fetchone()
        return unfinished, removed

    def faults(self) -> Iterator[tuple[str, str]]:
        """Yield (key, reason) for conflicting manifests, offset overlaps and unknown topics."""
        yield from self._contradictory_builds()
        yield from self._find_overlaps()
        yield from self._unknown_topics()

    def _contradictory_builds(self) -> Iterator[tuple[str, str]]:
        for (key,) in self._database.execute(
            "select min(key) from parts group by cover"
            " having count(distinct parts) > 1 or count(distinct covers) > 1 order by 1"
        ):
            yield key, "the manifests of its build contradict each other"

    def _find_overlaps(self) -> Iterator[tuple[str, str]]:
        place, end, before = b"", b"", ""
        for here, first, last, key in self._database.execute(
            "select place, first, last, key from ranges order by place, first"
        ):
            if here != place:
                place, end, before = here, b"", ""
            if before and first <= end:
                topic_id, partition = _PARTITION_KEY.unpack(here)
                name = f"{topic_id_text(topic_id)}-{partition}"
                offset = _OFFSET_STRUCT.unpack(first)[0]
                yield key, f"offset {offset} of partition {name} is also in {before}"
            if last > end:
                end, before = last, key

    def _unknown_topics(self) -> Iterator[tuple[str, str]]:
        for topic, key in self._database.execute(
            "select substr(place, 1, 8) as topic, min(key) from ranges"
            " where topic not in (select id from topics)"
            " and substr(key, 33, 32) in (select cover from finished) group by topic"
        ):
            name = topic_id_text(int.from_bytes(topic, "big"))
            yield key, f"the bucket has no configuration for topic id {name}"
